//! The replicated state of the master group: nodes, regions, volumes and sessions.
//!
//! Applying an [`Entry`] to the [`MasterState`] is deterministic. The state is stored and sent as one [`Piece`] per record.
//! Heartbeats are not replicated.

mod clones;
pub mod courtesy;
pub(crate) mod encryption;
mod groups;
pub mod hosts;
mod journal;
mod level;
mod nodes;
pub mod occupancy;
mod pools;
mod renames;
pub mod retention;
mod snapshots;
mod successors;
pub(crate) mod task_claims;
#[cfg(test)]
pub(crate) mod tests;
pub mod tokens;
mod versions;
mod volumes;
mod webhook;
pub mod write_losses;
pub mod writers;
mod writes;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use polyfs_collections::{CompactSort as _, SortedMap};
use polyfs_schema::ids::{
    BootNumber, ClusterId, Epoch, GroupId, NodeId, ReplicaId, SessionId, StoreId, VolumeId,
};
use polyfs_schema::level::{Level, Levels};
use polyfs_schema::limits::FIRST_REGIONS_PER_KIND;
use polyfs_schema::master_rpc::{RegionLine, ReplicaPlace};
pub use polyfs_schema::master_state::{
    Group, Header, Move, Node, Occupant, Piece, Replica, Session, Volume,
};
use polyfs_schema::messages::{Action, Cause, Name};
use polyfs_schema::place::{Ino, PLACES, Places};
use polyfs_schema::placement::NodeRole;
use polyfs_schema::request::Space;
use polyfs_schema::security::{PublicKey, TokenRecord};
use polyfs_schema::time::Timestamp;

pub use self::groups::SPLIT_CHILDREN_MAX;
use self::journal::{Journal, RecordId};
pub use self::pools::PoolPolicy;
pub use self::versions::StateVersions;
use self::writers::Applicant;
pub use self::writes::Writes;
#[cfg(test)]
use super::entry::Why;
use super::entry::{Entry, Reply, Role};
use super::events::{self, Event, Topic};
use super::mirrors::{self, MirrorTable};
use super::settings::Settings;
use crate::snapshot::SnapshotCatalog;
use crate::volume::Catalog;

/// The longest name, address, zone or setting, in bytes.
pub const TEXT_BYTES_MAX: usize = 512;
/// The most entries in each of the tables of nodes, volumes, sessions and settings.
pub const TABLE_MAX: usize = 65_536;
/// A node with this many recent absences is often away.
pub const OFTEN_AWAY_ABSENCES: usize = 3;

/// The replicated state of the master group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MasterState {
    /// The cluster ID, ID counters and other singletons.
    pub header: Header,
    /// The feature level. It is separate because the header's stored format has no field for it.
    pub level: Level,
    /// All nodes that joined and were not removed.
    pub nodes: BTreeMap<NodeId, Node>,
    /// The master group and all regions.
    pub groups: BTreeMap<GroupId, Group>,
    /// The volumes that can be mounted, by name.
    pub volumes: BTreeMap<String, Volume>,
    /// All volumes, in every phase.
    pub catalog: Catalog,
    /// The snapshots of all volumes.
    pub snapshots: SnapshotCatalog,
    /// Live sessions, and ended ones that some region has yet to clean up.
    pub sessions: BTreeMap<SessionId, Session>,
    /// The mounts without a timeout, by their latest sessions, which may have ended.
    pub occupants: BTreeMap<SessionId, Occupant>,
    /// The settings that were set, by name.
    pub settings: BTreeMap<String, String>,
    /// Volume tokens, by their keys.
    pub tokens: BTreeMap<PublicKey, TokenRecord>,
    /// Moves in progress, at most one per group.
    pub moves: BTreeMap<GroupId, Move>,
    /// Mirrors and their locks.
    pub mirrors: MirrorTable,
    /// Nodes that were marked dead and have sent no heartbeat since.
    pub dead: BTreeSet<NodeId>,
    /// When the recent long absences of nodes ended, oldest first.
    pub absences: BTreeMap<NodeId, Vec<Timestamp>>,
    /// Removed nodes. Replicas may still be placed on them.
    pub removed: BTreeMap<NodeId, StoreId>,
    /// Recent events, by sequence number.
    pub events: BTreeMap<u64, Event>,
    /// What nodes and agents have reported about their hosts.
    pub(crate) hosts: hosts::HostTable,
    /// The mounts that have recently lost writes.
    write_losses: write_losses::LossTable,
    /// Where problems are posted.
    pub webhook: polyfs_schema::webhook::Webhook,
    /// The nodes that have tags.
    pub(crate) tags: BTreeMap<NodeId, polyfs_schema::placement::Tags>,
    /// The nodes that were last started with `--copy-only`.
    copy_only: BTreeSet<NodeId>,
    /// The same for `--witness`.
    witnesses: BTreeSet<NodeId>,
    /// The sessions whose mounts have no timeout.
    patient: BTreeSet<SessionId>,
    /// The claims of containers.
    pub(crate) tasks: task_claims::TaskTable,
    /// The time of the entries that are being applied, if they have one; `None` between two applies.
    applying_at: Option<Timestamp>,
    /// `None` unless [`StateVersions`] is applying an entry.
    journal: Option<Journal>,
}

