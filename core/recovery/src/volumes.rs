//! Reconciles the master's volume catalog, which may be stale or lost, with the volumes that the regions hold.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use polyfs_master::state::{MasterState, Volume};
use polyfs_master::volume::staged::staged_for;
use polyfs_region::inode_usage;
use polyfs_region::offline::Scan;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::ChunkName;
use polyfs_schema::volume::{Phase, VolumeRecord};

/// The volumes of the inodes and chunks in a region.
pub(super) fn held_by(state: &dyn KvRead) -> Result<BTreeSet<VolumeId>, KvError> {
    let mut volumes = BTreeSet::new();
    let [mut inodes, mut chunks] = [Kind::Inode, Kind::Chunk].map(|it| Scan::of(it, Places::DATA));
    while let Some((_, record)) = inodes.next(state)? {
        volumes.insert(inode_usage(&record).0);
    }
    while let Some((key, _)) = chunks.next(state)? {
        volumes.extend(key::number(&key, 2).map(|version| {
            ChunkName {
                ino: Ino(0),
                version,
                number: 0,
            }
            .volume()
        }));
    }
    Ok(volumes)
}

/// Makes all `held` data reachable, and returns the volumes to repair with their labels.
pub(super) fn reconcile(
    state: &mut MasterState,
    held: &BTreeSet<VolumeId>,
    is_stale: bool,
) -> Vec<(String, Volume)> {
    for &id in held {
        let record = match state.catalog.get(id).cloned() {
            // A stale metadata region has missed the purge, and the data is gone.
            None if id.pool().is_some() && state.catalog.policy(id).is_none() => {
                let (record, phase) = (
                    VolumeRecord::plain(format!("recovered-{}", id.0)),
                    Phase::Purging,
                );
                state.catalog.insert(id, VolumeRecord { phase, ..record });
                continue;
            }
            None => VolumeRecord::plain(unused_name(state, format!("recovered-{}", id.0))),
            // It may be incomplete, so it must not get its name. A stale master cannot tell whether it was used.
            Some(old)
                if old.phase == Phase::Creating && state.catalog.clones().contains_key(&id) =>
            {
                if !is_stale {
                    state.catalog.insert(
                        id,
                        VolumeRecord {
                            phase: Phase::Purging,
                            ..old
                        },
                    );
                    continue;
                }
                let name = unused_name(state, format!("{:.200}.recovered-{}", old.name, id.0));
                VolumeRecord { name, ..old }
            }
            // It may have been published and written to. The next attempt would delete it under its staged name.
            Some(old) if is_stale && staged_for(&old).is_some() => {
                state.volumes.remove(&old.name);
                let name = unused_name(state, format!("{:.200}.recovered-{}", old.name, id.0));
                VolumeRecord { name, ..old }
            }
            Some(old) if old.phase == Phase::Creating => old,
            // The lost end of the log may have restored it, so it must not expire.
            Some(old) if is_stale && old.phase.purge_at().is_some() => {
                let name = unused_name(state, format!("{:.200}.recovered-{}", old.name, id.0));
                VolumeRecord { name, ..old }
            }
            Some(_) => continue,
        };
        state.header.last_volume = state.header.last_volume.max(id);
        state.volumes.insert(
            record.name.clone(),
            Volume {
                id,
                root: id.root(),
            },
        );
        state.catalog.insert(
            id,
            VolumeRecord {
                phase: Phase::Ready,
                ..record
            },
        );
    }
    state.trees()
}

fn unused_name(state: &MasterState, mut name: String) -> String {
    while state.catalog.named(&name).is_some() {
        name.push('_');
    }
    name
}
