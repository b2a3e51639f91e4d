//! Finds the groups whose logs pin space, so that the others can keep their entries for an absent member.

use std::collections::BTreeSet;

use polyfs_collections::{CompactCollect as _, CompactSort as _};
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::GroupId;

use crate::log_driver::SharedLog;

/// Replaying less overwritten data than this is cheaper than comparing a region.
pub const OVERWRITTEN_BYTES_MIN: u64 = 4 << 20;
/// The overwritten part of a log is estimated from about this many extents.
const SAMPLES: usize = 64;

/// Whether most of the file data in a group's entries from an index on has since been overwritten or deleted.
///
/// A new leader has index 1 for an absent member, which may lack any suffix of the log. Each suffix then counts.
pub fn is_mostly_overwritten<R: Runtime>(log: &SharedLog<R>, group: GroupId, from: u64) -> bool {
    let extents: Vec<_> = log.log_state().index.extents_of(group, from).collect();
    let (step, mut all, mut dead) = (1 + extents.len() / SAMPLES, 0, 0);
    let mut is_overwritten = false;
    for extent in extents.iter().step_by(step).rev() {
        all += u64::from(extent.bytes);
        dead += log.data().kept_by(extent);
        is_overwritten = 2 * dead >= all && dead * step as u64 >= OVERWRITTEN_BYTES_MIN;
        if is_overwritten && from <= 1 {
            break;
        }
    }
    is_overwritten
}

/// Whether a group's log refers to file data.
pub fn has_extents<R: Runtime>(log: &SharedLog<R>, group: GroupId) -> bool {
    log.log_state().index.extents_of(group, 0).next().is_some()
}

/// Whether the entries of the oldest segment cannot be read, so that keeping them would help no member.
pub fn cannot_carry<R: Runtime>(log: &SharedLog<R>) -> bool {
    log.log_state().index.cannot_carry()
}

/// The groups that must be purged so that the log can carry the others forward.
pub fn pinning_segments<R: Runtime>(log: &SharedLog<R>) -> BTreeSet<GroupId> {
    let (weights, allowance) = log.log_state().index.entry_bytes();
    heaviest(weights, allowance)
}

/// The groups that must be purged so that the logs keep at most `allowance` bytes of overwritten or deleted file data.
pub fn pinning_data<R: Runtime>(log: &SharedLog<R>, allowance: u64) -> BTreeSet<GroupId> {
    let (mut weights, _) = log.log_state().index.entry_bytes();
    for (bytes, group) in &mut weights {
        let extents: Vec<_> = log.log_state().index.extents_of(*group, 0).collect();
        *bytes = extents.iter().map(|it| log.data().kept_by(it)).sum();
    }
    heaviest(weights, allowance)
}

/// All groups but the lightest ones that together weigh at most `allowance`.
fn heaviest(mut weights: Vec<(u64, GroupId)>, allowance: u64) -> BTreeSet<GroupId> {
    weights.compact_sort();
    let mut spared = 0;
    let heavy = weights.into_iter().skip_while(|(bytes, _)| {
        spared += bytes;
        spared <= allowance
    });
    heavy.map(|(_, group)| group).compact_collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn light_groups_are_spared_within_the_allowance() {
        let weights = [90, 0, 4, 3].map(|bytes| (bytes, GroupId(bytes)));
        for (allowance, purged) in [(0, vec![3, 4, 90]), (6, vec![4, 90]), (7, vec![90])] {
            let purged: BTreeSet<_> = purged.into_iter().map(GroupId).collect();
            assert_eq!(heaviest(weights.to_vec(), allowance), purged);
        }
    }
}