/// The node that bootstraps a cluster.
#[derive(Clone, Debug)]
pub struct BootstrapNode {
    /// The ID of its data directory.
    pub store: StoreId,
    /// The store's current boot number.
    pub boot: BootNumber,
    /// A random process ID.
    pub process: u128,
    /// Its advertised address.
    pub address: String,
    /// Its failure domain.
    pub zone: String,
    /// Its capacity in bytes.
    pub capacity: u64,
}

impl MasterState {
    /// The state at bootstrap. Node 1 holds the only replica of the master group and of the initial regions, which divide the
    /// places evenly. The volume "default" has the root inode `root`. The result is deterministic, so a bootstrap that resumes
    /// after a crash creates the same cluster.
    #[must_use]
    pub fn found(cluster: ClusterId, first_node: BootstrapNode, root: Ino) -> Self {
        let BootstrapNode {
            store,
            boot,
            process,
            address,
            zone,
            capacity,
        } = first_node;
        let header = Header {
            cluster,
            last_node: NodeId(1),
            last_replica: ReplicaId(0),
            last_group: GroupId::MASTER,
            last_session: SessionId::CLUSTER,
            last_volume: VolumeId(1),
            map_version: 1,
            wrote: false,
            dissolved: None,
        };
        let node = Node {
            store,
            boot,
            process,
            address,
            zone,
            capacity,
            draining: false,
        };
        let mut state = Self::empty(header);
        state.level = Levels::BUILD.newest;
        state.nodes.insert(NodeId(1), node);
        let id = VolumeId(1);
        state.volumes.insert("default".into(), Volume { id, root });
        state.first_group(GroupId::MASTER, None);
        let size = PLACES / FIRST_REGIONS_PER_KIND;
        for space in [Space::Meta, Space::Data] {
            for part in 0..FIRST_REGIONS_PER_KIND {
                let start = part * size;
                let end = if part + 1 == FIRST_REGIONS_PER_KIND {
                    PLACES
                } else {
                    start + size
                };
                state.header.last_group.0 += 1;
                let group = state.header.last_group;
                state.first_group(group, Some((space, Places { start, end })));
            }
        }
        state.check_invariants();
        state
    }

