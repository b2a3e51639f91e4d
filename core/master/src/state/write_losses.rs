//! The recent losses of buffered writes. They are replicated, so that an alert outlives the mount and the master.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::mount_health::{MountName, WriteLoss};
use polyfs_schema::time::Timestamp;

use super::MasterState;
use crate::entry::{Entry, Reply};

/// A loss is listed for this long.
const KEPT_FOR: Duration = Duration::from_secs(24 * 3600);
/// A mount's losses within this time share a record.
const RESOLUTION: Duration = Duration::from_secs(10);
/// A volume's records displace only each other, so a token cannot hide the losses of other volumes.
const MOUNTS_PER_VOLUME_MAX: usize = 4;
const VOLUMES_MAX: usize = 128;

/// The records of each volume, oldest first.
pub(super) type LossTable = SortedMap<VolumeId, Vec<WriteLoss>>;

/// The entry that records a loss, unless a recent record covers it.
#[must_use]
pub fn entry(
    state: &MasterState,
    now: Timestamp,
    volume: VolumeId,
    mount: &MountName,
) -> Option<Entry> {
    let mut known = state.write_losses.get(&volume).into_iter().flatten();
    if known.any(|it| it.mount == *mount && age(it, now) < RESOLUTION) {
        return None;
    }
    let loss = WriteLoss {
        mount: mount.clone(),
        at: now,
    };
    Some(Entry::WritesLost(volume, loss))
}

/// The mounts that have recently lost writes, each with the age of its latest loss.
#[must_use]
pub fn list(state: &MasterState, now: Timestamp) -> Vec<(MountName, Duration)> {
    let all = state.write_losses.values().flatten();
    let current = all.filter(|it| age(it, now) < KEPT_FOR);
    current.map(|it| (it.mount.clone(), age(it, now))).collect()
}

/// Stores a record, and drops the oldest ones.
pub(super) fn apply(table: &mut LossTable, volume: VolumeId, loss: WriteLoss) -> Reply {
    let now = loss.at;
    let latest = |losses: &[WriteLoss]| losses.last().map_or(KEPT_FOR, |it| age(it, now));
    let mut own = table.remove(&volume).unwrap_or_default();
    own.retain(|it| it.mount != loss.mount);
    own.push(loss);
    own.drain(..own.len().saturating_sub(MOUNTS_PER_VOLUME_MAX));

    table.retain(|_, losses| latest(losses) < KEPT_FOR);
    let oldest = table.iter().max_by_key(|(_, losses)| latest(losses));
    if let Some(oldest) = oldest
        .map(|it| *it.0)
        .filter(|_| table.len() >= VOLUMES_MAX)
    {
        table.remove(&oldest);
    }
    table.insert(volume, own);
    Reply::Done
}

/// A record from the future ages too, or a master with a wrong clock would make it permanent.
const fn age(loss: &WriteLoss, now: Timestamp) -> Duration {
    Duration::from_secs(now.seconds.abs_diff(loss.at.seconds))
}

#[cfg(test)]
mod tests {
    use std::string::{String, ToString as _};

    use super::*;
    use crate::state::tests::bootstrapped;

    const fn at(seconds: i64) -> Timestamp {
        Timestamp { seconds, nanos: 0 }
    }

    /// Returns whether an entry was needed.
    fn report(state: &mut MasterState, time: i64, volume: u32, host: &str) -> bool {
        let mount = MountName {
            host: host.into(),
            ..MountName::default()
        };
        let needed = entry(state, at(time), VolumeId(volume), &mount);
        needed.map(|entry| state.apply(entry)).is_some()
    }

    fn listed(state: &MasterState, time: i64) -> Vec<(String, u64)> {
        let all = list(state, at(time)).into_iter();
        all.map(|(mount, age)| (mount.host, age.as_secs()))
            .collect()
    }

    #[test]
    fn a_mounts_latest_loss_is_stored_for_a_day() {
        let mut state = bootstrapped();
        let needed = [0, 9, 10].map(|time| report(&mut state, time, 1, "a"));
        assert_eq!(needed, [true, false, true]);
        let state = MasterState::from_pieces(state.pieces()).unwrap();
        assert_eq!(listed(&state, 15), [("a".into(), 5)]);
        assert_eq!(listed(&state, 10 + 24 * 3600), []);
    }

    #[test]
    fn the_table_is_bounded_and_one_volume_displaces_no_other() {
        let mut state = bootstrapped();
        report(&mut state, 0, 1, "first");
        for host in 0..100 {
            report(&mut state, 1, 2, &host.to_string());
        }
        assert_eq!(listed(&state, 1).len(), 1 + MOUNTS_PER_VOLUME_MAX);
        assert_eq!(listed(&state, 1)[0].0, "first");

        for volume in 3..300 {
            report(&mut state, volume.into(), volume, "later");
        }
        let left = listed(&state, 300);
        assert_eq!(left.len(), VOLUMES_MAX);
        assert!(left.iter().all(|(_, age)| *age <= VOLUMES_MAX as u64));
    }
}
