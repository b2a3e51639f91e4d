//! Bounds how often events may repeat work that visits every group.
//!
//! Splits, elections and failed requests each ask for such a scan. Unbounded, the scans would cause more of those events.

use std::time::Duration;

/// Scans of up to this many groups are cheap enough to repeat at any rate.
pub(crate) const FEW_GROUPS: usize = 256;
/// About a hundred times the cost of visiting a group.
const PER_GROUP: Duration = Duration::from_micros(400);
/// Half the time after which a node has lost contact with the master.
const INTERVAL_MAX: Duration = Duration::from_secs(1);

/// The least time between two scans of this many groups.
pub(crate) fn scan_interval(groups: usize) -> Duration {
    let costly = u32::try_from(groups.saturating_sub(FEW_GROUPS)).unwrap_or(u32::MAX);
    (PER_GROUP * costly).min(INTERVAL_MAX)
}