    fn empty(header: Header) -> Self {
        Self {
            header,
            level: Level::FIRST,
            nodes: BTreeMap::new(),
            groups: BTreeMap::new(),
            volumes: BTreeMap::new(),
            catalog: Catalog::default(),
            snapshots: SnapshotCatalog::default(),
            sessions: BTreeMap::new(),
            occupants: BTreeMap::new(),
            settings: BTreeMap::new(),
            tokens: BTreeMap::new(),
            moves: BTreeMap::new(),
            mirrors: MirrorTable::new(),
            dead: BTreeSet::new(),
            absences: BTreeMap::new(),
            removed: BTreeMap::new(),
            events: BTreeMap::new(),
            hosts: SortedMap::new(),
            write_losses: SortedMap::new(),
            webhook: Default::default(),
            tags: BTreeMap::new(),
            copy_only: BTreeSet::new(),
            witnesses: BTreeSet::new(),
            patient: BTreeSet::new(),
            tasks: task_claims::TaskTable::default(),
            applying_at: None,
            journal: None,
        }
    }

    /// The effective settings.
    #[must_use]
    pub fn chosen(&self) -> Settings {
        Settings::of(&self.settings)
    }

    fn first_group(&mut self, id: GroupId, region: Option<(Space, Places)>) {
        let replica = self.header.last_replica.issue(false);
        let replicas = BTreeMap::from([(
            replica,
            Replica {
                node: NodeId(1),
                role: Role::Voter,
            },
        )]);
        let group = Group {
            region,
            epoch: Epoch(1),
            replicas,
            version: 1,
            split: Vec::new(),
        };
        self.groups.insert(id, group);
    }

    /// Applies the next entry of the log. It has no time, so it records no event. Use [`Self::apply_all`] for the contents of
    /// an [`Entry::All`].
    pub fn apply(&mut self, entry: Entry) -> Reply {
        let reply = self.apply_entry(entry);
        snapshots::settle(self);
        pools::drop_unused(self);
        if cfg!(debug_assertions) {
            self.check_invariants();
        }
        reply
    }

    /// Applies the contents of an [`Entry::All`] one by one, and returns the last result.
    pub fn apply_all(&mut self, at: Timestamp, entries: Vec<Entry>) -> Reply {
        self.applying_at = Some(at);
        let mut reply = Reply::Done;
        for entry in entries {
            reply = self.apply_entry(entry);
            snapshots::settle(self);
            pools::drop_unused(self);
        }
        self.applying_at = None;
        if cfg!(debug_assertions) {
            self.check_invariants();
        }
        reply
    }

    fn record_event(&mut self, topic: Topic, action: &Action, cause: &Cause) {
        self.record_event_text(topic, action.released_text(), cause.released_text());
    }

    fn record_admin_event(&mut self, action: &Action) {
        self.record_event(Topic::Operator, action, &Cause::AdminCommand);
    }

    /// Does nothing for an entry without a time.
    fn record_event_text(&mut self, topic: Topic, what: String, why: String) {
        let Some(at) = self.applying_at else { return };
        let event = Event {
            at,
            topic,
            what,
            why,
            more: 0,
        };
        events::record(&mut self.events, self.level, event);
    }

