//! Reduces a node's heartbeats to the replicas that have changed.
//!
//! A *delta* follows only a heartbeat that the same master has accepted, and that had the same replicas. The master
//! refuses it unless that heartbeat is the last that it has from the node. After a refusal, or without a response, the
//! next heartbeat is complete.

use alloc::vec::Vec;

use polyfs_schema::heartbeat::{Heartbeat, ReplicaReport, ReplicaTerms};
use polyfs_schema::heartbeat_extras::HeartbeatExtras;
use polyfs_schema::ids::NodeId;

/// With up to this many replicas, a complete heartbeat is too small to be worth the risk of a refusal.
const COMPLETE_REPLICAS_MAX: usize = 16;

/// A node's record of its last heartbeat. It lasts for one start of the node.
#[derive(Default)]
pub struct DeltaEncoder {
    sequence: u64,
    last: Option<Sent>,
}

/// The complete contents of a heartbeat.
struct Sent {
    to: NodeId,
    is_accepted: bool,
    replicas: Vec<ReplicaReport>,
    terms: ReplicaTerms,
}

impl Sent {
    fn may_precede(&self, next: &Self) -> bool {
        let id = |held: &ReplicaReport| (held.group, held.replica);
        self.is_accepted
            && self.to == next.to
            && self
                .replicas
                .iter()
                .map(id)
                .eq(next.replicas.iter().map(id))
            && self.terms.keys().eq(next.terms.keys())
    }
}

impl DeltaEncoder {
    /// Numbers a complete heartbeat for the node `to`, and makes it a delta if possible. `level` is the cluster's.
    pub fn encode(&mut self, to: NodeId, heartbeat: &mut Heartbeat, extras: &mut HeartbeatExtras) {
        let (last, replicas) = (self.last.take(), &mut heartbeat.report.replicas);
        let is_worthwhile = replicas.len() > COMPLETE_REPLICAS_MAX;
        let Some(terms) = extras.terms.as_mut().filter(|_| is_worthwhile) else {
            return;
        };
        let next = Sent {
            to,
            is_accepted: false,
            replicas: core::mem::take(replicas),
            terms: core::mem::take(terms),
        };
        match last.filter(|last| last.may_precede(&next)) {
            Some(last) => {
                replicas.extend(changed(&last.replicas, &next.replicas).cloned());
                terms.extend(changed(&last.terms, &next.terms));
                extras.is_delta = true;
            }
            None => (*replicas, *terms) = (next.replicas.clone(), next.terms.clone()),
        }
        self.sequence += 1;
        extras.sequence = Some(self.sequence);
        self.last = Some(next);
    }

    /// Records that the master has accepted the heartbeat that was encoded last.
    pub const fn record_accepted(&mut self) {
        if let Some(last) = &mut self.last {
            last.is_accepted = true;
        }
    }
}

/// The items of `after` that differ from those at the same position of `before`.
fn changed<I: IntoIterator<Item: PartialEq>>(before: I, after: I) -> impl Iterator<Item = I::Item> {
    let pairs = before.into_iter().zip(after);
    pairs.filter_map(|(old, new)| (old != new).then_some(new))
}
