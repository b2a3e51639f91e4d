//! The volatile state of one master's volumes: their usage and their mounts.

use std::collections::BTreeSet;

use polyfs_collections::{CompactCollect as _, SortedMap, SortedSet};
use polyfs_master::space::SpaceLedger;
use polyfs_master::state::occupancy::{self, Contacts};
use polyfs_master::state::{MasterState, writers};
use polyfs_master::volume::UsageLedger;
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::request::Space;
use polyfs_schema::volume::{VolumeError, VolumeInfo, VolumeRecord, VolumeReply};

pub(super) type Changed = Result<(VolumeId, VolumeRecord), VolumeError>;

/// What one master knows about volumes beyond the replicated state.
#[derive(Default)]
pub(crate) struct VolumeView {
    pub(super) ledger: UsageLedger,
    /// The version of the region map that the ledger has.
    map_version: u64,
    pub(super) space: SpaceLedger,
    pub(super) hosts: SortedMap<SessionId, String>,
    pub(super) contacts: Contacts,
    /// These sessions do not count as writers: agents start a successor only when a volume has no writer.
    pub(super) retained: BTreeSet<SessionId>,
}

impl VolumeView {
    pub(super) fn follow(&mut self, state: &MasterState) {
        if self.map_version < state.header.map_version {
            self.map_version = state.header.map_version;
            let groups = state.groups.iter();
            let meta = groups.filter(|(_, group)| matches!(group.region, Some((Space::Meta, _))));
            self.ledger
                .set_regions(meta.map(|(id, group)| (*id, group.epoch)).compact_collect());
        }
    }

    /// `None` until the session has renewed with this master, unless it is an occupant's: other hosts are not replicated.
    pub(crate) fn known_host<'a>(
        &'a self,
        state: &'a MasterState,
        session: SessionId,
    ) -> Option<&'a str> {
        let recorded = state.occupants.get(&session).map(|it| &it.host);
        self.hosts.get(&session).or(recorded).map(String::as_str)
    }

    pub(crate) fn host<'a>(&'a self, state: &'a MasterState, session: SessionId) -> &'a str {
        self.known_host(state, session).unwrap_or("an unknown host")
    }

    fn mounts(&self, state: &MasterState, volume: VolumeId) -> Vec<String> {
        // Below that level a command ends the retained sessions that are in its way.
        let counts =
            |id: &SessionId| state.level >= Level::OCCUPANTS || !self.retained.contains(id);
        let users = occupancy::users(state, volume).filter(counts);
        let hosts = users.map(|id| self.host(state, id));
        SortedSet::from_iter(hosts)
            .into_iter()
            .map(String::from)
            .collect()
    }

    fn describe(&self, state: &MasterState, id: VolumeId, record: &VolumeRecord) -> VolumeInfo {
        VolumeInfo {
            id,
            record: record.clone(),
            usage: self.ledger.total(id),
            mounts: self.mounts(state, id),
        }
    }

    pub(super) fn list(
        &self,
        state: &MasterState,
        volumes: &[(VolumeId, &VolumeRecord)],
    ) -> VolumeReply {
        let described = volumes.iter().map(|(id, it)| self.describe(state, *id, it));
        VolumeReply::Volumes(described.collect())
    }

    pub(super) fn writers(&self, state: &MasterState) -> VolumeReply {
        let live = state.sessions.iter().filter(|(_, it)| {
            !it.read_only && !it.ended && writers::is_exclusive(state, it.volume)
        });
        let live = live.filter(|(id, _)| !self.retained.contains(id));
        let hosts = live.map(|(id, it)| (it.volume, self.host(state, *id).to_owned()));
        VolumeReply::Writers(hosts.compact_collect())
    }

    pub(super) fn changed(&self, state: &MasterState, mut result: Changed) -> VolumeReply {
        if let Err(VolumeError::Mounted { name, hosts }) = &mut result
            && let Some(volume) = state.volumes.get(name)
        {
            *hosts = self.mounts(state, volume.id);
        }
        if let Err(VolumeError::SeveralWriters { name, hosts }) = &mut result
            && let Some(volume) = state.volumes.get(name)
        {
            let writers = occupancy::writers(state, volume.id);
            *hosts = writers.map(|id| self.host(state, id).to_owned()).collect();
        }
        VolumeReply::Changed(result.map(|(id, record)| self.describe(state, id, &record)))
    }
}