    fn apply_entry(&mut self, entry: Entry) -> Reply {
        match entry {
            Entry::Join {
                store,
                boot,
                process,
                address,
                zone,
                capacity,
            } => self.join(Node {
                store,
                boot,
                process,
                address,
                zone,
                capacity,
                draining: false,
            }),
            Entry::JoinCopyOnly(joiner) => self.join_as(joiner, NodeRole::CopyOnly),
            Entry::JoinWitness(joiner) => self.join_as(joiner, NodeRole::Witness),
            Entry::SetDraining { node, draining } => self.set_draining(node, draining),
            Entry::Drain { node, others_min } => self.drain(node, others_min),
            Entry::SetDead { node, dead } => self.set_dead(node, dead),
            Entry::MarkDead(node) => self.mark_dead(node),
            Entry::SetAbsences { node, ends } => self.set_absences(node, ends),
            Entry::SetTags(report) => self.set_tags(report),
            Entry::Remove { node } => self.remove(node),
            Entry::Place { group, node } => self.place(group, node),
            Entry::Add {
                group,
                version,
                node,
                instead_of,
                why,
            } => self.add(group, version, node, instead_of, why),
            Entry::Restore {
                group,
                version,
                replica,
                node,
            } => self.restore(group, version, replica, node),
            Entry::CallOff { group, version } => self.cancel_move(group, version),
            Entry::SetRole {
                group,
                replica,
                role,
            } => self.set_role(group, replica, role),
            Entry::Unplace {
                group,
                replica,
                version,
            } => self.unplace(group, replica, version),
            Entry::DrawSplit {
                group,
                epoch,
                births,
                by,
            } => self.reserve_split(group, epoch, births, by),
            Entry::Split { group, split } => self.split(group, &split),
            Entry::Clone(entry) => clones::apply(self, entry),
            Entry::Pool(id, entry) => pools::apply(self, id, entry),
            Entry::Volume(entry) => self.change_volume(entry),
            Entry::CreateVolume { name, root } => self.create_volume(name, root),
            Entry::RemoveVolume { name } => match self.volumes.remove(&name) {
                Some(_) => Reply::Done,
                None => Reply::NotFound,
            },
            Entry::CreateSession {
                volume,
                read_only,
                nonce,
            } => self.create_session(&Applicant::plain(None, &volume, nonce), read_only),
            Entry::CreateWriter { token, request } => writers::open(self, token, &request),
            Entry::EndSession { session } => self.end_session(session),
            Entry::SetPatient(session, is_on) => courtesy::set_patient(self, session, is_on),
            Entry::SetOccupant(session, host) => occupancy::set(self, session, host),
            Entry::ForgetSession { session } => self.forget_session(session),
            Entry::Set { name, value } => self.set(name, value),
            Entry::Snapshot(entry) => snapshots::apply(self, entry),
            Entry::Token(entry) => tokens::apply(self, entry),
            Entry::Dissolve { in_favour_of } => self.dissolve(in_favour_of),
            Entry::Backup(entry) => self.catalog.record_backup(entry),
            Entry::Mirror(entry) => mirrors::apply(&mut self.mirrors, entry),
            Entry::Host(reporter, record) => hosts::apply(self, reporter, record),
            Entry::WritesLost(id, loss) => write_losses::apply(&mut self.write_losses, id, loss),
            Entry::Webhook(change) => webhook::apply(self, change),
            Entry::Task(entry) => task_claims::apply(self, entry),
            Entry::Tell { topic, what, why } => {
                self.record_event_text(topic, what, why);
                Reply::Done
            }
            Entry::Raise { to, known_by } => self.raise(to, &known_by),
            Entry::All { .. } => Reply::NotFound,
        }
    }

    fn end_session(&mut self, session: SessionId) -> Reply {
        occupancy::record_last_use(self, session);
        self.will_change(RecordId::Session(session));
        let Some(session) = self.sessions.get_mut(&session) else {
            return Reply::NotFound;
        };
        session.ended = true;
        Reply::Done
    }

    fn forget_session(&mut self, session: SessionId) -> Reply {
        if self.sessions.get(&session).is_some_and(|it| !it.ended) {
            return Reply::InUse;
        }
        self.will_change(RecordId::Session(session));
        self.sessions.remove(&session);
        self.patient.remove(&session);
        Reply::Done
    }

    /// P3: only a cluster that has never had a second node may dissolve.
    fn dissolve(&mut self, in_favour_of: ClusterId) -> Reply {
        if let Some(other) = self.header.dissolved {
            return Reply::Dissolved(other);
        }
        if self.header.wrote || self.header.last_node > NodeId(1) {
            return Reply::InUse;
        }
        self.header.dissolved = Some(in_favour_of);
        Reply::Dissolved(in_favour_of)
    }

