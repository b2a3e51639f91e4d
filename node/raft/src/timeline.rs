//! Orders two kinds of events on one node, for stale mounts (P20): a file changed, and a replica was up to date.
//!
//! Times are the node's *running time*: its monotonic clock, continued across restarts. No wall clock affects them.

use std::collections::BTreeSet;
use std::time::Duration;

use polyfs_collections::{CompactSort as _, SortedMap};
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::place::Ino;
use polyfs_schema::stale::TimelineRecord;
use polyfs_schema::stored::Stored as _;
use polyfs_schema::time::{Instant, Timestamp};

pub(crate) const RECORD: &str = "timeline";
/// Above this many files, the older half becomes a burst.
const FILES_MAX: usize = 4096;
/// Above this many bursts, the oldest two are merged.
const BURSTS_MAX: usize = 64;
/// A file is at rest after this long without a change. Its proof has arrived by then, and must be durable after 10 s.
const AT_REST_AFTER: Duration = Duration::from_secs(5);

/// When a node applied the recent changes of files, and when its replicas had every committed entry.
#[derive(Debug)]
pub struct Timeline {
    record: TimelineRecord,
    /// The start of this process, and the running time then.
    start: (Instant, Duration),
    /// The time of the latest change or snapshot.
    last_event: Duration,
    /// Once the record exists, each checkpoint must keep it in step with the inodes.
    is_stored: bool,
    is_dirty: bool,
    /// The last change of each file that has not been at rest during a save. `None` stands for unlisted files.
    unsettled: SortedMap<Option<Ino>, Duration>,
    /// The latest change that has left `unsettled`. A replica that was behind may prove it only later.
    settled: Duration,
}

impl Timeline {
    pub(crate) fn load(stored: Option<&[u8]>, now: Instant) -> Self {
        let record: TimelineRecord = stored
            .and_then(|bytes| TimelineRecord::from_stored(bytes).ok())
            .unwrap_or_default();
        let changes = record.files.values().chain(&record.bursts);
        Self {
            start: (now, record.saved),
            last_event: changes.map(|it| it.0).fold(record.floor, Duration::max),
            record,
            is_stored: stored.is_some(),
            is_dirty: false,
            unsettled: SortedMap::new(),
            settled: Duration::ZERO,
        }
    }

    /// The running time.
    #[must_use]
    pub fn time(&self, now: Instant) -> Duration {
        self.start.1.saturating_add(now.since(self.start.0))
    }

    /// Records changes of files with their ctimes, before readers can see them.
    pub(crate) fn note_files(&mut self, files: &[(Ino, Timestamp)], now: Instant) {
        if files.is_empty() {
            return;
        }
        let time = self.time(now);
        for (ino, ctime) in files {
            // A reader may still see the earlier inode.
            let known = self.record.files.entry(*ino).or_insert((time, *ctime));
            *known = (time, known.1.min(*ctime));
            let listed = (self.unsettled.len() < FILES_MAX).then_some(*ino);
            self.unsettled.insert(listed, time);
        }
        (self.last_event, self.is_dirty) = (time, true);
        if self.record.files.len() > FILES_MAX {
            self.summarise();
        }
    }

    /// Replaces the older changes with a burst, which spares the files at rest.
    fn summarise(&mut self) {
        let TimelineRecord { files, bursts, .. } = &mut self.record;
        let mut times: Vec<_> = files.values().map(|it| it.0).collect();
        times.compact_sort();
        let until = times[times.len() - FILES_MAX / 2];
        let ctimes = files.values().filter(|it| it.0 <= until).map(|it| it.1);
        bursts.extend(ctimes.min().map(|ctime| (until, ctime)));
        files.retain(|_, it| it.0 > until);
        if bursts.len() > BURSTS_MAX {
            let (_, ctime) = bursts.remove(0);
            bursts[0].1 = bursts[0].1.min(ctime);
        }
    }

