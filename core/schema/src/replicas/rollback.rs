//! What a node remembers of its own past and of its peers' progress, and the rule that detects a rollback. No I/O.
//!
//! A plain counter would not do: a restored node counts up again, and passes the old value. So a position names its *run*, the
//! batches written by one process, and the node remembers where each of its runs ended.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;

use serde::{Deserialize, Serialize};

use crate::codec::DecodeError;
use crate::ids::{GroupId, NodeId, ReplicaId};
use crate::messages::HealthReason;
use crate::stored::Stored;

const RUNS_MAX: usize = 64;

/// A batch of a node's log that was synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPosition {
    boot: u64,
    /// Random, because a restored node reuses boot numbers.
    run: u64,
    sequence: u64,
}

/// The stored record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    /// Where this node's runs began, oldest first. Each ends where the next begins.
    runs: VecDeque<LogPosition>,
    /// Runs already known to be lost, wholly or in part.
    lost_runs: VecDeque<u64>,
    /// Replicas that have not caught up since the last rollback.
    pub held: BTreeSet<(GroupId, ReplicaId)>,
    /// The latest position that each peer has reported.
    pub peers: BTreeMap<NodeId, LogPosition>,
}

fn push_bounded<T>(list: &mut VecDeque<T>, item: T) {
    list.push_back(item);
    if list.len() > RUNS_MAX {
        list.pop_front();
    }
}

impl Ledger {
    /// The name of the node record.
    pub const NAME: &str = "rollback ledger";

    /// Decodes the stored record.
    ///
    /// # Errors
    /// If the bytes are not a valid ledger.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        Stored::from_stored(bytes)
    }

    /// Begins a run after batch `sequence`.
    pub fn begin_run(&mut self, boot: u64, run: u64, sequence: u64) {
        push_bounded(
            &mut self.runs,
            LogPosition {
                boot,
                run,
                sequence,
            },
        );
    }

    /// The boot number of the current run.
    #[must_use]
    pub fn boot(&self) -> Option<u64> {
        self.runs.back().map(|run| run.boot)
    }

    /// The position of batch `sequence` in the current run.
    pub fn position(&self, sequence: u64) -> Option<LogPosition> {
        self.runs.back().map(|run| LogPosition { sequence, ..*run })
    }

    /// Whether this node, whose log ends at `sequence`, has lost a position that it once reported.
    pub fn has_lost(&self, seen: LogPosition, sequence: u64) -> bool {
        match self.runs.iter().position(|it| it.run == seen.run) {
            Some(at) => {
                seen.sequence > self.runs.get(at + 1).map_or(sequence, |next| next.sequence)
            }
            None => self.runs.len() < RUNS_MAX || seen.boot > self.runs[0].boot,
        }
    }

    /// A ledger with only the peers' positions.
    #[must_use]
    pub fn of_peers(&self) -> Self {
        Self {
            peers: self.peers.clone(),
            ..Self::default()
        }
    }

    /// Takes over the positions of `later` that are further on in the runs that this ledger knows.
    pub fn advance_peers(&mut self, later: &Self) {
        for (node, known) in &mut self.peers {
            if let Some(seen) = later.peers.get(node).filter(|it| it.run == known.run) {
                known.sequence = known.sequence.max(seen.sequence);
            }
        }
    }

    /// Records a loss; returns false if another peer has reported it before.
    pub fn record_loss(&mut self, seen: LogPosition) -> bool {
        let is_new = !self.lost_runs.contains(&seen.run);
        if is_new {
            push_bounded(&mut self.lost_runs, seen.run);
        }
        is_new
    }
}

/// The conditions on one node that an operator must know of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alerts {
    /// Replicas that wait to catch up after this node's rollback.
    pub held: usize,
    /// Replicas that are set aside.
    pub set_aside: usize,
    /// Whether a replica is refusing its leader.
    pub refuses_leader: bool,
}

impl Alerts {
    /// The warnings that `polyfs status` prints for `node`.
    pub fn reasons(self, node: NodeId) -> impl Iterator<Item = HealthReason> {
        let held = (self.held > 0).then_some(HealthReason::RolledBack {
            node,
            count: self.held,
        });
        let diverged = self
            .refuses_leader
            .then_some(HealthReason::ReplicasDiverged { node });
        let count = self.set_aside;
        let set_aside = (count > 0).then_some(HealthReason::ReplicasSetAside { node, count });
        [held, diverged, set_aside].into_iter().flatten()
    }

    /// The released texts of [`Self::reasons`].
    pub fn sentences(self, node: NodeId) -> impl Iterator<Item = String> {
        self.reasons(node).map(|reason| reason.released_text())
    }
}

/// A node's response to the position that a peer remembers of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PositionReport {
    /// Whether the node has lost that position.
    pub was_rolled_back: bool,
    /// `None` until the current run is durable. The peer keeps its evidence and asks again.
    pub position: Option<LogPosition>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;

    #[test]
    fn a_restored_node_cannot_outrun_the_evidence() {
        let mut ledger = Ledger::default();
        ledger.begin_run(1, 11, 0);
        let mut restored = ledger.clone();
        let [before, after] = [50, 51].map(|sequence| ledger.position(sequence).unwrap());
        ledger.begin_run(2, 22, 60);
        assert!(restored.has_lost(after, 50), "restored with its memory");
        restored.begin_run(2, 33, 50);
        assert!(!restored.has_lost(before, 9000));
        assert!(restored.has_lost(after, 9000));
        assert!(restored.has_lost(ledger.position(60).unwrap(), 9000));
        assert!(restored.record_loss(after) && !restored.record_loss(after));
    }

    #[test]
    fn positions_advance_only_within_a_known_run() {
        let at = |run, sequence| LogPosition {
            boot: 1,
            run,
            sequence,
        };
        let ledger = |positions: [LogPosition; 3]| Ledger {
            peers: (1..).map(NodeId).zip(positions).collect(),
            ..Ledger::default()
        };
        let mut stored = ledger([at(1, 5); 3]);
        stored.advance_peers(&ledger([at(1, 9), at(1, 2), at(2, 9)]));
        assert_eq!(stored, ledger([at(1, 9), at(1, 5), at(1, 5)]));
    }

    #[test]
    fn any_number_of_restarts_is_no_rollback() {
        let (mut ledger, mut reported) = (Ledger::default(), Vec::new());
        for boot in 1..200 {
            ledger.begin_run(boot, boot * 7, boot * 10);
            let end = boot * 10 + 10;
            reported.extend(ledger.position(end));
            assert!(reported.iter().all(|seen| !ledger.has_lost(*seen, end)));
        }
    }
}