    fn create_session(&mut self, applicant: &Applicant<'_>, read_only: bool) -> Reply {
        if let Some(other) = self.header.dissolved {
            return Reply::Dissolved(other);
        }
        let Some(volume) = self.volumes.get(applicant.volume) else {
            return Reply::NotFound;
        };
        let nonce = applicant.nonce;
        let same = self.sessions.iter().find(|(_, session)| {
            session.nonce == nonce
                && session.volume == volume.id
                && session.read_only == read_only
                && !session.ended
        });
        if let Some((id, session)) = same {
            return Reply::Session(*id, session.root);
        }
        if self.sessions.len() >= TABLE_MAX {
            return Reply::TooLarge;
        }
        if !read_only && let Some(refusal) = writers::refusal(self, applicant) {
            return Reply::WriterRefused(refusal);
        }
        self.header.wrote |= !read_only;
        self.header.last_session.0 += 1;
        let id = self.header.last_session;
        let (volume, root) = (volume.id, volume.root);
        if !read_only {
            self.snapshots.session_opened(volume);
            writers::admitted(self, applicant, volume, id);
            successors::writer_admitted(self, volume);
        }
        self.will_change(RecordId::Session(id));
        self.sessions.insert(
            id,
            Session {
                volume,
                root,
                read_only,
                nonce,
                ended: false,
            },
        );
        Reply::Session(id, root)
    }

    fn set(&mut self, name: String, value: String) -> Reply {
        let is_full = self.settings.len() >= TABLE_MAX && !self.settings.contains_key(&name);
        if name.len() > TEXT_BYTES_MAX || value.len() > TEXT_BYTES_MAX || is_full {
            return Reply::TooLarge;
        }
        if self.settings.get(&name).map_or("", String::as_str) != value {
            let (name, value) = (Name(name.clone()), value.clone());
            self.record_admin_event(&Action::SettingChanged { name, value });
        }
        if value.is_empty() {
            self.settings.remove(&name);
        } else {
            self.settings.insert(name, value);
        }
        Reply::Done
    }

    /// The current version of the region map, and the lines that changed after version `since`; 0 selects all.
    #[must_use]
    pub fn map_since(&self, since: u64) -> (u64, Vec<RegionLine>) {
        let changed = self
            .groups
            .iter()
            .filter(|(_, group)| group.version > since);
        let lines = changed.filter_map(|(id, group)| {
            let (space, places) = group.region?;
            let place = |(replica, placed): (&ReplicaId, &Replica)| ReplicaPlace {
                replica: *replica,
                node: placed.node,
            };
            let mut replicas: Vec<_> = group.replicas.iter().map(place).collect();
            // No replica tells mounts that the region is lost.
            if replicas
                .iter()
                .all(|it| self.removed.contains_key(&it.node))
            {
                replicas.clear();
            }
            Some(RegionLine {
                group: *id,
                space,
                places,
                epoch: group.epoch,
                replicas,
                leader: None,
            })
        });
        (self.header.map_version, lines.collect())
    }

    /// The advertised address of every node.
    pub fn addresses(&self) -> impl Iterator<Item = (NodeId, &str)> {
        self.nodes
            .iter()
            .map(|(id, node)| (*id, node.address.as_str()))
    }

