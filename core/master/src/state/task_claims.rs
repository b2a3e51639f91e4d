//! The replicated claims of containers, and which of them exclude each other (P23).

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use polyfs_collections::CompactSort as _;
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::task::{MountClaims, MountId, Service, Slot, Task, TaskClaim, TaskEntry};

use super::journal::RecordId;
use super::{MasterState, Piece, TEXT_BYTES_MAX};
use crate::entry::Reply;

/// These keep a record below the size of a message.
const CLAIMS_PER_MOUNT_MAX: usize = 1024;
const SERVICES_MAX: usize = 8192;
const SWARMS_MAX: usize = 256;
/// A host that never returns releases nothing. Of the mounts without a session, this many keep their claims on a volume.
const DEPARTED_PER_VOLUME_MAX: usize = 256;

/// The claims by mount, and the services by the ID of their swarm.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TaskTable {
    pub(crate) mounts: BTreeMap<MountId, MountClaims>,
    pub(crate) swarms: BTreeMap<String, Vec<Service>>,
}

impl TaskTable {
    pub(super) fn pieces(&self) -> impl Iterator<Item = Piece> {
        let (mounts, swarms) = (self.mounts.iter(), self.swarms.iter());
        let mounts = mounts.map(|(id, it)| Piece::MountClaims(*id, it.clone()));
        mounts.chain(swarms.map(|(id, it)| Piece::Services(id.clone(), it.clone())))
    }

    pub(crate) fn claim(&self, mount: MountId, container: &str) -> Option<&TaskClaim> {
        let mut claims = self.mounts.get(&mount)?.claims.iter();
        claims.find(|it| it.task.container == container)
    }

    /// The claims on a volume, each with its mount and that mount's last session.
    pub(crate) fn on(
        &self,
        volume: VolumeId,
    ) -> impl Iterator<Item = (MountId, SessionId, &TaskClaim)> {
        let mounts = self.mounts.iter().filter(move |it| it.1.volume == volume);
        mounts.flat_map(|(id, mount)| mount.claims.iter().map(|it| (*id, mount.session, it)))
    }

    fn service(&self, slot: &Slot) -> Option<&Service> {
        let mut all = self.swarms.values().flatten();
        all.find(|it| it.id == slot.service_id)
    }

    /// `None` if the two simply share the volume.
    pub(crate) fn rivalry(&self, new: &Task, old: &Task) -> Option<Rivalry> {
        // Names are unique in a swarm. So two services that both exist are of different swarms, and otherwise the stack
        // was deployed again.
        let slots = new.slot.as_ref().zip(old.slot.as_ref()).filter(|(a, b)| {
            let both_exist = || self.service(a).is_some() && self.service(b).is_some();
            a.service == b.service && (a.service_id == b.service_id || !both_exist())
        });
        let is_same_service = slots.is_some();
        let is_alike = is_same_service || new.image == old.image || new.image_id == old.image_id;
        let shares_database = old.data_dir.is_some()
            && match new.data_dir {
                // A wrapper may hide the server until it runs, and a service's tasks start together.
                Some(_) if new.data_dir == old.data_dir => {
                    is_same_service || old.is_postgres && (is_alike || new.is_postgres)
                }
                Some(_) => false,
                None => old.is_postgres && is_alike,
            };
        let slot = slots.filter(|(a, b)| a.index == b.index);
        let may_overlap = |(a, b): (&Slot, &Slot)| {
            a.service_id == b.service_id && self.service(a).is_some_and(|it| it.starts_first)
        };
        let is_rival = new.container != old.container && (slot.is_some() || shares_database);
        is_rival.then(|| Rivalry {
            must_follow: slot.is_some_and(|it| !may_overlap(it)),
            succeeds: is_same_service || new.is_postgres,
            shares_database,
        })
    }
}

/// How a new task relates to an earlier one that has its slot or its database.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rivalry {
    /// Swarm wants the earlier one stopped.
    pub(crate) must_follow: bool,
    /// The new one does its work, and so replaces it if its mount is absent.
    pub(crate) succeeds: bool,
    pub(crate) shares_database: bool,
}

/// Whether the entry is within the limits.
pub(crate) fn fits(table: &TaskTable, entry: &TaskEntry) -> bool {
    let is_short = |text: &String| text.len() <= TEXT_BYTES_MAX;
    match entry {
        TaskEntry::Attend(..) => true,
        TaskEntry::Release(_, container) => is_short(container),
        TaskEntry::Claim { mount, task, .. } | TaskEntry::Record(mount, task) => {
            let own = [&task.container, &task.name, &task.host];
            let own = own.into_iter().chain([&task.image, &task.image_id]);
            let slot = (task.slot.iter()).flat_map(|it| [&it.service, &it.service_id, &it.index]);
            let count = table.mounts.get(mount).map_or(0, |it| it.claims.len());
            own.chain(slot).chain(&task.data_dir).all(is_short)
                && (count < CLAIMS_PER_MOUNT_MAX || table.claim(*mount, &task.container).is_some())
        }
        TaskEntry::Services(swarm, services) => {
            (table.swarms.len() < SWARMS_MAX || table.swarms.contains_key(swarm))
                && services.len() <= SERVICES_MAX
                && services
                    .iter()
                    .map(|it| &it.id)
                    .chain([swarm])
                    .all(is_short)
        }
    }
}

