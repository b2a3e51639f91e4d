//! Answers a request from the previous reply while the cluster does not respond, so that `df` works during an outage.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_driver::ClientHandle;

/// Longer than a usual failover.
const PATIENCE: Duration = Duration::from_secs(2);

/// The latest value of one query.
pub(crate) struct LastKnown<T> {
    value: Mutex<T>,
    /// Each call that has outlasted its request holds a reference.
    overdue: Arc<()>,
}

enum State<R> {
    Waiting(R),
    Overdue { _count: Arc<()> },
    Ended,
}

/// A request's reply, which goes to its call or to the timer.
pub(crate) struct Race<R>(Arc<Mutex<State<R>>>);

impl<R> Race<R> {
    /// The call has ended. Returns the reply, unless the last value was sent.
    pub(crate) fn finish(self) -> Option<R> {
        match std::mem::replace(&mut *self.0.lock(), State::Ended) {
            State::Waiting(reply) => Some(reply),
            State::Overdue { .. } | State::Ended => None,
        }
    }
}

impl<T: Clone + Send + 'static> LastKnown<T> {
    pub(crate) fn new(value: T) -> Arc<Self> {
        Arc::new(Self {
            value: Mutex::new(value),
            overdue: Arc::default(),
        })
    }

    pub(crate) fn get(&self) -> T {
        self.value.lock().clone()
    }

    pub(crate) fn set(&self, value: T) {
        *self.value.lock() = value;
    }

    /// Starts `call`, and replies with `send` if it is slow and the caller `accepts` an old value. While an earlier call
    /// is overdue, that happens at once.
    pub(crate) fn race<R: Send + 'static>(
        self: &Arc<Self>,
        client: &ClientHandle,
        reply: R,
        (accepts, send): (impl Fn() -> bool + Send + 'static, fn(R, T)),
        call: impl FnOnce(Race<R>),
    ) {
        if Arc::strong_count(&self.overdue) > 1 && accepts() {
            return send(reply, self.get());
        }
        let state = Arc::new(Mutex::new(State::Waiting(reply)));
        let (this, running) = (Arc::clone(self), Arc::downgrade(&state));
        call(Race(state));
        if running.strong_count() == 0 {
            return;
        }
        let give_up = move || {
            let Some(state) = running.upgrade() else {
                return;
            };
            // `accepts` may read /proc, which can block.
            polyfs_threads::SHARED.run(Box::new(move || {
                if accepts()
                    && let Some(reply) = this.take_overdue(&state)
                {
                    send(reply, this.get());
                }
            }));
        };
        client.after(PATIENCE, Box::new(give_up));
    }

    fn take_overdue<R>(&self, state: &Mutex<State<R>>) -> Option<R> {
        let (mut state, _count) = (state.lock(), Arc::clone(&self.overdue));
        match std::mem::replace(&mut *state, State::Overdue { _count }) {
            State::Waiting(reply) => Some(reply),
            other @ (State::Overdue { .. } | State::Ended) => {
                *state = other;
                None
            }
        }
    }
}
