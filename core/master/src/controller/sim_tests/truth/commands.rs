//! The volume commands of the truth checker. Each passes the master's checks, and may be refused.

use std::format;

use polyfs_schema::place::Salt;
use polyfs_schema::pool::{Policy, PolicyError, Replicas};
use polyfs_schema::snapshot::{NewSnapshot, SnapshotEntry, VolumeEra};
use polyfs_schema::volume::{
    CloneEntry, NewClone, Quota, RootSpec, Setting, VolumeChange, VolumeEntry, VolumeError,
    VolumeRequest, VolumeSettings,
};

use super::super::super::*;
use super::{Cluster, Volume};
use crate::entry::Reply;
use crate::join::Rng;
use crate::volume::resolve_policy;

type Outcome = Result<VolumeId, VolumeError>;

pub(super) fn pick<T: Clone>(rng: &mut Rng, items: &[T]) -> T {
    items[usize::try_from(rng.below(items.len() as u64)).expect("an index")].clone()
}

fn random_policy(rng: &mut Rng) -> Policy {
    use Replicas::{All, Count, Default};
    let replicas = pick(rng, &[Default, Default, Count(1), Count(3), Count(5), All]);
    let disks = pick(rng, &[None, None, Some("ssd"), Some("hdd")]);
    Policy::new(replicas, disks.map(String::from), rng.below(4) == 0)
}

impl Cluster {
    /// Returns the volume that it has created or changed.
    pub(super) fn random_command(&mut self) -> Option<VolumeId> {
        let mut ids = Vec::from_iter(self.volumes.keys().copied());
        // The newest volume is the most likely to borrow.
        ids.extend([ids[ids.len() - 1]; 2]);
        let rng = &mut self.world.rng;
        let (id, policy) = (pick(rng, &ids), random_policy(rng));
        let (kind, is_rare) = (rng.below(10), rng.below(3) == 0);
        let given = (!is_rare).then(|| policy.clone());
        let (text, outcome) = match kind {
            0..=3 if id.pool().is_some() => {
                (format!("set {id:?} {policy:?}"), self.set(id, policy))
            }
            4 | 5 => (format!("clone {id:?} {given:?}"), self.clone_of(id, given)),
            6 | 7 if id.pool().is_some() && !self.volumes[&id].is_replaced => {
                (format!("restore {id:?}"), self.restore(id))
            }
            8 if id.pool().is_some() => {
                self.history
                    .push(format!("remove {id:?}, purge: {is_rare}"));
                self.remove(id, is_rare);
                return None;
            }
            _ => (format!("create {given:?}"), self.create(given)),
        };
        self.history.push(format!("{text}: {outcome:?}"));
        let is_shared = matches!(
            outcome,
            Err(VolumeError::Policy(
                PolicyError::SharedDisks { .. } | PolicyError::WeakensClone { .. }
            ))
        );
        self.marks
            .extend(is_shared.then_some("a policy is refused for shared data"));
        outcome.ok()
    }

    /// Checks and applies a request as the master does, and creates the pool that it adds.
    fn submit(&mut self, request: VolumeRequest) -> Outcome {
        self.world.health();
        let (controller, state) = (&self.world.controller, &self.world.state);
        let now = self.world.now().mono;
        let place = |policy: &Policy| controller.first_nodes(now, state, policy).map(drop);
        let domains = controller.check_domains(state, &request);
        let request = resolve_policy(state, request, &place)?;
        // Older masters did not check them.
        if state.level >= polyfs_schema::level::Level::BASE {
            domains.map_err(VolumeError::Policy)?;
        }
        let entry = match request {
            VolumeRequest::Propose(entry) => Entry::Volume(entry),
            VolumeRequest::Clone(entry) => Entry::Clone(entry),
            other => panic!("{other:?}"),
        };
        let Reply::VolumeChanged(result) = self.world.state.apply(entry) else {
            panic!("not a volume entry");
        };
        let id = result?.0;
        if self.world.state.is_pool_pending(id) {
            self.world.start_pool(id);
        }
        Ok(id)
    }

    fn next_name(&self) -> String {
        format!("v{}", self.world.state.header.last_volume.0)
    }

