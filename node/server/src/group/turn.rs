//! One turn of a leader's state machine: some inputs, on one view of the state.
//!
//! While the database is cold, a turn runs on a lookup thread. Only its own group waits for it, and the effect is that of
//! a delay of its outputs.

use std::sync::Arc;
use std::time::Duration;

use futures::channel::oneshot;
use openraft::ServerState;
use openraft_rt::AsyncRuntime as _;
use openraft_rt::watch::WatchReceiver as _;
use polyfs_net::runtime::Runtime;
use polyfs_raft::leading::Leading;
use polyfs_raft::receipts;
use polyfs_raft::replica::Replica;
use polyfs_region::leader::port::{Input, Output};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::level::Level;
use polyfs_schema::limits::RAFT_HEARTBEAT;
use polyfs_schema::request::{Leadership, Refusal};
use polyfs_schema::time::Now;

use super::Driver;
use super::session_gate::SessionGate;

pub(super) struct Turn {
    leading: Box<dyn Leading>,
    now: Now,
    /// The level that its commands carry.
    level: Level,
    /// `None` if a split requires a new state machine.
    outputs: Option<Vec<Output>>,
}

/// A turn on another thread.
pub(super) type RunningTurn = oneshot::Receiver<Result<Turn, KvError>>;

impl Turn {
    fn run(
        mut self,
        state: &dyn KvRead,
        gate: &SessionGate,
        (term, index): (u64, u64),
        inputs: Vec<Input>,
    ) -> Result<Self, KvError> {
        if !self.leading.is_outlived(state)? {
            self.leading.set_applied(term, index);
            let mut outputs = Vec::new();
            for input in inputs {
                self.leading.handle_input(self.now, state, input)?;
                outputs.extend(std::iter::from_fn(|| self.leading.poll_output()));
            }
            // Missed ends share a commit that is needed anyway.
            if outputs
                .iter()
                .any(|it| matches!(it, Output::Propose { .. }))
                && let Some(ended) = gate.take_new_ends()
            {
                self.leading.record_ends(state, &ended)?;
                outputs.extend(std::iter::from_fn(|| self.leading.poll_output()));
            }
            self.outputs = Some(outputs);
        }
        Ok(self)
    }
}

impl<R: Runtime> Driver<R> {
    /// Gives the state machine its inputs on one view of the state, and performs its outputs.
    pub(super) fn feed(&mut self, inputs: Vec<Input>) -> Result<(), KvError> {
        let Some(mut leading) = self.leading.take() else {
            return Ok(());
        };
        let now = self.runtime.now();
        leading.set_disk_full(self.replica.state().reserve_only());
        leading.set_receipts(!self.is_data_region() && receipts::are_useful(&self.replica));
        leading.set_inline_full(self.replica.state().is_inline_full());
        // A transaction lives for 32 of these, which then covers its commits.
        leading.set_round_trip(self.replica.round_trip() + self.replica.allowance().commit() / 8);
        let level = leading.update_level(self.links.gate().level().unwrap_or(Level::BASE));
        let turn = Turn {
            leading,
            now,
            level,
            outputs: None,
        };
        let state = self.replica.state();
        let applied = state.applied_entry();
        let gate = Arc::clone(&self.gate);
        let run = move |kv: &dyn KvRead| turn.run(kv, &gate, applied, inputs);
        if state.is_cold() {
            // Its requests have passed the fence, and may yet propose.
            self.gate.set_idle(None);
            self.running_turn = Some(state.read_off_thread(run)?);
        } else {
            let turn = state.read(run)?;
            self.end_turn(turn);
        }
        Ok(())
    }

    fn end_turn(&mut self, turn: Turn) {
        let (mut leading, now, level) = (turn.leading, turn.now, turn.level);
        let Some(outputs) = turn.outputs else {
            // A retry learns of the split from the next state machine, in the same term.
            self.end_leadership(&Refusal::Busy);
            self.follow_leadership();
            return;
        };
        while let Some((token, query)) = leading.poll_source_read() {
            self.spawn_input(self.router.clone().read_source(token, query));
        }
        if let Some(after) = leading.poll_receipts() {
            let (replica, term) = (self.replica.clone(), self.term);
            receipts::expect(&replica);
            self.spawn_input(async move {
                let entries = receipts::collect(&replica, term, after).await;
                let entries = entries.unwrap_or_default();
                Input::Replicated { entries }
            });
        }
        self.leading = Some(leading);
        for output in outputs {
            self.active_at = now.mono;
            self.perform(output, level);
        }
        self.propose();
        self.read_round(self.runtime.now().mono);
        self.gate
            .set_idle(self.askers.is_empty().then_some(self.term));
    }

    /// The last index of each earlier term that the committed log is known to have.
    pub(super) fn term_ends(&self) -> Vec<(u64, u64)> {
        let history = self.replica.fork_guard().committed_history();
        let ends = history.into_iter().flat_map(|it| it.term_ends());
        ends.map(|end| (end.term, end.index)).collect()
    }

    /// Completes the turn that runs on another thread, if any.
    pub(super) async fn await_turn(&mut self) -> Result<(), KvError> {
        let Some(running) = self.running_turn.take() else {
            return Ok(());
        };
        match while_leading(&self.replica, self.term, running)
            .await
            .transpose()?
        {
            Some(turn) if led_term(&self.replica) == Some(self.term) => self.end_turn(turn),
            // Its proposals must not enter a later term.
            late => {
                self.leading = late.map(|turn| turn.leading);
                self.lose_leadership();
            }
        }
        Ok(())
    }

    /// Caches what a new leader's state machine reads, by creating one and dropping it.
    pub(super) async fn prefetch_leader(&mut self) {
        let (group, state) = (self.replica.group(), self.replica.state());
        if self.leading.is_none()
            && state.is_cold()
            && let Some(term) = led_term(&self.replica).filter(|term| *term != self.term)
        {
            let (machine, now) = (Arc::clone(&self.machine), self.runtime.now());
            let leadership = Leadership { group, term };
            let lead = move |kv: &dyn KvRead| {
                machine
                    .lead(leadership, Duration::ZERO, 0, now, kv)
                    .map(drop)
            };
            if let Ok(lookup) = state.read_off_thread(lead) {
                while_leading(&self.replica, term, lookup).await;
            }
        }
    }
}

/// The term in which the replica leads.
fn led_term<R: Runtime>(replica: &Replica<R>) -> Option<u64> {
    let metrics = replica.metrics();
    let metrics = metrics.borrow_watched();
    (metrics.state == ServerState::Leader).then_some(metrics.current_term)
}

/// Waits for a lookup, but not beyond the leadership: clients must learn of the next leader even if the disk hangs.
async fn while_leading<R: Runtime, T: Send>(
    replica: &Replica<R>,
    term: u64,
    mut lookup: oneshot::Receiver<T>,
) -> Option<T> {
    loop {
        if let Ok(result) = R::Async::timeout(RAFT_HEARTBEAT, &mut lookup).await {
            return result.ok();
        }
        if led_term(replica) != Some(term) {
            return None;
        }
    }
}
