//! Changes a group's voters, always through a joint membership (P2).
//!
//! openraft would omit it if every old quorum intersects every new one. But a leader's report treats the outgoing voters as
//! needed until the joint membership has ended, and a unanimous election asks only the voters of the last membership.

use std::collections::BTreeSet;

use openraft::EntryPayload;
use openraft::raft::Precondition;
use openraft_rt::watch::WatchReceiver as _;
use polyfs_net::runtime::Runtime;

use crate::replica::Replica;
use crate::types::Membership;

impl<R: Runtime> Replica<R> {
    /// Makes the members `goal` the voters, or completes an unfinished change to them. The other voters leave the group, or
    /// stay as learners if `retains` is set.
    ///
    /// # Errors
    /// The reason that the change is incomplete. A joint membership may remain.
    pub async fn change_voters(&self, goal: BTreeSet<u64>, retains: bool) -> Result<(), String> {
        let raft = self.raft();
        let current = raft.metrics().borrow_watched().membership_config.clone();
        let follows = |last_membership_log_id| {
            [Precondition::LastMembershipLogId {
                last_membership_log_id,
            }]
        };
        let (mut last, configs) = (*current.log_id(), current.get_joint_config());
        if configs.last() != Some(&goal) {
            // An earlier leader may have appended its end, and the voters of two different ends need not intersect.
            let [voters] = &configs[..] else {
                return Err("a change to other voters is unfinished".into());
            };
            let members = BTreeSet::from_iter(current.nodes().map(|(id, ())| *id));
            let joint = Membership::new(vec![voters.clone(), goal.clone()], members);
            let joint = joint.map_err(|error| error.to_string())?;
            let written = raft.append_membership(joint, EntryPayload::Blank, follows(last));
            last = Some(written.await.map_err(|error| error.to_string())?.log_id);
        }
        let ended = raft.change_membership_if(goal, retains, follows(last));
        ended.await.map(drop).map_err(|error| error.to_string())
    }
}
