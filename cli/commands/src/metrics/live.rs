//! The current load and the contended locks, for `polyfs top` and the console. Field names are JSON keys.

use std::collections::BTreeMap;
use std::time::Duration;

use polyfs_access::metrics::HISTORY_STEP;
use polyfs_schema::ids::NodeId;
use polyfs_schema::metrics::{Load, LockUse, MountLabels, MountReport};
use polyfs_schema::vfs::LockKind;
use serde::Serialize;

use super::Collected;

const LOCKED_FILES_MAX: usize = 100;

type Locker<'a> = (&'a MountReport, &'a LockUse);

#[derive(Serialize)]
pub(crate) struct LoadReport<'a> {
    total: Rates,
    pub(crate) volumes: Vec<VolumeLoad<'a>>,
    pub(crate) mounts: Vec<MountLoad<'a>>,
    pub(crate) locks: Vec<ContendedLock<'a>>,
    pub(crate) missing_nodes: &'a [NodeId],
}

#[derive(Serialize)]
pub(super) struct LoadHistory<'a> {
    #[serde(flatten)]
    current: LoadReport<'a>,
    step_seconds: u64,
    /// Oldest first.
    history: Vec<Rates>,
}

#[derive(Serialize)]
pub(crate) struct VolumeLoad<'a> {
    pub(crate) name: &'a str,
    pub(crate) mounts: usize,
    #[serde(flatten)]
    pub(crate) rates: Rates,
}

#[derive(Serialize)]
pub(crate) struct MountLoad<'a> {
    #[serde(flatten)]
    pub(crate) labels: &'a MountLabels,
    pub(crate) oldest_operation_seconds: u64,
    #[serde(flatten)]
    pub(crate) rates: Rates,
}

/// The latencies are `None` if there were no operations.
#[derive(Serialize)]
pub(crate) struct Rates {
    pub(crate) ops_per_second: f64,
    pub(crate) read_bytes_per_second: f64,
    pub(crate) write_bytes_per_second: f64,
    pub(crate) latency_mean_seconds: Option<f64>,
    pub(crate) latency_max_seconds: Option<f64>,
}

#[derive(Serialize)]
pub(crate) struct ContendedLock<'a> {
    pub(crate) volume: &'a str,
    pub(crate) path: &'a str,
    pub(crate) holders: Vec<Process<'a>>,
    pub(crate) waiters: Vec<Process<'a>>,
}

#[derive(Serialize)]
pub(crate) struct Process<'a> {
    pub(crate) host: &'a str,
    pub(crate) mountpoint: &'a str,
    pub(crate) pid: u32,
    pub(crate) command: &'a str,
}

pub(crate) fn current(all: &Collected) -> LoadReport<'_> {
    let volumes = all
        .mounts
        .chunk_by(|a, b| a.labels.volume == b.labels.volume);
    let volumes = volumes.map(|mounts| VolumeLoad {
        name: &mounts[0].labels.volume,
        mounts: mounts.len(),
        rates: Rates::of_mounts(mounts),
    });
    let mounts = all.mounts.iter().map(|mount| MountLoad {
        labels: &mount.labels,
        oldest_operation_seconds: mount.sample.oldest_operation_seconds,
        rates: Rates::of_mounts(std::slice::from_ref(mount)),
    });
    LoadReport {
        total: Rates::of_mounts(&all.mounts),
        volumes: volumes.collect(),
        mounts: mounts.collect(),
        locks: locks(&all.mounts),
        missing_nodes: &all.missing,
    }
}

pub(super) fn with_history(all: &Collected) -> LoadHistory<'_> {
    let steps = all.history.iter().rev();
    LoadHistory {
        current: current(all),
        step_seconds: HISTORY_STEP.as_secs(),
        history: steps.map(|it| Rates::new(&[(*it, HISTORY_STEP)])).collect(),
    }
}

impl Rates {
    fn of_mounts(mounts: &[MountReport]) -> Self {
        let loads = mounts.iter().map(|it| (it.sample.recent, it.window));
        Self::new(&Vec::from_iter(loads))
    }

    /// Combines concurrent loads, each measured over its own window.
    fn new(loads: &[(Load, Duration)]) -> Self {
        let rate = |count: fn(&Load) -> u64| {
            let rates = loads
                .iter()
                .map(|(load, window)| count(load) as f64 / window.as_secs_f64().max(1e-3));
            (rates.fold(0.0, |sum, rate| sum + rate) * 10.0).round() / 10.0
        };
        let mut sum = Load::default();
        for (load, _) in loads {
            sum.add(load);
        }
        let mean = sum.latency_nanos.checked_div(sum.operations);
        Self {
            ops_per_second: rate(|load| load.operations),
            read_bytes_per_second: rate(|load| load.read_bytes),
            write_bytes_per_second: rate(|load| load.written_bytes),
            latency_mean_seconds: mean.map(|nanos| nanos as f64 / 1e9),
            latency_max_seconds: mean.map(|_| sum.latency_max_nanos as f64 / 1e9),
        }
    }
}