    /// Records the installation of a snapshot. It may change any file, unless it is of data or its files were noted.
    pub(crate) fn note_snapshot(&mut self, spares_files: bool, now: Instant) {
        self.last_event = self.time(now);
        self.unsettled.insert(None, self.last_event);
        if !spares_files {
            self.forget(Duration::MAX);
            (self.record.floor, self.is_dirty) = (self.last_event, true);
        }
    }

    /// Gives a child its parent's horizon, which precedes the split.
    pub(crate) fn note_split(&mut self, parent: (GroupId, ReplicaId), child: (GroupId, ReplicaId)) {
        if let Some(horizon) = self.horizon(parent) {
            self.raise_horizon(child, horizon);
        }
    }

    fn forget(&mut self, before: Duration) {
        let TimelineRecord {
            floor,
            files,
            bursts,
            ..
        } = &mut self.record;
        let times = files.values().chain(bursts.iter()).map(|it| it.0);
        *floor = times.filter(|it| *it < before).fold(*floor, Duration::max);
        files.retain(|_, it| it.0 >= before);
        bursts.retain(|it| it.0 >= before);
    }

    /// An upper bound on when this node applied the last change of a file with chunks.
    #[must_use]
    pub fn changed(&self, ino: Ino, ctime: Timestamp) -> Duration {
        let burst = self.record.bursts.iter().rfind(|it| it.1 <= ctime);
        let change = self.record.files.get(&ino).or(burst);
        change.map_or(self.record.floor, |it| it.0)
    }

    /// The bound for the files without a recent change.
    #[must_use]
    pub const fn floor(&self) -> Duration {
        self.record.floor
    }

    /// A horizon after this time covers every file.
    #[must_use]
    pub const fn last_event(&self) -> Duration {
        self.last_event
    }

    /// The proven horizon of a data replica.
    #[must_use]
    pub fn horizon(&self, replica: (GroupId, ReplicaId)) -> Option<Duration> {
        self.record.horizons.get(&replica).copied()
    }

    /// Records that a replica has applied all that was committed before `horizon`.
    pub fn raise_horizon(&mut self, replica: (GroupId, ReplicaId), horizon: Duration) {
        if self.horizon(replica) < Some(horizon) {
            let unproven = match self.record.horizons.insert(replica, horizon) {
                Some(old) => Some(self.settled).filter(|settled| old < *settled),
                None => Some(horizon),
            };
            if let Some(changed) = unproven {
                self.unsettled.entry(None).or_insert(changed);
            }
            self.is_dirty = true;
        }
    }

    /// Forgets the replicas that are gone, and the changes that all others have passed.
    pub fn prune(&mut self, open: &BTreeSet<(GroupId, ReplicaId)>, opening: &[GroupId]) {
        self.record
            .horizons
            .retain(|it, _| open.contains(it) || opening.contains(&it.0));
        if let Some(oldest) = self.record.horizons.values().min().copied() {
            self.forget(oldest);
        }
    }

    /// Whether the next checkpoint will save it.
    #[must_use]
    pub const fn is_dirty(&self) -> bool {
        self.is_stored && self.is_dirty
    }

    /// Whether a file has come to rest since the last save. A replay would date its change after every saved horizon.
    pub(crate) fn has_unsaved_proof(&self, now: Instant) -> bool {
        let is_at_rest = |changed: &Duration| *changed + AT_REST_AFTER <= self.time(now);
        self.is_dirty() && self.unsettled.values().any(is_at_rest)
    }

    /// Makes the next checkpoint save the record. Requires level 9.
    pub fn request_save(&mut self) {
        (self.is_stored, self.is_dirty) = (true, true);
    }

    /// The record, if the checkpoint that begins now must save it.
    pub(crate) fn take_unsaved(&mut self, now: Instant) -> Option<Vec<u8>> {
        let saved = self.time(now);
        self.record.saved = saved;
        let is_at_rest = |changed: &Duration| *changed + AT_REST_AFTER <= saved;
        let at_rest = self.unsettled.values().copied().filter(is_at_rest);
        self.settled = at_rest.fold(self.settled, Duration::max);
        self.unsettled.retain(|_, changed| !is_at_rest(changed));
        (self.is_stored && std::mem::take(&mut self.is_dirty)).then(|| self.record.to_stored())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant(0) + Duration::from_secs(seconds)
    }

