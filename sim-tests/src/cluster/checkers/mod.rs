//! What must hold in a run of a cluster: one file for each property.
//!
//! Owns the order in which they are asked at the end. Some watch while the run goes on, or need a phase of their own, and
//! leave findings. The order of calls and the errors in the log are judged as on the other floors, the tree and the chunks
//! by `polyfs fsck`.

pub(super) mod consensus;
pub(super) mod deletes;
pub(super) mod durability;
mod failures;
mod gaps;
mod liveness;
mod one_cluster;
pub(super) mod orphans;
pub(super) mod replicas;
pub(super) mod status;
pub(super) mod vacating;

use polyfs_net::log_event::{LogEvent, REPLICA_DESTROYED};

use super::{Fault, Run};
use crate::verdict;

impl Run {
    /// Whether all is as it must be; what is not, in words.
    ///
    /// # Errors
    /// What is wrong.
    pub fn judge(&self) -> Result<(), String> {
        one_cluster::check(self)?;
        if !self.findings.is_empty() {
            return Err(self.findings.join("\n"));
        }
        failures::check(self)?;
        verdict::judge(&self.history, self.root)?;
        let mut alarms = self.alarms.clone();
        if self.plan.nodes < 3 || self.plan.fills || !self.disturbed.is_empty() {
            alarms = alarms.without(LogEvent::WritesLost);
        }
        alarms.judge(&expected_alarms(&self.struck))
    }
}

/// The texts of the errors that may be logged after these faults.
pub(super) fn expected_alarms(struck: &[Fault]) -> Vec<&'static str> {
    let alarms = struck.iter().flat_map(|fault| fault.alarms());
    let mut expected: Vec<_> = alarms.copied().collect();
    // That is how openraft's worker is stopped, when a replica is moved away.
    expected.push(REPLICA_DESTROYED);
    // A call was waiting for such a replica. A failure would have another cause than `Fatal::Stopped`.
    expected.push("missing_response_error: error: raft stopped");
    // This always follows the line with the cause.
    expected.push("failed to receive from RaftCore");
    if !struck.is_empty() {
        // A leader was deposed in either step of a change of voters; its successor is told anew, or finishes it.
        expected.push("step error: has to forward request");
        expected.push("step error: log entry discarded on leader change");
    }
    expected
}
