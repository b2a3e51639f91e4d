//! An optional cost of computation, which makes tasks queue and timers fire late.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;
use madsim::task::NodeId;

use super::Sleep;
use crate::context;

/// The resolution of timers. A task with a shorter queue runs at once, and delays the later ones.
const WAIT_MIN_NANOS: u64 = 1_000_000;
/// The processor time of a poll on a starved machine.
const STARVED_POLL_NANOS: u64 = 20_000;
/// A starved machine gets its share at the start of each such period, as from a cgroup's quota.
const PERIOD_NANOS: u64 = 100_000_000;

/// A machine's share of a processor.
struct Quota {
    percent: u64,
    /// The true time up to which the queued polls have used the share.
    used_until: u64,
}

thread_local! {
    static QUOTAS: RefCell<BTreeMap<NodeId, Quota>> = const { RefCell::new(BTreeMap::new()) };
    static POLL_NANOS: Cell<u64> = const { Cell::new(0) };
    /// The true time at which the queued polls will have run.
    static BUSY_UNTIL: Cell<u64> = const { Cell::new(0) };
}

/// Sets the cost of each poll in this thread's simulation.
pub(crate) fn set_poll_nanos(nanos: u64) {
    POLL_NANOS.set(nanos);
}

/// Limits a machine to a share of a processor, or ends its limit.
pub(crate) fn set_quota(machine: NodeId, percent: Option<u64>) {
    let used_until = 0;
    QUOTAS.with_borrow_mut(|quotas| match percent {
        Some(percent) => quotas.insert(
            machine,
            Quota {
                percent,
                used_until,
            },
        ),
        None => quotas.remove(&machine),
    });
}

/// Charges one poll to the quota of the running machine, and returns the wait for the period that has room for it.
fn charge_quota() -> Option<Sleep> {
    QUOTAS.with_borrow_mut(|quotas| {
        if quotas.is_empty() {
            return None;
        }
        let quota = quotas.get_mut(&madsim::plugin::node())?;
        let now = context::true_now();
        let start = quota.used_until.max(now - now % PERIOD_NANOS);
        quota.used_until = start + STARVED_POLL_NANOS * 100 / quota.percent;
        let period = start - start % PERIOD_NANOS;
        (period > now).then(|| Sleep::until(period))
    })
}

/// Queues one poll, and returns the wait for its turn.
fn enqueue() -> Option<Sleep> {
    if POLL_NANOS.get() == 0 {
        return charge_quota();
    }
    let now = context::true_now();
    let start = BUSY_UNTIL.get().max(now);
    BUSY_UNTIL.set(start + POLL_NANOS.get());
    (start - now >= WAIT_MIN_NANOS).then(|| Sleep::until(start))
}

/// A task that waits for the processor before each poll.
pub(super) struct Scheduled<T> {
    task: BoxFuture<'static, T>,
    turn: Option<Sleep>,
}

impl<T> Scheduled<T> {
    pub(super) fn new(task: BoxFuture<'static, T>) -> Self {
        Self { task, turn: None }
    }
}

impl<T> Future for Scheduled<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        if self.turn.is_none() {
            self.turn = enqueue();
        }
        if let Some(turn) = &mut self.turn {
            ready!(Pin::new(turn).poll(context));
            self.turn = None;
        }
        self.task.as_mut().poll(context)
    }
}