    fn ctime(seconds: u64) -> Timestamp {
        Timestamp::default() + Duration::from_secs(seconds)
    }

    #[test]
    fn a_file_at_rest_stays_proven_through_bursts_splits_and_data_snapshots() {
        let [parent, child] = [1, 2].map(|id| (GroupId(id), ReplicaId(id)));
        let mut timeline = Timeline::load(None, at(0));
        timeline.note_files(&[(Ino(0), ctime(1))], at(1));
        timeline.raise_horizon(parent, Duration::from_secs(2));
        timeline.note_split(parent, child);
        timeline.prune(&BTreeSet::from([parent]), &[child.0]);
        for number in 3..150_000 {
            timeline.note_files(&[(Ino(number), ctime(number))], at(number));
        }
        timeline.note_snapshot(true, at(150_000));
        assert_eq!(timeline.record.bursts.len(), BURSTS_MAX);
        let is_proven =
            |ino, time| timeline.horizon(child) > Some(timeline.changed(Ino(ino), ctime(time)));
        assert!(is_proven(0, 1) && !is_proven(3, 3));
    }

    #[test]
    fn a_file_that_comes_to_rest_needs_one_save_and_a_busy_one_none() {
        let mut timeline = Timeline::load(None, at(0));
        timeline.request_save();
        timeline.note_files(&[(Ino(1), ctime(0))], at(0));
        let saves = (0..100).filter(|second| {
            timeline.note_files(&[(Ino(2), ctime(*second))], at(*second));
            timeline.has_unsaved_proof(at(*second)) && timeline.take_unsaved(at(*second)).is_some()
        });
        assert_eq!(Vec::from_iter(saves), [5]);
    }

    #[test]
    fn a_late_proof_is_saved_at_once() {
        let [replica, other] = [1, 2].map(|id| (GroupId(id), ReplicaId(id)));
        let mut timeline = Timeline::load(None, at(0));
        timeline.request_save();
        timeline.raise_horizon(replica, Duration::ZERO);
        timeline.note_files(&[(Ino(1), ctime(1))], at(1));
        let saves = (1..100).filter(|second| {
            timeline.raise_horizon(other, Duration::from_secs(*second));
            if *second >= 9 {
                timeline.raise_horizon(replica, Duration::from_secs(*second));
            }
            timeline.has_unsaved_proof(at(*second)) && timeline.take_unsaved(at(*second)).is_some()
        });
        assert_eq!(Vec::from_iter(saves), [5, 6, 9]);
    }

    #[test]
    fn no_change_is_dated_too_early() {
        // The wall clock jumps back and forth.
        let ctime = |number: u64| ctime(number * 7919 % 1000);
        let mut timeline = Timeline::load(None, at(0));
        for number in 0..5000 {
            timeline.note_files(&[(Ino(number), ctime(number))], at(number));
        }
        assert!(timeline.record.files.len() <= FILES_MAX);
        assert_eq!(timeline.take_unsaved(at(5000)), None, "below level 9");
        assert!(!timeline.is_dirty(), "the node would never become idle");
        timeline.request_save();
        assert!(timeline.is_dirty());
        let stored = timeline.take_unsaved(at(5000));
        let mut timeline = Timeline::load(stored.as_deref(), at(7));
        assert!(
            (0..5000)
                .all(|number| timeline.changed(Ino(number), ctime(number)).as_secs() >= number)
        );
        assert_eq!(timeline.take_unsaved(at(7)), None, "nothing has changed");
        timeline.note_snapshot(false, at(8));
        assert_eq!(timeline.changed(Ino(4999), ctime(4999)).as_secs(), 5001);
        assert!(timeline.take_unsaved(at(8)).is_some());
    }
}