    fn revision(&self, id: VolumeId) -> u64 {
        self.world.state.catalog.get(id).expect("a volume").revision
    }

    /// An exclusive volume, which is local unless it is given a policy.
    pub(super) fn create(&mut self, policy: Option<Policy>) -> Outcome {
        let (name, quota, root) = (self.next_name(), Quota::default(), RootSpec::default());
        let settings = VolumeSettings::default().with(Setting::Exclusive, true);
        let is_marked = policy.is_none() && self.machines.len() == 2;
        self.marks
            .extend(is_marked.then_some("a local volume on two machines"));
        let id = self.submit(VolumeRequest::Propose(match policy {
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
        }))?;
        self.world.change(id, VolumeChange::Activate);
        let volume = Volume {
            writers: [id].into(),
            original: id,
            is_replaced: false,
        };
        self.volumes.insert(id, volume);
        Ok(id)
    }

    pub(super) fn set(&mut self, id: VolumeId, policy: Policy) -> Outcome {
        let is_marked = self.volumes[&id].original != id && policy.disks != self.policy(id).disks;
        let (revision, change) = (self.revision(id), VolumeChange::SetPolicy(policy));
        self.submit(VolumeRequest::Propose(VolumeEntry::Change {
            id,
            revision,
            change,
        }))?;
        self.marks
            .extend(is_marked.then_some("a restored volume changes its disks"));
        Ok(id)
    }

    /// Takes a snapshot, and copies its tree into a new volume that borrows all its data.
    fn copy_tree(
        &mut self,
        volume: VolumeId,
        policy: Option<Policy>,
        replaces: Option<VolumeId>,
    ) -> Outcome {
        let era = self.world.state.snapshots.table(volume).era;
        let (id, attempt) = (VolumeEra { volume, era }, 1);
        let new = NewSnapshot {
            volume,
            name: format!("s{}", era.0),
            nonce: era.0,
            is_temporary: false,
        };
        self.world
            .commit(Entry::Snapshot(SnapshotEntry::Begin { id, attempt }));
        self.world
            .commit(Entry::Snapshot(SnapshotEntry::Commit { new, attempt }));
        let new = NewClone {
            name: self.next_name(),
            origin: id,
            replaces,
            quota: Quota::default(),
            settings: VolumeSettings::default(),
            nonce: Salt(self.world.state.header.last_volume.0.into()),
        };
        let id = self.submit(VolumeRequest::Clone(match policy {
            Some(policy) => CloneEntry::CreateWithPolicy(new, policy),
            None => CloneEntry::Create(new),
        }))?;
        self.submit(VolumeRequest::Clone(CloneEntry::Copied(id, None)))?;
        let mut writers = self.volumes[&volume].writers.clone();
        writers.insert(id);
        let original = replaces.map_or(id, |old| self.volumes[&old].original);
        self.volumes.insert(
            id,
            Volume {
                writers,
                original,
                is_replaced: false,
            },
        );
        Ok(id)
    }

    pub(super) fn clone_of(&mut self, source: VolumeId, policy: Option<Policy>) -> Outcome {
        let id = self.copy_tree(source, policy, None)?;
        let is_marked = self.policy(id).disks != self.policy(source).disks;
        self.marks
            .extend(is_marked.then_some("a clone has other disks than its source"));
        Ok(id)
    }

    pub(super) fn restore(&mut self, old: VolumeId) -> Outcome {
        let (new, revision) = (self.copy_tree(old, None, Some(old))?, self.revision(old));
        self.submit(VolumeRequest::Clone(CloneEntry::Replace {
            old,
            revision,
            new,
        }))?;
        self.volumes.get_mut(&old).expect("a volume").is_replaced = true;
        Ok(new)
    }

    pub(super) fn remove(&mut self, id: VolumeId, purges: bool) {
        self.volumes.remove(&id);
        let world = &mut self.world;
        world.change(id, VolumeChange::Remove);
        if purges {
            world.change(id, VolumeChange::Purge);
            world.change(id, VolumeChange::Forget);
            // The model's nodes know nothing of dropped pools.
            world.late.clear();
            world
                .groups
                .retain(|id, _| world.state.groups.contains_key(id));
            world
                .created
                .retain(|_, (id, _)| world.groups.contains_key(id));
        }
    }
}
