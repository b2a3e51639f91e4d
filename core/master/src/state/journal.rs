//! Tracks which records of the large tables an entry changes, so that no table is copied or compared.
//!
//! The large tables are those with a record for each node, group or session. Call [`MasterState::will_change`] before changing one
//! of their records. Debug builds check that after each entry.

use alloc::collections::BTreeMap;
use alloc::string::String;
use core::mem::swap;

use polyfs_collections::SortedMap;
use polyfs_schema::host::Reporter;
use polyfs_schema::ids::{GroupId, NodeId, SessionId};
use polyfs_schema::task::MountId;

use super::{MasterState, Piece};

/// Names a record of a large table.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RecordId {
    Node(NodeId),
    Group(GroupId),
    Session(SessionId),
    Occupant(SessionId),
    Host(Reporter),
    Tags(NodeId),
    MountClaims(MountId),
    Services(String),
}

/// The records that an entry may have changed, as they were before it.
pub(super) type Journal = SortedMap<RecordId, Option<Piece>>;

impl MasterState {
    /// Notes that a record is about to be created, changed or removed.
    pub(super) fn will_change(&mut self, id: RecordId) {
        if let Some(mut journal) = self.journal.take() {
            if !journal.contains_key(&id) {
                let before = self.record(&id);
                journal.insert(id, before);
            }
            self.journal = Some(journal);
        }
    }

    pub(super) fn record(&self, id: &RecordId) -> Option<Piece> {
        Some(match id {
            RecordId::Node(id) => Piece::Node(*id, self.nodes.get(id)?.clone()),
            RecordId::Group(id) => Piece::Group(*id, self.groups.get(id)?.clone()),
            RecordId::Session(id) => Piece::Session(*id, self.sessions.get(id)?.clone()),
            RecordId::Occupant(id) => Piece::Occupant(*id, self.occupants.get(id)?.clone()),
            RecordId::Host(id) => Piece::Host(id.clone(), self.hosts.get(id)?.clone()),
            RecordId::Tags(id) => Piece::Tags(*id, self.tags.get(id)?.clone()),
            RecordId::MountClaims(id) => {
                Piece::MountClaims(*id, self.tasks.mounts.get(id)?.clone())
            }
            RecordId::Services(id) => {
                Piece::Services(id.clone(), self.tasks.swarms.get(id)?.clone())
            }
        })
    }

    /// Makes a record the same as in `source`.
    pub(super) fn copy_record(&mut self, source: &Self, id: &RecordId) {
        match id {
            RecordId::Node(id) => copy(&mut self.nodes, &source.nodes, *id),
            RecordId::Group(id) => copy(&mut self.groups, &source.groups, *id),
            RecordId::Session(id) => copy(&mut self.sessions, &source.sessions, *id),
            RecordId::Occupant(id) => copy(&mut self.occupants, &source.occupants, *id),
            RecordId::Tags(id) => copy(&mut self.tags, &source.tags, *id),
            RecordId::MountClaims(id) => copy(&mut self.tasks.mounts, &source.tasks.mounts, *id),
            RecordId::Services(id) => {
                copy(&mut self.tasks.swarms, &source.tasks.swarms, id.clone())
            }
            RecordId::Host(id) => match source.hosts.get(id) {
                Some(record) => drop(self.hosts.insert(id.clone(), record.clone())),
                None => drop(self.hosts.remove(id)),
            },
        }
    }

    /// Runs `work` while the large tables are set aside.
    pub(super) fn without_large_tables<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> T {
        let mut aside = Self::empty(self.header.clone());
        self.swap_large_tables(&mut aside);
        let result = work(self);
        self.swap_large_tables(&mut aside);
        result
    }

    const fn swap_large_tables(&mut self, other: &mut Self) {
        swap(&mut self.nodes, &mut other.nodes);
        swap(&mut self.groups, &mut other.groups);
        swap(&mut self.sessions, &mut other.sessions);
        swap(&mut self.occupants, &mut other.occupants);
        swap(&mut self.hosts, &mut other.hosts);
        swap(&mut self.tags, &mut other.tags);
        swap(&mut self.tasks, &mut other.tasks);
    }
}

fn copy<K: Ord, V: Clone>(to: &mut BTreeMap<K, V>, from: &BTreeMap<K, V>, key: K) {
    match from.get(&key) {
        Some(value) => to.insert(key, value.clone()),
        None => to.remove(&key),
    };
}
