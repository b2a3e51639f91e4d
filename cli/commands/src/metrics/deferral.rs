//! Finds the volumes that would gain from deferred metadata, for `polyfs top`.

use std::time::Duration;

use polyfs_access::volume;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::metrics::{MountReport, OPERATIONS};
use polyfs_schema::volume::Setting;
use tokio::time::timeout;

use super::Collected;
use crate::cluster::ClusterAccess;

/// The operations that a deferred volume completes without a commit.
const DEFERRABLE: [&str; 4] = ["create", "remove", "rename", "setattr"];
/// Those that then wait for the commit.
const BARRIERS: [&str; 3] = ["fsync", "lock", "lock_wait"];
const CHANGES_MIN: u64 = 1000;
const CHANGES_PER_BARRIER_MIN: u64 = 10;
/// `top` must keep refreshing without a quorum.
const MASTER_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a mount has spent a third of its time on metadata changes, and has seldom synced them.
fn would_gain(mount: &MountReport) -> bool {
    let sum = |names: &[&str]| {
        let latencies = mount.sample.latencies.iter();
        let selected = latencies.filter(|(index, _)| {
            OPERATIONS
                .get(usize::from(**index))
                .is_some_and(|name| names.contains(name))
        });
        selected.fold((0_u64, Duration::ZERO), |(count, time), (_, it)| {
            (
                count.saturating_add(it.count()),
                time.saturating_add(it.sum),
            )
        })
    };
    let ((changes, time), (barriers, _)) = (sum(&DEFERRABLE), sum(&BARRIERS));
    !mount.labels.read_only
        && changes >= CHANGES_MIN.max(barriers.saturating_mul(CHANGES_PER_BARRIER_MIN))
        && time >= Duration::from_nanos(mount.sample.total.latency_nanos / 3)
}

/// The names of the volumes that have such a mount, and do not defer. Empty if the master does not respond in time.
pub(crate) async fn suggestions(access: &ClusterAccess, all: &Collected) -> Vec<String> {
    let gaining = all.mounts.iter().filter(|mount| would_gain(mount));
    let mut names: Vec<_> = gaining.map(|mount| mount.labels.volume.clone()).collect();
    names.dedup();
    if names.is_empty() {
        return names;
    }
    let catalog = async { tokio::try_join!(volume::list(access), volume::settings(access)) };
    let Ok(Ok((volumes, settings))) = timeout(MASTER_TIMEOUT, catalog).await else {
        return Vec::new();
    };
    let is_undeferred = |id: &VolumeId| {
        settings
            .get(id)
            .is_some_and(|it| !it.has(Setting::DeferredMetadata))
    };
    names.retain(|name| {
        volumes
            .iter()
            .any(|it| it.is_live() && it.record.name == *name && is_undeferred(&it.id))
    });
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A mount whose operations each took a millisecond.
    fn mount(counts: &[(&str, u64)]) -> MountReport {
        let mut report = MountReport::default();
        for (name, count) in counts {
            let index = OPERATIONS.iter().position(|it| it == name).unwrap();
            let latencies = report
                .sample
                .latencies
                .entry(index.try_into().unwrap())
                .or_default();
            (0..*count).for_each(|_| latencies.observe(Duration::from_millis(1)));
            report.sample.total.latency_nanos += count * 1_000_000;
        }
        report
    }

    #[test]
    fn only_many_unsynced_metadata_changes_gain() {
        assert!(would_gain(&mount(&[
            ("create", 500),
            ("setattr", 1500),
            ("write", 2000)
        ])));
        assert!(!would_gain(&mount(&[("create", 900)])));
        assert!(!would_gain(&mount(&[
            ("create", 1000),
            ("remove", 1000),
            ("fsync", 4000)
        ])));
        assert!(!would_gain(&mount(&[("rename", 1000), ("lock", 200)])));
        assert!(!would_gain(&mount(&[("create", 1000), ("read", 9000)])));
    }
}
