//! The ordered queue of acknowledged changes, of which one batch is in flight.
//!
//! A file's size commits only after its chunk is written. As with ext4's delayed allocation, later creates and attribute
//! changes do not wait for that, or each such file would end a batch. A rename, link or removal does.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_collections::SortedMap;
use polyfs_schema::deferred::{CHANGES_MAX, Change, TimedChange};
use polyfs_schema::ids::Fence;
use polyfs_schema::place::Ino;
use polyfs_schema::queue_log::QueueEvent;
use polyfs_schema::request::{ChunkName, ContentOp, SlotUse};
use polyfs_schema::time::{Instant, Timestamp};

use crate::metadata::views::{ViewKey, Views};
use crate::routing::RegionMap;

/// How long a change waits for others to join its batch.
const LINGER: Duration = Duration::from_millis(5);
/// The time between batches that are neither full nor awaited, so that a slow writer's files share them too.
const INTERVAL: Duration = Duration::from_millis(50);
/// A batch's size doubles from here while commits are quick. On a slow link, a large request would time out.
const BATCH_BYTES_MIN: usize = 8 << 10;
const DOUBLINGS_MAX: u32 = 5;
const QUICK_COMMIT: Duration = Duration::from_millis(150);
/// The encoded size of a change without its names and content, roughly.
const CHANGE_BYTES: usize = 96;

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) timed: TimedChange,
    /// The views that stay suspended until it commits.
    pub(super) views: Vec<ViewKey>,
    is_suspending: bool,
    since: Instant,
    awaits_chunk: bool,
}

impl Entry {
    /// Ends the suspension of its views, once.
    pub(super) fn end_suspension(&mut self, views: &mut Views) {
        if core::mem::take(&mut self.is_suspending) {
            views.end_mutation(&self.views);
        }
    }
}

/// A new file's only chunk.
#[derive(Debug)]
struct Upload {
    /// The number of the change that commits its size.
    commit: u64,
    data: Bytes,
    is_sent: bool,
}

/// Changes are numbered from 1.
#[derive(Debug, Default)]
pub(super) struct Queue {
    entries: SortedMap<u64, Entry>,
    last: u64,
    /// Changes up to this one do not linger.
    urgent: u64,
    in_flight: Vec<u64>,
    sent: Instant,
    doublings: u32,
    bytes: usize,
    uploads: SortedMap<Ino, Upload>,
    /// The last uncommitted change of each inode.
    last_change: SortedMap<Ino, u64>,
    /// The inodes of each change, in queue order.
    changed: VecDeque<(u64, Ino)>,
    pub(super) progress: Instant,
    /// What the keeper's copy has yet to learn; `None` without a keeper.
    log: Option<Vec<QueueEvent>>,
    is_flight_logged: bool,
}

/// The inodes that a change affects.
pub(super) fn inodes_of(change: &Change) -> Vec<Ino> {
    let dirs = change.entries().into_iter().map(|entry| entry.dir);
    dirs.chain(change.inodes()).collect()
}

fn bytes_of(change: &Change) -> usize {
    let variable = match change {
        Change::Make { name, new, .. } => name.len() + new.target.len(),
        Change::Remove { name, .. } | Change::Link { name, .. } => name.len(),
        Change::Rename { name, to_name, .. } => name.len() + to_name.len(),
        Change::Content { change, .. } => change.inline_bytes(),
        Change::SetAttr { .. } => 0,
    };
    CHANGE_BYTES + variable
}

fn follows_content(change: &Change) -> bool {
    matches!(
        change,
        Change::Rename { .. } | Change::Link { .. } | Change::Remove { .. }
    )
}

impl Queue {
    pub(super) const fn last(&self) -> u64 {
        self.last
    }

    /// No change up to this one is still queued.
    pub(super) fn committed(&self) -> u64 {
        self.entries
            .keys()
            .next()
            .map_or(self.last, |first| first - 1)
    }

