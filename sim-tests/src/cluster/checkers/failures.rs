//! No call fails with EIO while those at fault leave every group a majority, or give it back before a call's deadline.

use crate::cluster::Run;
use crate::workload::Failure;

pub(super) fn check(run: &Run) -> Result<(), String> {
    let failures = run.failures.iter();
    let unexcused: Vec<_> = failures
        .filter(|failure| !is_excused(run, failure))
        .collect();
    match unexcused.is_empty() {
        true => Ok(()),
        false => Err(format!("calls failed: {unexcused:#?}")),
    }
}

/// Leases run out where nobody can renew them: at a mount that stood still or was cut off, and when the only node, or the
/// only voter, is at fault. What was dirty under them may be lost, and its mount says so (P8).
fn is_excused(run: &Run, failure: &Failure) -> bool {
    failure.was_forgotten
        || failure.was_lost && (run.plan.nodes < 3 || run.disturbed.contains(&failure.seat))
}
