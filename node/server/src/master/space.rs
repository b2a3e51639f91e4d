//! The master's side of space attribution and snapshot limits. `None` means that this node is not the master.

use polyfs_master::space::{self, SpaceLedger};
use polyfs_master::state::MasterState;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::snapshot::SnapshotEntry;
use polyfs_schema::volume::VolumeReply;
use polyfs_schema::volume::space::SpaceReport;

use super::snapshots::propose;
use crate::master::leader::MasterLeader;

fn read<R: Runtime, T>(
    master: &MasterLeader<R>,
    read: impl FnOnce(&SpaceLedger, &MasterState) -> T,
) -> Option<T> {
    let state = master.state()?;
    master.with_term(|term_state, _| {
        term_state.volumes.space.follow(&state);
        read(&term_state.volumes.space, &state)
    })
}

pub(super) fn receive<R: Runtime>(
    master: &MasterLeader<R>,
    report: SpaceReport,
) -> Option<VolumeReply> {
    let random = master.context.runtime().random();
    let state = master.state()?;
    master.with_term(|it, _| {
        it.volumes.space.prune(&state);
        VolumeReply::SpaceLedger(it.volumes.space.report(report, random))
    })
}

pub(super) fn status<R: Runtime>(master: &MasterLeader<R>) -> Option<VolumeReply> {
    let (stats, now) = (master.cluster_stats(), master.context.runtime().now().wall);
    let used = stats.map_or(0, |it| it.bytes_total.saturating_sub(it.bytes_free));
    read(master, |ledger, state| {
        VolumeReply::Space(space::status(ledger, state, used, now))
    })
}

pub(super) fn of_snapshots<R: Runtime>(
    master: &MasterLeader<R>,
    volume: VolumeId,
) -> Option<VolumeReply> {
    read(master, |ledger, state| {
        VolumeReply::SnapshotSpace(space::snapshot_space(ledger, state, volume))
    })
}

pub(super) fn spare<R: Runtime>(master: &MasterLeader<R>, volume: VolumeId) -> Option<VolumeReply> {
    let state = master.state()?;
    master.with_term(|it, now| {
        VolumeReply::SpareSpace(it.controller.spare_space(now.mono, &state, volume))
    })
}

/// Removes the scheduled snapshots that exceed their volumes' limits.
pub(super) async fn enforce_limits<R: Runtime>(master: &MasterLeader<R>) -> Option<()> {
    if master.state()?.catalog.has_snapshot_limits() {
        for trim in read(master, space::trims)? {
            tracing::info!(
                volume = trim.volume.0,
                count = trim.eras.len(),
                "removing scheduled snapshots at their limit"
            );
            propose(master, SnapshotEntry::Trim(trim)).await?.ok()?;
        }
    }
    Some(())
}
