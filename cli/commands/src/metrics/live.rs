//! The current load and the contended locks as JSON, for `polyfs top` and the console.

use std::collections::BTreeMap;
use std::time::Duration;

use polyfs_access::metrics::HISTORY_STEP;
use polyfs_schema::metrics::{Load, LockUse, MountReport};
use polyfs_schema::vfs::LockKind;
use serde_json::{Value, json};

use super::Collected;

const LOCKED_FILES_MAX: usize = 100;

type Locker<'a> = (&'a MountReport, &'a LockUse);

pub(crate) fn current(all: &Collected) -> Value {
    let load = |fields, mounts: &[MountReport]| {
        let loads: Vec<_> = mounts
            .iter()
            .map(|it| (it.sample.recent, it.window))
            .collect();
        with_rates(fields, &loads)
    };
    let volumes = all
        .mounts
        .chunk_by(|a, b| a.labels.volume == b.labels.volume);
    let volumes = volumes.map(|mounts| {
        load(
            json!({"name": mounts[0].labels.volume, "mounts": mounts.len()}),
            mounts,
        )
    });
    let mounts = all.mounts.iter().map(|mount| {
        let mut fields = json!(mount.labels);
        fields["oldest_operation_seconds"] = mount.sample.oldest_operation_seconds.into();
        load(fields, std::slice::from_ref(mount))
    });
    json!({
        "total": load(json!({}), &all.mounts),
        "volumes": volumes.collect::<Value>(),
        "mounts": mounts.collect::<Value>(),
        "locks": locks(&all.mounts),
        "missing_nodes": all.missing,
    })
}

pub(super) fn with_history(all: &Collected) -> Value {
    let mut json = current(all);
    json["step_seconds"] = HISTORY_STEP.as_secs().into();
    json["history"] = all
        .history
        .iter()
        .rev()
        .map(|load| with_rates(json!({}), &[(*load, HISTORY_STEP)]))
        .collect();
    json
}

/// Adds the combined rates of concurrent loads, each measured over its own window.
fn with_rates(mut fields: Value, loads: &[(Load, Duration)]) -> Value {
    let rate = |count: fn(&Load) -> u64| {
        let rates = loads
            .iter()
            .map(|(load, window)| count(load) as f64 / window.as_secs_f64().max(1e-3));
        Value::from((rates.fold(0.0, |sum, rate| sum + rate) * 10.0).round() / 10.0)
    };
    fields["ops_per_second"] = rate(|load| load.operations);
    fields["read_bytes_per_second"] = rate(|load| load.read_bytes);
    fields["write_bytes_per_second"] = rate(|load| load.written_bytes);
    let mut sum = Load::default();
    for (load, _) in loads {
        sum.add(load);
    }
    let mean = sum.latency_nanos.checked_div(sum.operations);
    fields["latency_mean_seconds"] = mean.map(|nanos| nanos as f64 / 1e9).into();
    fields["latency_max_seconds"] = mean.map(|_| sum.latency_max_nanos as f64 / 1e9).into();
    fields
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

fn locks(mounts: &[MountReport]) -> Value {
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
        .map(|(((volume, _), _), (path, waiters, holders))| {
            json!({
                "volume": volume,
                "path": path,
                "holders": processes(holders),
                "waiters": processes(waiters),
            })
        })
        .collect()
}

fn processes(mut lockers: Vec<Locker<'_>>) -> Value {
    lockers.dedup_by_key(|(mount, lock)| (mount.id, lock.range.pid));
    let process = |(mount, lock): Locker<'_>| {
        json!({
            "host": mount.labels.host,
            "mountpoint": mount.labels.mountpoint,
            "pid": lock.range.pid,
            "command": lock.command,
        })
    };
    lockers.into_iter().map(process).collect()
}

#[cfg(test)]
mod tests {
    use polyfs_schema::metrics::MountReports;
    use polyfs_schema::place::Ino;
    use polyfs_schema::vfs::{LockOwner, LockRange};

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
        let json = with_history(&all);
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
        assert_eq!(locks(&mounts), json!([]));
        let wanted = holder(1, 0, LockKind::Shared).sample.held.remove(0);
        mounts[0].sample.wanted.push((wanted, "db".into()));
        assert_eq!(
            locks(&mounts)[0]["holders"],
            json!([{"host": "", "mountpoint": "", "pid": 2, "command": ""}])
        );
    }
}
