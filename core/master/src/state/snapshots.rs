//! Ties the catalog of snapshots to the master's volumes and sessions.

use polyfs_schema::messages::{Action, Cause, Name};
use polyfs_schema::snapshot::{COPY_PREFIX, Holder, SnapshotEntry, SnapshotError, Trim};
use polyfs_schema::volume::Phase;

use super::MasterState;
use crate::entry::Reply;
use crate::events::Topic;
use crate::legacy::Rule;

pub(super) fn apply(state: &mut MasterState, entry: SnapshotEntry) -> Reply {
    if let SnapshotEntry::Trim(trim) = &entry {
        apply_trim(state, trim);
        return Reply::Snapshot(Ok(()));
    }
    let mut removed = None;
    if let SnapshotEntry::Begin { id, .. } = entry {
        let is_ready = state
            .catalog
            .get(id.volume)
            .is_some_and(|it| it.phase == Phase::Ready);
        if !is_ready || state.header.dissolved.is_some() {
            return Reply::Snapshot(Err(SnapshotError::NoVolume));
        }
        state.header.wrote = true;
    } else if let SnapshotEntry::Remove(id) = entry {
        // Retention, or a live copy, would crowd all other events out.
        let named = state
            .snapshots
            .get(id)
            .filter(|it| !it.is_temporary && it.interval().is_none())
            .filter(|it| {
                !Rule::CopyHistory.holds_at(state.level) || !it.name.starts_with(COPY_PREFIX)
            });
        removed =
            named
                .zip(state.catalog.get(id.volume))
                .map(|(it, volume)| Action::SnapshotRemoved {
                    snapshot: Name(it.name.clone()),
                    volume: Name(volume.name.clone()),
                });
    }
    let result = state
        .snapshots
        .apply(entry, state.applying_at.unwrap_or_default());
    if let (Some(action), Ok(())) = (removed, &result) {
        state.record_admin_event(&action);
    }
    Reply::Snapshot(result)
}

fn apply_trim(state: &mut MasterState, trim: &Trim) -> Option<()> {
    let volume = Name(state.catalog.get(trim.volume)?.name.clone());
    let limit = state.catalog.snapshot_limits.get_mut(&trim.volume)?;
    if limit.bytes == trim.limit && state.snapshots.trim(trim) {
        let now = state.applying_at.unwrap_or_default();
        // A volume that stays at its limit would crowd all other events out.
        let is_first = !limit.has_trimmed(now);
        limit.trimmed = Some(now);
        if is_first {
            let action = Action::SnapshotsTrimmed { volume };
            state.record_event(Topic::Operator, &action, &Cause::SnapshotLimit);
        }
    }
    Some(())
}

/// Follows ended sessions and purged volumes, after any entry.
pub(super) fn settle(state: &mut MasterState) {
    state
        .snapshots
        .follow_clones(|id| state.catalog.get(id).is_some());
    state.snapshots.release(|holder| match holder {
        Holder::Session(id) => state.sessions.get(&id).is_some_and(|it| !it.ended),
        Holder::Volume(id) => state.catalog.get(id).is_some(),
    });
    state.snapshots.follow_purges(|id| {
        state
            .catalog
            .get(id)
            .is_none_or(|it| it.phase == Phase::Purging)
    });
}