    pub(super) fn backlog(&self) -> u64 {
        self.last - self.committed()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn oldest(&self) -> Option<Instant> {
        self.entries.values().next().map(|entry| entry.since)
    }

    /// The inode's last uncommitted change, or 0.
    pub(super) fn last_of(&self, ino: Ino) -> u64 {
        self.last_change.get(&ino).copied().unwrap_or(0)
    }

    pub(super) fn hurry(&mut self, upto: u64) {
        self.urgent = self.urgent.max(upto);
    }

    pub(super) fn push(&mut self, timed: TimedChange, views: Vec<ViewKey>, since: Instant) {
        self.last += 1;
        let number = self.last;
        self.record(|| QueueEvent::Queued {
            number,
            timed: timed.clone(),
        });
        self.bytes += bytes_of(&timed.change);
        for ino in inodes_of(&timed.change) {
            self.last_change.insert(ino, self.last);
            self.changed.push_back((self.last, ino));
        }
        self.entries.insert(
            self.last,
            Entry {
                timed,
                views,
                is_suspending: true,
                since,
                awaits_chunk: false,
            },
        );
    }

    /// Holds back the newest change until this data is written.
    pub(super) fn attach_chunk(&mut self, ino: Ino, data: Bytes) {
        self.record(|| QueueEvent::ChunkAttached {
            ino,
            data: data.clone(),
        });
        if let Some(entry) = self.entries.get_mut(&self.last) {
            entry.awaits_chunk = true;
            self.bytes += data.len();
            self.uploads.insert(
                ino,
                Upload {
                    commit: self.last,
                    data,
                    is_sent: false,
                },
            );
        }
    }

    fn held_commit(&mut self, ino: Ino) -> Option<&mut Change> {
        let entry = self.entries.get_mut(&self.uploads.get(&ino)?.commit)?;
        Some(&mut entry.timed.change)
    }

    /// Keeps a held commit from undoing an explicit mtime that overtakes it.
    pub(super) fn limit_mtime(&mut self, ino: Ino, limit: Timestamp) {
        if let Some(Change::Content {
            change: ContentOp::Commit { mtime, .. },
            ..
        }) = self.held_commit(ino)
        {
            *mtime = limit.min(*mtime);
            self.record(|| QueueEvent::MtimeLimited { ino, limit });
        }
    }

    /// The data to write to a chunk that is now allocated.
    pub(super) fn start_upload(&mut self, chunk: ChunkName, under: Fence) -> Option<Bytes> {
        if let Change::Content { fence, .. } = self.held_commit(chunk.ino)? {
            *fence = Some(under);
        }
        self.record(|| QueueEvent::ChunkAllocated {
            chunk,
            fence: under,
        });
        let upload = self.uploads.get_mut(&chunk.ino)?;
        upload.is_sent = true;
        Some(upload.data.clone())
    }

    /// Returns whether the upload was expected.
    pub(super) fn end_upload(&mut self, ino: Ino, is_written: bool, now: Instant) -> bool {
        let Some(upload) = self.uploads.remove(&ino) else {
            return false;
        };
        // After a failure the queue is discarded, unless a rescuer's write succeeds.
        if is_written {
            self.record(|| QueueEvent::ChunkWritten { ino });
        }
        self.bytes -= upload.data.len();
        self.progress = now;
        if let Some(entry) = self.entries.get_mut(&upload.commit) {
            entry.awaits_chunk = !is_written;
        }
        true
    }

    pub(super) fn has_requests(&self) -> bool {
        !self.in_flight.is_empty() || self.uploads.values().any(|upload| upload.is_sent)
    }

    /// The changes that may be sent now, in order.
    fn sendable(&self) -> impl Iterator<Item = (&u64, &Entry)> {
        let mut has_skipped = false;
        let allowed = self.entries.iter().take_while(move |(_, entry)| {
            has_skipped |= entry.awaits_chunk;
            !has_skipped || !follows_content(&entry.timed.change)
        });
        allowed.filter(|(_, entry)| !entry.awaits_chunk)
    }

    /// When the next batch is due, if there can be one.
    pub(super) fn due(&self) -> Option<Instant> {
        if !self.in_flight.is_empty() {
            return None;
        }
        let (number, first) = self.sendable().next()?;
        let is_urgent = *number <= self.urgent || self.entries.len() >= CHANGES_MAX;
        Some(if is_urgent {
            first.since
        } else {
            (first.since + LINGER).max(self.sent + INTERVAL)
        })
    }

    /// Takes the next changes of one region into flight.
    pub(super) fn start_batch(&mut self, regions: &RegionMap, now: Instant) -> Vec<TimedChange> {
        let (mut numbers, mut batch) = (Vec::new(), Vec::new());
        let (mut bytes, mut group) = (0, None);
        for (number, entry) in self.sendable().take(CHANGES_MAX) {
            let here = regions.group_at(entry.timed.change.place());
            if *group.get_or_insert(here) != here || bytes >= BATCH_BYTES_MIN << self.doublings {
                break;
            }
            bytes += bytes_of(&entry.timed.change);
            numbers.push(*number);
            batch.push(entry.timed.clone());
        }
        // The changes that did not fit, or that wait behind a chunk, follow without delay.
        let mut ready = self.entries.values().filter(|entry| !entry.awaits_chunk);
        if ready.nth(numbers.len()).is_some() {
            self.hurry(self.last);
        }
        (self.in_flight, self.sent) = (numbers, now);
        batch
    }

    /// Ends the suspensions of the first `count` changes in flight.
    pub(super) fn end_suspensions(&mut self, count: usize, views: &mut Views) {
        for number in self.in_flight.iter().take(count) {
            if let Some(entry) = self.entries.get_mut(number) {
                entry.end_suspension(views);
            }
        }
    }

    /// Ends the request in flight, and returns the numbers of its changes.
    pub(super) fn end_batch(&mut self, now: Instant) -> Vec<u64> {
        let sent = self
            .in_flight
            .iter()
            .filter_map(|number| self.entries.get(number));
        let bytes: usize = sent.map(|entry| bytes_of(&entry.timed.change)).sum();
        let took = now.since(self.sent);
        if took > QUICK_COMMIT * 2 {
            self.doublings = self.doublings.saturating_sub(1);
        } else if took < QUICK_COMMIT && bytes >= BATCH_BYTES_MIN << self.doublings {
            self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        }
        if core::mem::take(&mut self.is_flight_logged) {
            self.record(|| QueueEvent::Answered);
        }
        core::mem::take(&mut self.in_flight)
    }

    /// Takes one change into flight.
    pub(super) fn start_single(&mut self, number: u64) -> Option<&Change> {
        let entry = self.entries.get(&number)?;
        self.in_flight.push(number);
        self.urgent = self.last;
        Some(&entry.timed.change)
    }

    pub(super) fn commit(&mut self, number: u64, now: Instant) -> Option<Entry> {
        let entry = self.entries.remove(&number)?;
        self.record(|| QueueEvent::Committed { number });
        self.bytes -= bytes_of(&entry.timed.change);
        self.progress = now;
        Some(entry)
    }

    /// The next inode of which a change has left the queue.
    pub(super) fn next_settled(&mut self) -> Option<Ino> {
        let committed = self.committed();
        let (number, ino) = *self
            .changed
            .front()
            .filter(|(number, _)| *number <= committed)?;
        self.changed.pop_front();
        if self.last_of(ino) == number {
            self.last_change.remove(&ino);
        }
        Some(ino)
    }

    pub(super) fn discard(&mut self) -> Vec<Entry> {
        if !self.entries.is_empty() {
            self.record(|| QueueEvent::Discarded);
        }
        self.in_flight.clear();
        self.is_flight_logged = false;
        self.uploads.clear();
        self.bytes = 0;
        core::mem::take(&mut self.entries).into_values().collect()
    }

    pub(super) fn in_flight(&self) -> Vec<TimedChange> {
        let entries = self.in_flight.iter().filter_map(|it| self.entries.get(it));
        entries.map(|entry| entry.timed.clone()).collect()
    }

    pub(super) fn start_log(&mut self) {
        self.log.get_or_insert_default();
    }

    fn record(&mut self, event: impl FnOnce() -> QueueEvent) {
        if let Some(log) = &mut self.log {
            log.push(event());
        }
    }

    /// Logs the request in flight once it has a slot. `find` returns that, and whether the request is a batch.
    pub(super) fn log_flight(&mut self, find: impl FnOnce() -> Option<(SlotUse, bool)>) {
        if !self.in_flight.is_empty()
            && !self.is_flight_logged
            && let Some(log) = &mut self.log
            && let Some((slot, is_batch)) = find()
        {
            self.is_flight_logged = true;
            log.push(QueueEvent::Sent {
                numbers: self.in_flight.clone(),
                is_batch,
                slot,
            });
        }
    }

    pub(super) fn take_events(&mut self) -> Vec<QueueEvent> {
        self.log.as_mut().map(core::mem::take).unwrap_or_default()
    }

    /// Repeats what a crashed client has logged.
    pub(super) fn redo(&mut self, event: QueueEvent, now: Instant) {
        match event {
            QueueEvent::Queued { number, timed } => {
                self.last = number.saturating_sub(1);
                self.push(timed, Vec::new(), now);
            }
            QueueEvent::ChunkAttached { ino, data } => self.attach_chunk(ino, data),
            QueueEvent::MtimeLimited { ino, limit } => self.limit_mtime(ino, limit),
            QueueEvent::ChunkAllocated { chunk, fence } => drop(self.start_upload(chunk, fence)),
            QueueEvent::ChunkWritten { ino } => drop(self.end_upload(ino, true, now)),
            QueueEvent::Sent { numbers, .. } => {
                (self.in_flight, self.is_flight_logged) = (numbers, true);
            }
            QueueEvent::Answered => drop(self.end_batch(now)),
            QueueEvent::Committed { number } => drop(self.commit(number, now)),
            QueueEvent::Discarded => drop(self.discard()),
        }
    }
}
