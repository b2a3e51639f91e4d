//! The latest report of each mount that reports to this node, and the history of their load.
//!
//! The limits keep all reports within one frame.

use std::sync::{Arc, Weak};
use std::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_net::conn::Conn;
use polyfs_schema::metrics::{Load, MountReport, MountReports, OPERATIONS};
use polyfs_schema::time::Instant;

/// Reads a monotonic clock.
pub type Clock = fn() -> Instant;

/// The resolution of the history.
pub const HISTORY_STEP: Duration = Duration::from_secs(2);
/// The length of the history.
pub const HISTORY_STEPS: usize = 150;
/// The longest name of a process.
pub const COMMAND_BYTES_MAX: usize = 16;
/// The most held locks in a report.
pub const HELD_LOCKS_MAX: usize = 64;
/// The most contended locks in a report.
pub const WANTED_LOCKS_MAX: usize = 16;
const LABEL_BYTES_MAX: usize = 255;
const MOUNTS_MAX: usize = 128;
/// Sums of counts below this cannot overflow.
const COUNT_MAX: u64 = 1 << 48;
/// A busy mount reports every second, so an older report does not show the current load.
const CURRENT: Duration = Duration::from_secs(3);
/// An idle mount reports every 5 s.
const EXPIRY: Duration = Duration::from_secs(15);

/// A name or path as reports carry it. A long one loses its beginning.
#[must_use]
pub fn label(name: &[u8]) -> String {
    let text = String::from_utf8_lossy(name);
    text[text.ceil_char_boundary(text.len().saturating_sub(LABEL_BYTES_MAX))..].to_owned()
}

struct Entry {
    received: Instant,
    /// `None` for a mount in this process.
    conn: Option<Weak<Conn>>,
    report: MountReport,
}

/// The reports at one node.
#[derive(Default)]
pub struct Reports {
    mounts: SortedMap<u64, Entry>,
    history: SortedMap<u128, Load>,
}

impl Reports {
    /// Keeps a report until it expires or its connection closes. Returns false if it exceeds a limit.
    pub fn insert(
        &mut self,
        now: Instant,
        from: Option<&Arc<Conn>>,
        mut report: MountReport,
    ) -> bool {
        let previous = self
            .mounts
            .get(&report.id)
            .map(|entry| entry.report.sequence);
        if previous.is_none() {
            self.expire(now);
        }
        // A newer mount may know more operations.
        report
            .sample
            .latencies
            .retain(|index, _| usize::from(*index) < OPERATIONS.len());
        if !is_within_limits(&report) || previous.is_none() && self.mounts.len() >= MOUNTS_MAX {
            return false;
        }
        if previous < Some(report.sequence) {
            self.record(now, report.window, report.sample.recent);
            self.mounts.insert(
                report.id,
                Entry {
                    received: now,
                    conn: from.map(Arc::downgrade),
                    report,
                },
            );
        }
        true
    }

    /// All reports that have not expired.
    pub fn collect(&mut self, now: Instant) -> MountReports {
        self.expire(now);
        let current = |entry: &Entry| {
            let mut report = entry.report.clone();
            if now.since(entry.received) > CURRENT {
                report.sample.recent = Load::default();
            }
            report
        };
        // Reports still add to the last two steps.
        let steps = (0..step_at(now).0.saturating_sub(1))
            .rev()
            .take(HISTORY_STEPS);
        MountReports {
            mounts: self.mounts.values().map(current).collect(),
            history: steps
                .map(|step| self.history.get(&step).copied().unwrap_or_default())
                .collect(),
        }
    }

    fn expire(&mut self, now: Instant) {
        let is_open = |conn: &Weak<Conn>| conn.upgrade().is_some_and(|conn| conn.is_open());
        self.mounts.retain(|_, entry| {
            now.since(entry.received) < EXPIRY && entry.conn.as_ref().is_none_or(is_open)
        });
    }

    /// Divides the load between two steps in proportion, so that jitter in the arrival times does not show in charts.
    fn record(&mut self, now: Instant, window: Duration, mut load: Load) {
        let ((step, elapsed), window) = (step_at(now), window.as_millis().max(1));
        let operations = u128::from(load.operations);
        let moved = operations * elapsed.min(window) / window;
        if moved > 0 {
            let take = |count: &mut u64| {
                let part = u64::try_from(u128::from(*count) * moved / operations)
                    .expect("a part of the count");
                *count -= part;
                part
            };
            self.history.entry(step).or_default().add(&Load {
                operations: take(&mut load.operations),
                read_bytes: take(&mut load.read_bytes),
                written_bytes: take(&mut load.written_bytes),
                latency_nanos: take(&mut load.latency_nanos),
                latency_max_nanos: load.latency_max_nanos,
            });
        }
        if moved < operations {
            self.history
                .entry(step.saturating_sub(1))
                .or_default()
                .add(&load);
        }
        while self.history.len() > HISTORY_STEPS + 2 {
            self.history.pop_first();
        }
    }
}

