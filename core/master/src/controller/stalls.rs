//! Finds the groups that have a leader and a quorum of live voters, and yet do not commit in time.
//!
//! That happens while the quorum needs a voter that is far behind, or whose disk is full or stalled.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{CompactSort as _, SortedMap};
use polyfs_schema::ids::GroupId;
use polyfs_schema::time::Instant;

use super::survey::{GroupSurvey, Survey};
use crate::entry::Role;

/// Below the default timeout of a mount's calls, and above the time that flow control lets an entry queue.
const STALL_MAX: Duration = Duration::from_secs(20);

/// For each group with uncommitted entries, the index of one, and since when it waits.
#[derive(Clone)]
pub(super) struct Stalls(SortedMap<GroupId, (u64, Instant)>);

impl Stalls {
    pub(super) const NONE: Self = Self(SortedMap::new());

    /// The state for the next pass. An election does not end a stall.
    pub(super) fn next(&self, survey: &Survey<'_>) -> Self {
        let waiting = survey.groups.iter().filter_map(|info| {
            let began = || {
                let (committed, last) = progress(info)?;
                (committed < last).then_some((last, survey.now))
            };
            Some((info.id, self.pending(info).or_else(began)?))
        });
        Self(waiting.collect())
    }

    pub(super) fn is_stalled(&self, info: &GroupSurvey<'_>, now: Instant) -> bool {
        let pending = self.pending(info);
        pending.is_some_and(|(_, since)| now.since(since) >= STALL_MAX)
    }

    /// The recorded entry, if it still waits.
    fn pending(&self, info: &GroupSurvey<'_>) -> Option<(u64, Instant)> {
        let waits = |(index, _): &(u64, Instant)| {
            progress(info).is_none_or(|(committed, last)| committed < last.min(*index))
        };
        self.0.get(&info.id).copied().filter(waits)
    }
}

/// The last index that a quorum of voters has, and the leader's last one.
fn progress(info: &GroupSurvey<'_>) -> Option<(u64, u64)> {
    let report = info.leader?.report;
    let voters = report.members.iter().filter(|it| it.role == Role::Voter);
    let mut matched = Vec::from_iter(voters.map(|it| it.matched));
    matched.compact_sort();
    let committed = matched.iter().rev().nth(matched.len() / 2)?;
    Some((*committed, report.last_log))
}
