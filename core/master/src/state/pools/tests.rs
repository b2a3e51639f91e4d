//! The life cycle of pools, entry by entry.

use alloc::vec;

use polyfs_schema::ids::NodeId;
use polyfs_schema::place::Salt;
use polyfs_schema::pool::POOLS_MAX;
use polyfs_schema::snapshot::{NewSnapshot, SnapshotEntry, VolumeEra};
use polyfs_schema::volume::{
    CloneEntry, NewClone, Quota, Setting, VolumeRecord, VolumeRequest, VolumeSettings,
};

use super::*;
use crate::entry::Entry;
use crate::state::tests::bootstrapped;
use crate::volume::resolve_policy;

const LOCAL: Policy = Policy::new(Replicas::Default, None, true);
const SCRATCH: Policy = Policy::new(Replicas::Count(1), None, false);
const EVERYWHERE: Policy = Policy::new(Replicas::All, None, false);

type Outcome = Result<VolumeId, VolumeError>;

/// Applies a request as the master would, on nodes that can or cannot take a pool.
fn submit(state: &mut MasterState, request: VolumeRequest, can_place: bool) -> Outcome {
    let (needed, found) = (1, 0);
    let place = |_: &Policy| {
        can_place
            .then_some(())
            .ok_or(PolicyError::TooFewRunning { needed, found })
    };
    let request = resolve_policy(state, request, &place)?;
    let reply = if let VolumeRequest::Propose(entry) = request {
        state.apply(Entry::Volume(entry))
    } else if let VolumeRequest::Clone(entry) = request {
        state.apply(Entry::Clone(entry))
    } else {
        panic!("{request:?}")
    };
    assert_eq!(
        MasterState::from_pieces(state.pieces()).as_ref(),
        Some(&*state)
    );
    let Reply::VolumeChanged(result) = reply else {
        panic!("{reply:?}")
    };
    result.map(|(id, _)| id)
}

fn exclusive(name: &str, policy: Option<Policy>) -> VolumeRequest {
    let VolumeRecord {
        name, quota, root, ..
    } = VolumeRecord::plain(name.into());
    let settings = VolumeSettings::default().with(Setting::Exclusive, true);
    VolumeRequest::Propose(match policy {
        Some(policy) => VolumeEntry::CreateWithPolicy {
            name,
            quota,
            root,
            settings,
            policy,
        },
        None => VolumeEntry::CreateWith {
            name,
            quota,
            root,
            settings,
        },
    })
}

fn change(state: &mut MasterState, id: VolumeId, change: VolumeChange) -> Outcome {
    let revision = state.catalog.get(id).unwrap().revision;
    let entry = VolumeEntry::Change {
        id,
        revision,
        change,
    };
    submit(state, VolumeRequest::Propose(entry), true)
}

fn reserve(state: &mut MasterState, id: VolumeId) -> GroupId {
    state.apply(Entry::Pool(id, PoolEntry::Reserve(vec![NodeId(1)])));
    state.header.last_group
}

fn ready(state: &mut MasterState, policy: Option<Policy>) -> VolumeId {
    let id = submit(state, exclusive("db", policy), true).unwrap();
    let group = reserve(state, id);
    state.apply(Entry::Pool(id, PoolEntry::Activate(group)));
    change(state, id, VolumeChange::Activate).unwrap()
}

fn purge(state: &mut MasterState, id: VolumeId) {
    change(state, id, VolumeChange::Purge).unwrap();
    change(state, id, VolumeChange::Forget).unwrap();
}

/// Takes a snapshot, and describes a clone of it.
fn new_clone(state: &mut MasterState, volume: VolumeId) -> NewClone {
    let era = state.snapshots.table(volume).era;
    let (id, attempt) = (VolumeEra { volume, era }, 1);
    let new = NewSnapshot {
        volume,
        name: "s".into(),
        nonce: 1,
        is_temporary: false,
    };
    state.apply(Entry::Snapshot(SnapshotEntry::Begin { id, attempt }));
    state.apply(Entry::Snapshot(SnapshotEntry::Commit { new, attempt }));
    NewClone {
        name: "copy".into(),
        origin: id,
        replaces: None,
        quota: Quota::default(),
        settings: VolumeSettings::default(),
        nonce: Salt(1),
    }
}

#[test]
fn a_thousand_local_volumes_leave_no_region() {
    let state = &mut bootstrapped();
    let before = state.groups.clone();
    for _ in 0..1000 {
        let id = ready(state, None);
        assert_eq!(state.catalog.policy(id), Some(&LOCAL));
        assert_eq!(state.groups.len(), before.len() + 1);
        purge(state, id);
        assert!(state.pool_list().is_dropped(id) && state.catalog.pools.is_empty());
    }
    assert_eq!(state.groups, before);
}

#[test]
fn only_the_last_reservation_becomes_a_region() {
    let state = &mut bootstrapped();
    let id = submit(state, exclusive("db", None), true).unwrap();
    let (first, second) = (reserve(state, id), reserve(state, id));
    assert!(state.is_unmapped(first) && !state.is_unmapped(second));
    state.apply(Entry::Pool(id, PoolEntry::Activate(first)));
    assert!(
        change(state, id, VolumeChange::Activate).is_err(),
        "it is ready without a region"
    );
    state.apply(Entry::Pool(id, PoolEntry::Activate(second)));
    change(state, id, VolumeChange::Activate).unwrap();
    let before = state.clone();
    reserve(state, id);
    assert_eq!(*state, before);
}