/// Applies `Entry::Task`.
pub(super) fn apply(state: &mut MasterState, entry: TaskEntry) -> Reply {
    if state.level < Level::TASK_CLAIMS {
        return Reply::NotFound;
    }
    if !fits(&state.tasks, &entry) {
        return Reply::TooLarge;
    }
    match entry {
        TaskEntry::Attend(mount, session) => attend(state, mount, session),
        TaskEntry::Claim {
            mount,
            task,
            replaces,
            joins,
        } => claim(state, mount, *task, &replaces, &joins),
        TaskEntry::Record(mount, task) => record(state, mount, *task),
        TaskEntry::Release(mount, container) => {
            release(state, mount, &container);
            Reply::Done
        }
        TaskEntry::Services(swarm, services) => {
            state.will_change(RecordId::Services(swarm.clone()));
            match services.is_empty() {
                true => state.tasks.swarms.remove(&swarm),
                false => state.tasks.swarms.insert(swarm, services),
            };
            Reply::Done
        }
    }
}

fn edit(state: &mut MasterState, mount: MountId) -> Option<&mut MountClaims> {
    state.will_change(RecordId::MountClaims(mount));
    state.tasks.mounts.get_mut(&mount)
}

fn attend(state: &mut MasterState, mount: MountId, session: SessionId) -> Reply {
    let Some(volume) = state.sessions.get(&session).map(|it| it.volume) else {
        return Reply::NotFound;
    };
    state.will_change(RecordId::MountClaims(mount));
    let record = state.tasks.mounts.entry(mount).or_insert(MountClaims {
        volume,
        session,
        claims: Vec::new(),
    });
    record.session = record.session.max(session);
    drop_departed(state);
    Reply::Done
}

/// Drops the records that no mount is likely to return to.
fn drop_departed(state: &mut MasterState) {
    let mounts = state.tasks.mounts.iter();
    let departed = mounts.filter(|(_, it)| !state.sessions.contains_key(&it.session));
    let mut departed = Vec::from_iter(
        departed.map(|(id, it)| (it.volume, !it.claims.is_empty(), it.session, *id)),
    );
    departed.compact_sort();
    for of_volume in departed.chunk_by(|a, b| a.0 == b.0) {
        let exists = state.catalog.get(of_volume[0].0).is_some();
        for (newer, &(_, has_claims, _, mount)) in of_volume.iter().rev().enumerate() {
            if !exists || !has_claims || newer >= DEPARTED_PER_VOLUME_MAX {
                state.will_change(RecordId::MountClaims(mount));
                state.tasks.mounts.remove(&mount);
            }
        }
    }
}

fn claim(
    state: &mut MasterState,
    mount: MountId,
    task: Task,
    replaces: &[String],
    joins: &[String],
) -> Reply {
    let table = &state.tasks;
    let Some(volume) = table.mounts.get(&mount).map(|it| it.volume) else {
        return Reply::NotFound;
    };
    let (mut replaced, mut earlier_runs) = (Vec::new(), Vec::new());
    for (other, _, old) in table.on(volume).filter(|it| it.2.replaced_in.is_none()) {
        let id = &old.task.container;
        if *id == task.container {
            earlier_runs.push(other);
        } else if replaces.contains(id) {
            replaced.push((other, id.clone()));
        } else if table.rivalry(&task, &old.task).is_some() && !joins.contains(id) {
            // It has claimed since the decision.
            return Reply::InUse;
        }
    }
    for other in earlier_runs.into_iter().filter(|it| *it != mount) {
        release(state, other, &task.container);
    }
    for (other, container) in replaced {
        let record = edit(state, other).expect("found above");
        for old in &mut record.claims {
            if old.task.container == container {
                old.replaced_in = Some(record.session);
            }
        }
    }
    record(state, mount, task)
}

/// A task that was replaced stays so.
fn record(state: &mut MasterState, mount: MountId, task: Task) -> Reply {
    let Some(MountClaims { claims, .. }) = edit(state, mount) else {
        return Reply::NotFound;
    };
    let mut all = claims.iter_mut();
    match all.find(|it| it.task.container == task.container) {
        Some(known) => known.task = task,
        None => claims.push(TaskClaim {
            task,
            replaced_in: None,
        }),
    }
    Reply::Done
}

fn release(state: &mut MasterState, mount: MountId, container: &str) {
    if let Some(record) = edit(state, mount) {
        record.claims.retain(|it| it.task.container != container);
    }
}