    /// The whole state as records.
    pub fn pieces(&self) -> impl Iterator<Item = Piece> + '_ {
        let header = core::iter::once(Piece::Header(self.header.clone()));
        let nodes = self.nodes.iter().map(|(id, v)| Piece::Node(*id, v.clone()));
        let groups = self
            .groups
            .iter()
            .map(|(id, v)| Piece::Group(*id, v.clone()));
        let volumes = self
            .volumes
            .iter()
            .map(|(id, v)| Piece::Volume(id.clone(), v.clone()));
        let sessions = self
            .sessions
            .iter()
            .map(|(id, v)| Piece::Session(*id, v.clone()));
        let settings = self
            .settings
            .iter()
            .map(|(id, v)| Piece::Setting(id.clone(), v.clone()));
        let moves = self.moves.iter().map(|(id, v)| Piece::Move(*id, *v));
        let hosts = self.hosts.iter();
        let losses = self.write_losses.iter();
        let absences = self.absences.iter();
        let epochs = self.catalog.writer_epochs().iter();
        let pools = self.catalog.pools.iter();
        let backups = self.catalog.backups.iter();
        let dead = self.dead.iter().map(|id| Piece::Dead(*id));
        let removed = self.removed.iter().map(|(id, v)| Piece::Removed(*id, *v));
        let events = self.events.iter().map(|(n, v)| Piece::Event(*n, v.clone()));
        let limits = self.catalog.snapshot_limits.iter();
        let occupants = self.occupants.iter();
        let copies = self.catalog.copies.iter();
        let claims = self.catalog.claims.iter();
        let declarations = self.catalog.declarations.iter();
        header
            .chain(nodes)
            .chain(groups)
            .chain(volumes)
            .chain(
                self.catalog
                    .stored()
                    .map(|(id, v)| Piece::VolumeRecord(id, v.clone())),
            )
            .chain(
                self.catalog
                    .stored_settings()
                    .map(|(id, v)| Piece::VolumeSettings(id, v)),
            )
            .chain(
                self.snapshots
                    .iter()
                    .map(|(id, v)| Piece::Snapshots(id, v.clone())),
            )
            .chain(
                self.catalog
                    .clones()
                    .iter()
                    .map(|(id, v)| Piece::Clone(*id, *v)),
            )
            .chain(
                self.catalog
                    .schedules()
                    .iter()
                    .map(|(id, v)| Piece::Schedule(*id, v.clone())),
            )
            .chain(
                self.catalog
                    .erasure_policies()
                    .cloned()
                    .map(Piece::ErasurePolicies),
            )
            .chain(limits.map(|(id, v)| Piece::SnapshotLimit(*id, *v)))
            .chain(copies.map(|(id, v)| Piece::CopyProgress(*id, v.clone())))
            .chain(epochs.map(|(id, v)| Piece::WriterEpoch(*id, *v)))
            .chain(backups.map(|(k, v)| Piece::Backup(k.clone(), v.clone())))
            .chain(pools.map(|(id, v)| Piece::Pool(*id, v.clone())))
            .chain(claims.map(|(id, v)| Piece::Claim(*id, v.clone())))
            .chain(declarations.map(|(id, v)| Piece::Declaration(*id, v.clone())))
            .chain((self.catalog.last_uses.iter()).map(|(id, at)| Piece::LastUse(*id, *at)))
            .chain(sessions)
            .chain(self.patient.iter().map(|id| Piece::Patient(*id)))
            .chain(occupants.map(|(id, v)| Piece::Occupant(*id, v.clone())))
            .chain(settings)
            .chain(self.tokens.iter().map(|(k, v)| Piece::Token(*k, v.clone())))
            .chain(moves)
            .chain((self.mirrors.iter()).map(|(k, v)| Piece::Mirror(k.clone(), v.clone())))
            .chain(dead)
            .chain(absences.map(|(id, v)| Piece::Absences(*id, v.clone())))
            .chain(self.tags.iter().map(|(id, v)| Piece::Tags(*id, v.clone())))
            .chain(self.copy_only.iter().map(|id| Piece::CopyOnly(*id)))
            .chain(self.witnesses.iter().map(|id| Piece::Witness(*id)))
            .chain(removed)
            .chain(hosts.map(|(k, v)| Piece::Host(k.clone(), v.clone())))
            .chain(losses.map(|(id, v)| Piece::WriteLosses(*id, v.clone())))
            .chain(self.tasks.pieces())
            .chain((self.webhook.generation > 0).then(|| Piece::Webhook(self.webhook.clone())))
            .chain(events)
            .chain([Piece::Level(self.level)])
    }

    /// The state that [`Self::pieces`] came from, or `None` when the header is missing.
    #[must_use]
    pub fn from_pieces(pieces: impl IntoIterator<Item = Piece>) -> Option<Self> {
        let pieces: Vec<Piece> = pieces.into_iter().collect();
        let mut state = pieces.iter().find_map(|piece| {
            let Piece::Header(header) = piece else {
                return None;
            };
            Some(Self::empty(header.clone()))
        })?;
        for piece in pieces {
            match piece {
                Piece::Header(_) => {}
                Piece::Snapshots(id, value) => state.snapshots.insert(id, value),
                Piece::Level(level) => state.level = level,
                Piece::Webhook(record) => state.webhook = record,
                Piece::Node(id, value) => drop(state.nodes.insert(id, value)),
                Piece::Group(id, value) => drop(state.groups.insert(id, value)),
                Piece::Schedule(id, value) => drop(state.catalog.set_schedule(id, value)),
                Piece::ErasurePolicies(all) => state.catalog.add_erasure_policies(all),
                Piece::SnapshotLimit(id, value) => {
                    _ = state.catalog.snapshot_limits.insert(id, value)
                }
                Piece::CopyProgress(id, value) => _ = state.catalog.copies.insert(id, value),
                Piece::Pool(id, value) => state.catalog.insert_pool(id, value),
                Piece::Clone(id, value) => state.catalog.insert_clone(id, value),
                Piece::VolumeRecord(id, value) => state.catalog.insert(id, value),
                Piece::VolumeSettings(id, value) => state.catalog.configure(id, value),
                Piece::WriterEpoch(id, value) => state.catalog.set_writer_epoch(id, value),
                Piece::Backup(key, value) => state.catalog.backups.insert(key, value),
                Piece::Claim(id, value) => _ = state.catalog.claims.insert(id, value),
                Piece::Declaration(id, value) => _ = state.catalog.declarations.insert(id, value),
                Piece::LastUse(id, at) => _ = state.catalog.last_uses.insert(id, at),
                Piece::Volume(id, value) => drop(state.volumes.insert(id, value)),
                Piece::Session(id, value) => drop(state.sessions.insert(id, value)),
                Piece::Setting(id, value) => drop(state.settings.insert(id, value)),
                Piece::Token(key, value) => drop(state.tokens.insert(key, value)),
                Piece::Move(id, value) => drop(state.moves.insert(id, value)),
                Piece::Mirror(key, value) => drop(state.mirrors.insert(key, value)),
                Piece::Host(key, value) => drop(state.hosts.insert(key, value)),
                Piece::WriteLosses(id, value) => drop(state.write_losses.insert(id, value)),
                Piece::Tags(id, value) => drop(state.tags.insert(id, value)),
                Piece::Patient(id) => drop(state.patient.insert(id)),
                Piece::Occupant(id, value) => drop(state.occupants.insert(id, value)),
                Piece::CopyOnly(id) => drop(state.copy_only.insert(id)),
                Piece::Witness(id) => drop(state.witnesses.insert(id)),
                Piece::MountClaims(id, value) => drop(state.tasks.mounts.insert(id, value)),
                Piece::Services(id, value) => drop(state.tasks.swarms.insert(id, value)),
                Piece::Dead(id) => drop(state.dead.insert(id)),
                Piece::Absences(id, value) => drop(state.absences.insert(id, value)),
                Piece::Removed(id, value) => drop(state.removed.insert(id, value)),
                Piece::Event(number, value) => drop(state.events.insert(number, value)),
            }
        }
        Some(state)
    }

    /// Checks the invariants of the state.
    ///
    /// # Panics
    /// If one is violated.
    pub fn check_invariants(&self) {
        pools::check_tiling(self);
        for group in self.groups.values() {
            let mut nodes: Vec<NodeId> = group.replicas.values().map(|r| r.node).collect();
            let count = nodes.len();
            nodes.compact_sort();
            nodes.dedup();
            assert!(
                count == nodes.len(),
                "a node holds one replica of a group at most"
            );
            assert!(count > 0, "a group has a replica");
        }
        for (id, moving) in &self.moves {
            let is_placed = |replica| self.groups[id].replicas.contains_key(replica);
            assert!(
                is_placed(&moving.from) && is_placed(&moving.to),
                "both ends of a move are placed"
            );
        }
    }
}