/// Locks meet within a volume, but those of a snapshot only within one mount.
fn scope(mount: &MountReport) -> (&str, Option<u64>) {
    (
        &mount.labels.volume,
        mount.labels.snapshot.as_ref().map(|_| mount.id),
    )
}

fn conflict((one, held): Locker<'_>, (other, wanted): Locker<'_>) -> bool {
    (one.id, held.owner) != (other.id, wanted.owner)
        && held.range.start <= wanted.range.end
        && wanted.range.start <= held.range.end
        && [held.range.kind, wanted.range.kind].contains(&LockKind::Exclusive)
}

fn locks(mounts: &[MountReport]) -> Vec<ContendedLock<'_>> {
    let mut files = BTreeMap::new();
    for mount in mounts {
        for (lock, path) in &mount.sample.wanted {
            let (_, waiters, _) =
                files
                    .entry((scope(mount), lock.ino))
                    .or_insert((path, Vec::new(), Vec::new()));
            waiters.push((mount, lock));
        }
    }
    for mount in mounts {
        for lock in &mount.sample.held {
            if let Some((_, waiters, holders)) = files.get_mut(&(scope(mount), lock.ino))
                && waiters
                    .iter()
                    .any(|waiter| conflict((mount, lock), *waiter))
            {
                holders.push((mount, lock));
            }
        }
    }
    let files = files.into_iter().take(LOCKED_FILES_MAX);
    files
        .map(
            |(((volume, _), _), (path, waiters, holders))| ContendedLock {
                volume,
                path,
                holders: processes(holders),
                waiters: processes(waiters),
            },
        )
        .collect()
}

fn processes(mut lockers: Vec<Locker<'_>>) -> Vec<Process<'_>> {
    lockers.dedup_by_key(|(mount, lock)| (mount.id, lock.range.pid));
    let processes = lockers.into_iter().map(|(mount, lock)| Process {
        host: &mount.labels.host,
        mountpoint: &mount.labels.mountpoint,
        pid: lock.range.pid,
        command: &lock.command,
    });
    processes.collect()
}

#[cfg(test)]
mod tests {
    use polyfs_schema::metrics::MountReports;
    use polyfs_schema::place::Ino;
    use polyfs_schema::vfs::{LockOwner, LockRange};
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_mount_that_changed_nodes_counts_once() {
        let mut all = Collected::default();
        for (id, sequence, operations) in [(1, 1, 1000), (1, 3, 10), (2, 1, 30), (1, 2, 1000)] {
            let mut report = MountReport {
                id,
                sequence,
                window: Duration::from_secs(id),
                ..MountReport::default()
            };
            report.sample.recent.operations = operations;
            all.add(MountReports {
                mounts: vec![report],
                history: vec![],
            });
        }
        let json = json!(with_history(&all));
        assert_eq!(json["volumes"][0]["mounts"], 2);
        assert_eq!(json["total"]["ops_per_second"], 25.0);
        assert_eq!(
            json["history"][0].get("latency_mean_seconds"),
            Some(&Value::Null)
        );
    }

    #[test]
    fn only_conflicting_holders_are_named() {
        let holder = |pid: u32, start, kind| {
            let mut report = MountReport {
                id: pid.into(),
                ..MountReport::default()
            };
            report.sample.held.push(LockUse {
                ino: Ino(7),
                owner: LockOwner(1),
                range: LockRange {
                    start,
                    end: start + 9,
                    kind,
                    pid,
                },
                command: String::new(),
            });
            report
        };
        let mut mounts = [1, 2, 3, 4]
            .map(|pid| holder(pid, 0, LockKind::Exclusive))
            .to_vec();
        mounts.extend([
            holder(5, 10, LockKind::Exclusive),
            holder(6, 0, LockKind::Shared),
        ]);
        mounts[2].labels.snapshot = Some("daily".into());
        mounts[3].labels.volume = "other".into();
        assert_eq!(json!(locks(&mounts)), json!([]));
        let wanted = holder(1, 0, LockKind::Shared).sample.held.remove(0);
        mounts[0].sample.wanted.push((wanted, "db".into()));
        assert_eq!(
            json!(locks(&mounts))[0]["holders"],
            json!([{"host": "", "mountpoint": "", "pid": 2, "command": ""}])
        );
    }
}