#[test]
fn only_an_implied_policy_falls_back_to_the_shared_regions() {
    let (mut full, mut id) = (bootstrapped(), VolumeId::DEFAULT);
    for _ in 0..POOLS_MAX {
        id = id.next(true).unwrap();
        let (policy, phase) = (LOCAL, PoolPhase::New);
        full.catalog.insert(id, VolumeRecord::plain("other".into()));
        full.catalog
            .insert_pool(id, polyfs_schema::pool::PoolRecord { policy, phase });
    }
    full.header.last_volume = id;
    let explicit = || exclusive("db", Some(LOCAL));
    assert_eq!(
        submit(&mut full, explicit(), true),
        Err(VolumeError::TooManyPools)
    );
    assert!(matches!(
        submit(&mut bootstrapped(), explicit(), false),
        Err(VolumeError::Policy(_))
    ));
    for (mut state, can_place) in [(full, true), (bootstrapped(), false)] {
        let id = submit(&mut state, exclusive("db", None), can_place).unwrap();
        let refused = change(&mut state, id, VolumeChange::SetPolicy(LOCAL));
        assert_eq!(
            (id.pool(), refused),
            (None, Err(VolumeError::NoPolicy("db".into())))
        );
    }
}

#[test]
fn a_pool_serves_its_clones_until_the_last_is_purged() {
    let state = &mut bootstrapped();
    let origin = ready(state, Some(SCRATCH));
    let request = VolumeRequest::Clone(CloneEntry::Create(new_clone(state, origin)));
    assert!(submit(state, request.clone(), false).is_err());
    let clone = submit(state, request, true).unwrap();
    assert_eq!(state.catalog.policy(clone), Some(&SCRATCH));
    let effective = |state: &MasterState| {
        let policy = state
            .pool_policies()
            .remove(&origin)
            .expect("the clone has lost its data");
        (policy.replicas, policy.is_local, policy.volume)
    };
    assert_eq!(effective(state), (1, false, origin));
    change(state, clone, VolumeChange::SetPolicy(LOCAL)).unwrap();
    assert_eq!(
        effective(state),
        (3, false, origin),
        "the clone's data lacks replicas"
    );
    purge(state, origin);
    assert_eq!(effective(state), (3, true, clone));
    purge(state, clone);
    assert!(state.catalog.pools.is_empty());
}

#[test]
fn a_clone_cannot_demand_more_than_the_shared_regions_have() {
    let state = &mut bootstrapped();
    let new = new_clone(state, VolumeId::DEFAULT);
    let with = |policy| VolumeRequest::Clone(CloneEntry::CreateWithPolicy(new.clone(), policy));
    assert_eq!(
        submit(state, with(EVERYWHERE), true),
        Err(VolumeError::SharedData("default".into()))
    );
    let clone = submit(state, with(SCRATCH), true).unwrap();
    assert_eq!(
        change(state, clone, VolumeChange::SetPolicy(EVERYWHERE)),
        Err(VolumeError::SharedData("copy".into()))
    );
}

#[test]
fn a_restore_cannot_put_a_demanding_volume_back_into_the_shared_regions() {
    let state = &mut bootstrapped();
    let mut new = new_clone(state, VolumeId::DEFAULT);
    let copy = ready(state, Some(EVERYWHERE));
    new.replaces = Some(copy);
    let restore = VolumeRequest::Clone(CloneEntry::Create(new));
    assert_eq!(
        submit(state, restore.clone(), true),
        Err(VolumeError::SharedData("default@s".into()))
    );
    change(state, copy, VolumeChange::SetPolicy(LOCAL)).unwrap();
    submit(state, restore, true).unwrap();
}

#[test]
fn the_default_volume_never_gets_one_replica() {
    let state = &mut bootstrapped();
    let (old, record) = state.catalog.named("default").unwrap();
    let revision = record.revision;
    let mut restore = new_clone(state, old);
    restore.replaces = Some(old);
    let apply = |state: &mut MasterState, entry| submit(state, VolumeRequest::Clone(entry), true);
    let new = apply(state, CloneEntry::CreateWithPolicy(restore, SCRATCH)).unwrap();
    let group = reserve(state, new);
    state.apply(Entry::Pool(new, PoolEntry::Activate(group)));
    apply(state, CloneEntry::Copied(new, None)).unwrap();
    let replace = || CloneEntry::Replace { old, revision, new };
    assert_eq!(
        apply(state, replace()),
        Err(VolumeError::Policy(PolicyError::UnreplicatedDefault))
    );
    change(state, new, VolumeChange::SetPolicy(LOCAL)).unwrap();
    assert_eq!(apply(state, replace()), Ok(new));
    assert_eq!(
        change(state, new, VolumeChange::SetPolicy(SCRATCH)),
        Err(VolumeError::Policy(PolicyError::UnreplicatedDefault))
    );
}
