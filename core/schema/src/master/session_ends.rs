//! The messages by which nodes learn of ended sessions, so that idle regions need not log each end (P18). Level 9.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::ids::{Epoch, GroupId, ReplicaId, SessionId};

/// A set of clients' sessions, as sorted inclusive ranges that do not touch. It never contains [`SessionId::CLUSTER`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionSet(Vec<(SessionId, SessionId)>);

impl SessionSet {
    /// The union of these inclusive ranges. Empty ones are ignored.
    #[must_use]
    pub fn of_ranges(mut ranges: Vec<(SessionId, SessionId)>) -> Self {
        ranges.sort_unstable();
        let mut merged: Vec<(SessionId, SessionId)> = Vec::new();
        for (first, last) in ranges {
            let first = first.max(SessionId(1));
            if first > last {
                continue;
            }
            match merged.last_mut() {
                Some((_, end)) if first.0 <= end.0.saturating_add(1) => *end = last.max(*end),
                Some(_) | None => merged.push((first, last)),
            }
        }
        Self(merged)
    }

    /// The first and last session of each range.
    #[must_use]
    pub fn ranges(&self) -> &[(SessionId, SessionId)] {
        &self.0
    }

    /// Whether the session is a member.
    #[must_use]
    pub fn contains(&self, session: SessionId) -> bool {
        let at = self.0.partition_point(|(_, last)| *last < session);
        self.0.get(at).is_some_and(|(first, _)| *first <= session)
    }

    /// The members of either set.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        Self::of_ranges([self.ranges(), other.ranges()].concat())
    }

    /// The members that are not in `other`.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        self.complement().union(other).complement()
    }

    fn complement(&self) -> Self {
        let (mut gaps, mut next) = (Vec::new(), Some(SessionId(1)));
        for (first, last) in &self.0 {
            gaps.extend(next.map(|next| (next, SessionId(first.0.saturating_sub(1)))));
            next = last.0.checked_add(1).map(SessionId);
        }
        gaps.extend(next.map(|next| (next, SessionId(u64::MAX))));
        Self::of_ranges(gaps)
    }
}

/// The state of a replica after its node has begun to refuse the ended sessions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceReport {
    /// The region.
    pub group: GroupId,
    /// The replica.
    pub replica: ReplicaId,
    /// Its Raft term. It has voted in no later one.
    pub term: u64,
    /// Its role in that term.
    pub role: FenceRole,
}

/// What a replica contributes to the end of a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FenceRole {
    /// It does not lead.
    Follower,
    /// A leader with requests or entries in progress.
    Busy,
    /// An idle leader whose region must clean up after an ended session.
    Affected,
    /// An idle leader whose region holds nothing that an ended session could keep from others.
    Unaffected {
        /// The region's epoch.
        epoch: Epoch,
        /// Its committed voters.
        voters: Vec<ReplicaId>,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_operations_match_those_on_bits() {
        let ids = [1, 2, 3, 4, u64::MAX - 1, u64::MAX].map(SessionId);
        let set = |bits: u32| {
            let members = (0_u32..).zip(ids).filter(|(at, _)| bits & (1 << *at) != 0);
            SessionSet::of_ranges(members.map(|(_, id)| (id, id)).collect())
        };
        for one in 0..64 {
            for other in 0..64 {
                assert_eq!(set(one).union(&set(other)), set(one | other));
                assert_eq!(set(one).without(&set(other)), set(one & !other));
            }
            for (at, id) in (0_u32..).zip(ids) {
                assert_eq!(set(one).contains(id), one & (1 << at) != 0);
            }
        }
        let odd = [(SessionId::CLUSTER, ids[1]), (ids[3], ids[2])];
        assert_eq!(SessionSet::of_ranges(odd.into()), set(0b11));
    }
}
