//! Recognises the only voter of a pool's region. Nothing can replace it, but only that pool's volumes need it.

use polyfs_net::replica::{Membership, ReplicaRecord};
use polyfs_net::runtime::Runtime;
use polyfs_raft::kv::ViewKv;
use polyfs_raft::state::{SharedState, Waiting};
use polyfs_schema::ids::{ReplicaId, VolumeId};

/// Whether the replica is the only voter in one of these memberships, or in one half of a joint membership.
pub(super) fn is_only_voter(memberships: &[Membership], id: ReplicaId) -> bool {
    let mut halves = memberships.iter().flat_map(Membership::get_joint_config);
    halves.any(|voters| voters.iter().eq([&id.0]))
}

/// The pool of a replica, which need not be open. `None` also if its descriptor is unreadable.
pub(super) fn pool_of<R: Runtime>(
    state: &SharedState<R>,
    record: &ReplicaRecord,
) -> Option<VolumeId> {
    let (view, waiting) = (state.db().view().ok()?, Waiting::default());
    let region = polyfs_region::descriptor(&ViewKv::new(&view, record.holding(), &waiting)).ok()?;
    region.places.pool()
}

/// The pool of a replica that is the only voter of its applied membership.
pub(super) fn dependent_pool<R: Runtime>(
    state: &SharedState<R>,
    record: &ReplicaRecord,
) -> Option<VolumeId> {
    let applied = std::slice::from_ref(record.membership.membership());
    pool_of(state, record).filter(|_| is_only_voter(applied, record.replica))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// A joint membership needs a quorum of both halves.
    #[test]
    fn the_only_voter_of_half_a_joint_membership_is_required() {
        let all = || BTreeSet::from([1, 2, 3]);
        let growing = Membership::new_with_defaults(vec![BTreeSet::from([1]), all()], []);
        let grown = Membership::new_with_defaults(vec![all()], []);
        let both = [growing, grown];
        assert!(is_only_voter(&both[..1], ReplicaId(1)));
        assert!(!is_only_voter(&both[..1], ReplicaId(2)));
        assert!(is_only_voter(&both, ReplicaId(1)));
        assert!(!is_only_voter(&both[1..], ReplicaId(1)));
    }
}
