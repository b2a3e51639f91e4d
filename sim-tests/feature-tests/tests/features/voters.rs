//! A failure never lowers a group's number of voters (P2).

use std::collections::BTreeMap;

use polyfs_schema::ids::GroupId;

use super::cluster::Cluster;

/// A change of policy may take a group from five voters to this many. No run lowers a policy further.
const POLICY_VOTERS_MIN: usize = 3;

/// The number of voters of each group that has a leader, at one time.
pub(super) struct Voters {
    counts: BTreeMap<GroupId, usize>,
    removals: usize,
}

impl Voters {
    pub(super) fn count(cluster: &Cluster) -> Self {
        let mut counts = BTreeMap::new();
        for group in cluster.bed.nodes().values().flat_map(|it| it.groups()) {
            let replica = group.replica();
            if replica.is_leader() {
                let voters = replica.state().voters().len();
                // A deposed leader may not know of new voters.
                let count = counts.entry(replica.group()).or_insert(voters);
                *count = voters.max(*count);
            }
        }
        let removals = cluster.admin.removals.get();
        Self { counts, removals }
    }

    /// No group may have lost a voter since the count, unless a command has taken a node away.
    pub(super) fn check(self, cluster: &Cluster) {
        let now = Self::count(cluster);
        if now.removals != self.removals {
            return;
        }
        for (group, after) in now.counts {
            let before = self.counts.get(&group).copied().unwrap_or_default();
            if after < before.min(POLICY_VOTERS_MIN) {
                let what = format!("a failure lowered the voters: {group}, {before} to {after}");
                cluster.journal.violation(what);
            }
        }
    }
}
