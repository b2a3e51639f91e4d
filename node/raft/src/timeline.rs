//! Orders two kinds of events on one node, for stale mounts (P20): a file changed, and a replica was up to date.
//!
//! Times are the node's *running time*: its monotonic clock, continued across restarts. No wall clock affects them.

use std::collections::BTreeMap;
use std::time::Duration;

use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::stale::TimelineRecord;
use polyfs_schema::stored::Stored as _;
use polyfs_schema::time::Instant;

pub(crate) const RECORD: &str = "timeline";
/// Above this many files, the older half is forgotten.
const FILES_MAX: usize = 4096;
/// A change is forgotten once every replica was up to date this long after it.
const RETENTION: Duration = Duration::from_secs(1);

/// When a node applied the recent changes of files, and when its replicas had every committed entry.
#[derive(Debug)]
pub struct Timeline {
    record: TimelineRecord,
    /// The start of this process, and the running time then.
    start: (Instant, Duration),
    /// Once the record exists, each checkpoint must keep it in step with the inodes.
    is_stored: bool,
    is_dirty: bool,
}

impl Timeline {
    pub(crate) fn load(stored: Option<&[u8]>, now: Instant) -> Self {
        let record = stored
            .filter(|_| !planted!("horizons_forgotten"))
            .and_then(|bytes| TimelineRecord::from_stored(bytes).ok())
            .unwrap_or_default();
        Self {
            start: (now, record.saved),
            record,
            is_stored: stored.is_some(),
            is_dirty: false,
        }
    }

    fn time(&self, now: Instant) -> Duration {
        self.start.1.saturating_add(now.since(self.start.0))
    }

    /// Records changes of files, before readers can see them.
    pub(crate) fn note_files(&mut self, files: &[Ino], now: Instant) {
        if files.is_empty() || planted!("file_changes_undated") {
            return;
        }
        let time = self.time(now);
        self.record
            .files
            .extend(files.iter().map(|ino| (*ino, time)));
        self.is_dirty = true;
        if self.record.files.len() > FILES_MAX {
            let mut times: Vec<_> = self.record.files.values().copied().collect();
            times.sort_unstable();
            self.forget(times[times.len() - FILES_MAX / 2]);
        }
    }

    /// Records the installation of a snapshot, which may change any file.
    pub(crate) fn note_snapshot(&mut self, now: Instant) {
        self.record.floor = self.time(now);
        self.record.files.clear();
        self.is_dirty = true;
    }

    fn forget(&mut self, until: Duration) {
        let TimelineRecord { floor, files, .. } = &mut self.record;
        let old = files.values().copied().filter(|time| *time <= until);
        *floor = old.fold(*floor, Duration::max);
        files.retain(|_, time| *time > until);
    }

    /// An upper bound on when this node applied the last change of a file with chunks.
    #[must_use]
    pub fn changed(&self, ino: Ino) -> Duration {
        *self.record.files.get(&ino).unwrap_or(&self.record.floor)
    }

    /// The horizon of a replica that was up to date `lag` before `now`, if that is known.
    #[must_use]
    pub fn horizon(
        &self,
        replica: (GroupId, ReplicaId),
        lag: Option<Duration>,
        now: Instant,
    ) -> Option<Duration> {
        let known = self.record.horizons.get(&replica).copied();
        known.max(lag.and_then(|lag| self.time(now).checked_sub(lag)))
    }

    /// Replaces the horizons of all replicas.
    pub fn set_horizons(&mut self, horizons: BTreeMap<(GroupId, ReplicaId), Duration>) {
        if let Some(oldest) = horizons.values().min() {
            self.forget(oldest.saturating_sub(RETENTION));
        }
        self.record.horizons = horizons;
    }

    /// Makes the next checkpoint save the record. Requires level 9.
    pub fn request_save(&mut self) {
        (self.is_stored, self.is_dirty) = (true, true);
    }

    /// The record, if the checkpoint that begins now must save it.
    pub(crate) fn take_unsaved(&mut self, now: Instant) -> Option<Vec<u8>> {
        self.record.saved = self.time(now);
        (self.is_stored && std::mem::take(&mut self.is_dirty)).then(|| self.record.to_stored())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_change_is_dated_too_early() {
        let at = |seconds| Instant(0) + Duration::from_secs(seconds);
        let mut timeline = Timeline::load(None, at(0));
        for number in 0..5000 {
            timeline.note_files(&[Ino(number)], at(number));
        }
        assert!(timeline.record.files.len() <= FILES_MAX);
        assert_eq!(timeline.take_unsaved(at(5000)), None, "below level 9");
        timeline.request_save();
        let stored = timeline.take_unsaved(at(5000));
        let mut timeline = Timeline::load(stored.as_deref(), at(7));
        assert!((0..5000).all(|number| timeline.changed(Ino(number)).as_secs() >= number));
        assert_eq!(timeline.take_unsaved(at(7)), None, "nothing has changed");
        timeline.note_snapshot(at(8));
        assert_eq!(timeline.changed(Ino(4999)).as_secs(), 5001);
        assert!(timeline.take_unsaved(at(8)).is_some());
    }
}