/// The number of the step, and the milliseconds since it began.
fn step_at(now: Instant) -> (u128, u128) {
    let (time, step) = (
        now.since(Instant::default()).as_millis(),
        HISTORY_STEP.as_millis(),
    );
    (time / step, time % step)
}

fn is_within_limits(MountReport { labels, sample, .. }: &MountReport) -> bool {
    let names = [&labels.volume, &labels.host, &labels.mountpoint]
        .into_iter()
        .chain(&labels.snapshot);
    let mut locks = sample
        .held
        .iter()
        .chain(sample.wanted.iter().map(|(lock, _)| lock));
    sample.held.len() <= HELD_LOCKS_MAX
        && sample.wanted.len() <= WANTED_LOCKS_MAX
        && names
            .chain(sample.wanted.iter().map(|(_, path)| path))
            .all(|name| name.len() <= LABEL_BYTES_MAX)
        && locks.all(|lock| lock.command.len() <= COMMAND_BYTES_MAX)
        && sample
            .latencies
            .values()
            .all(|latencies| latencies.count() < COUNT_MAX)
}

#[cfg(test)]
mod tests {
    use polyfs_schema::codec;
    use polyfs_schema::metrics::{Histogram, LockUse, MountLabels};
    use polyfs_schema::place::Ino;
    use polyfs_schema::security::PublicKey;
    use polyfs_schema::security::policy::{Permission, permission};
    use polyfs_schema::vfs::{LockKind, LockOwner, LockRange};

    use super::*;
    use polyfs_net::wire::Call;

    fn at(millis: u64) -> Instant {
        Instant::default() + Duration::from_millis(millis)
    }

    #[test]
    fn a_token_reports_only_in_its_session_and_reads_no_reports() {
        let (key, report) = (PublicKey([1; 32]), Box::<MountReport>::default());
        let expected = Permission::InSession(report.session);
        assert_eq!(permission(key, &Call::ReportMount(report)), expected);
        assert_eq!(permission(key, &Call::MountReports), Permission::Denied);
    }

    #[test]
    fn a_steady_load_gives_a_level_history_despite_jitter_and_duplicates() {
        let (mut reports, mut previous) = (Reports::default(), 0);
        for sequence in [1000, 2010, 3000, 3990, 5000, 6020] {
            let mut report = MountReport {
                sequence,
                window: Duration::from_millis(sequence - previous),
                ..MountReport::default()
            };
            report.sample.recent.operations = sequence - previous;
            previous = sequence;
            assert!(reports.insert(at(sequence), None, report.clone()));
            assert!(reports.insert(at(sequence), None, report));
        }
        let collected = reports.collect(at(8000));
        let counts: Vec<_> = collected
            .history
            .iter()
            .map(|load| load.operations)
            .collect();
        assert_eq!(counts, [2000; 3]);
        assert_eq!(collected.mounts[0].sample.recent.operations, 1020);
        assert_eq!(
            reports.collect(at(10_000)).mounts[0].sample.recent,
            Load::default()
        );
        assert!(reports.collect(at(30_000)).mounts.is_empty());
    }

    #[test]
    fn the_largest_reports_fit_a_frame_and_larger_ones_are_refused() {
        let name = label("€".repeat(200).as_bytes());
        let lock = LockUse {
            ino: Ino(u64::MAX),
            owner: LockOwner(u64::MAX),
            range: LockRange {
                start: u64::MAX,
                end: u64::MAX,
                kind: LockKind::Shared,
                pid: u32::MAX,
            },
            command: "c".repeat(COMMAND_BYTES_MAX),
        };
        let labels = MountLabels {
            volume: name.clone(),
            host: name.clone(),
            mountpoint: name.clone(),
            snapshot: Some(name.clone()),
            read_only: true,
        };
        let mut report = MountReport {
            labels,
            ..MountReport::default()
        };
        let latencies = Histogram {
            counts: [COUNT_MAX / 16; 15],
            sum: Duration::MAX,
        };
        report.sample.latencies = (0..=u8::MAX).map(|index| (index, latencies)).collect();
        report.sample.held = vec![lock.clone(); HELD_LOCKS_MAX];
        report.sample.wanted = vec![(lock, name); WANTED_LOCKS_MAX];
        let mut reports = Reports::default();
        for count in 1..=MOUNTS_MAX + 1 {
            report.id += 1;
            assert_eq!(
                reports.insert(at(400_000), None, report.clone()),
                count <= MOUNTS_MAX
            );
        }
        let all = reports.collect(at(400_000));
        assert_eq!(
            codec::decode::<MountReports>("reports", &codec::encode(&all)).unwrap(),
            all
        );
        report.labels.host.push('x');
        assert!(!Reports::default().insert(at(0), None, report));
    }
}
