//! A table in a memory file that the keeper holds, so that it survives the worker.
//!
//! Each change is one write of an aligned slot. A slot never spans pages, so a kill cannot tear it.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use nix::sys::memfd::{MFdFlags, memfd_create};
use polyfs_client::programs::Fact;
use polyfs_client::{QueueUpdate, Unconfirmed};
use polyfs_collections::SortedMap;
use polyfs_schema::ids::{Epoch, GroupId, SessionId};
use polyfs_schema::place::{Ino, Place};
use polyfs_schema::request::LogPosition;
use polyfs_schema::snapshot::Era;
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::Handle;

use super::queue_log::{PAGE_BYTES, QueueLog};
use crate::process::replayers::{self, ThreadId};

/// Flags, inode, handle and reopened handle, as little-endian words. A free slot is all zeros.
type Slot = [u64; 4];
const SLOT_BYTES: usize = size_of::<Slot>();
const PAGE_SLOTS: usize = PAGE_BYTES / SLOT_BYTES;

/// With bit 31, it begins a page of the [`QueueLog`].
const UNSAVED: u64 = 1;
const OPEN: u64 = 1 << 1;
const WRITABLE: u64 = 1 << 2;
const LOCKED: u64 = 1 << 3;
const DAMAGED: u64 = 1 << 4;
const LISTING: u64 = 1 << 5;
/// The slot's second word is a session ID.
const SESSION: u64 = 1 << 6;
/// The slot has an inode in `.snapshots`, its snapshot's era, and the kernel's lookup count.
const LOOKUPS: u64 = 1 << 7;
/// The master has yet to record a loss of writes.
const UNREPORTED_LOSS: u64 = 1 << 8;
/// The slot has the process and thread IDs of a thread that repeats other mounts' changes.
const REPLAYER: u64 = 1 << 9;
/// The slot has a region's first place, and the seconds and nanoseconds of the last change there that has raised its events.
const POSITION: u64 = 1 << 10;

/// The slot has the two arguments and the value of a [`Fact`]. Its kind is in the flags, from bit [`FACT_KIND_SHIFT`].
const FACT: u64 = 1 << 15;
const FACT_KIND_SHIFT: u32 = 56;
/// The slot has the group, term and index of an entry that has had an early reply. Its place is the high half of the flags.
const UNCONFIRMED: u64 = 1 << 16;

/// An open regular file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OpenFile {
    pub(crate) ino: Ino,
    pub(crate) writable: bool,
    /// A lock was requested through it.
    pub(crate) locked: bool,
    /// Its inode lost writes or locks in a crash while it was open.
    pub(crate) damaged: bool,
    /// The current client's handle that replaces a dead worker's.
    pub(crate) reopened: Option<Handle>,
}

/// The open files, the inodes with unsaved writes, and the mount's latest session.
#[derive(Debug)]
pub(crate) struct Journal {
    slots: Slots,
    files: SortedMap<Handle, (usize, OpenFile)>,
    unsaved: SortedMap<Ino, usize>,
    /// Open directories that use the kernel's cached listing.
    listings: SortedMap<Handle, (usize, Ino)>,
    session: Option<(usize, SessionId)>,
    lookups: SortedMap<Ino, (usize, Era, u64)>,
    unreported_loss: Option<usize>,
    replayers: Vec<(usize, ThreadId)>,
    positions: SortedMap<Place, (usize, Timestamp)>,
    queue: QueueLog,
    facts: SortedMap<Fact, (usize, u64)>,
    unconfirmed: Vec<(usize, Unconfirmed)>,
}

#[derive(Debug)]
struct Slots {
    file: File,
    len: usize,
    free: Vec<usize>,
}

impl Slots {
    fn allocate(&mut self) -> usize {
        self.free.pop().unwrap_or_else(|| {
            self.len += 1;
            self.len - 1
        })
    }

    /// A failure crashes the worker before it acknowledges the change, which is safe.
    fn write(&self, index: usize, slot: Slot) {
        self.file
            .write_all_at(
                slot.map(u64::to_le_bytes).as_flattened(),
                (index * SLOT_BYTES) as u64,
            )
            .expect("a memory file is writable unless memory has run out");
    }

    fn release(&mut self, index: usize) {
        self.write(index, Slot::default());
        self.free.push(index);
    }
}

/// The file of an empty journal.
pub(crate) fn create() -> io::Result<File> {
    Ok(memfd_create(c"polyfs-journal", MFdFlags::MFD_CLOEXEC)?.into())
}

impl Journal {
    /// No other process may be changing the file.
    pub(crate) fn load(file: &File) -> io::Result<Self> {
        let mut bytes = vec![0; usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?];
        file.read_exact_at(&mut bytes, 0)?;
        let (slots, _) = bytes.as_chunks::<8>().0.as_chunks::<4>();
        let (mut files, mut unsaved, mut free) = (SortedMap::new(), SortedMap::new(), Vec::new());
        let (mut listings, mut session) = (SortedMap::new(), None);
        let (mut lookups, mut unreported_loss) = (SortedMap::new(), None);
        let (mut replayers, mut positions) = (Vec::new(), SortedMap::new());
        let (mut facts, mut unconfirmed) = (SortedMap::new(), Vec::new());
        let low = |word: u64| u32::try_from(word & 0xffff_ffff).expect("it is masked");
        let (mut queue, mut len) = (QueueLog::default(), slots.len());
        let pages = bytes.chunks(PAGE_BYTES).enumerate();
        let is_queue = Vec::from_iter(pages.map(|(index, page)| queue.adopt(index, page)));
        if is_queue.last() == Some(&true) {
            len = is_queue.len() * PAGE_SLOTS;
        }
        for (index, slot) in slots.iter().enumerate() {
            if is_queue[index / PAGE_SLOTS] {
                continue;
            }
            let [flags, ino, handle, reopened] = slot.map(u64::from_le_bytes);
            if flags & OPEN != 0 {
                let file = OpenFile {
                    ino: Ino(ino),
                    writable: flags & WRITABLE != 0,
                    locked: flags & LOCKED != 0,
                    damaged: flags & DAMAGED != 0,
                    reopened: (reopened != 0).then_some(Handle(reopened)),
                };
                files.insert(Handle(handle), (index, file));
            } else if flags & UNSAVED != 0 {
                unsaved.insert(Ino(ino), index);
            } else if flags & LISTING != 0 {
                listings.insert(Handle(handle), (index, Ino(ino)));
            } else if flags & SESSION != 0 {
                session = Some((index, SessionId(ino)));
            } else if flags & LOOKUPS != 0 {
                lookups.insert(Ino(ino), (index, Era(handle), reopened));
            } else if flags & UNREPORTED_LOSS != 0 {
                unreported_loss = Some(index);
            } else if flags & REPLAYER != 0 {
                replayers.push((index, (low(ino), low(handle))));
            } else if flags & POSITION != 0 {
                let (seconds, nanos) = (handle.cast_signed(), low(reopened));
                positions.insert(Place(low(ino)), (index, Timestamp { seconds, nanos }));
            } else if flags & UNCONFIRMED != 0 {
                let entry = LogPosition {
                    group: GroupId(ino),
                    epoch: Epoch::default(),
                    term: handle,
                    index: reopened,
                };
                let place = Place(low(flags >> 32));
                unconfirmed.push((index, Unconfirmed { place, entry }));
            } else if flags & FACT != 0
                && let Ok(kind) = u8::try_from(flags >> FACT_KIND_SHIFT)
                && let Some(fact) = Fact::decode(kind, [ino, handle])
            {
                facts.insert(fact, (index, reopened));
            } else {
                free.push(index);
            }
        }
        let slots = Slots {
            file: file.try_clone()?,
            len,
            free,
        };
        Ok(Self {
            slots,
            files,
            unsaved,
            listings,
            session,
            lookups,
            unreported_loss,
            replayers,
            positions,
            queue,
            facts,
            unconfirmed,
        })
    }

    /// Whether the deferred queue may have uncommitted changes.
    pub(crate) fn has_queue(&self) -> bool {
        !self.queue.is_empty()
    }

    pub(crate) fn queue_records(&self) -> io::Result<Vec<Vec<u8>>> {
        self.queue.records(&self.slots.file)
    }

    pub(crate) fn update_queue(&mut self, update: &QueueUpdate) {
        let Slots { file, len, free } = &mut self.slots;
        self.queue.update(file, update, || {
            let page = len.div_ceil(PAGE_SLOTS);
            free.extend(*len..page * PAGE_SLOTS);
            *len = (page + 1) * PAGE_SLOTS;
            page
        });
    }

    pub(crate) fn clear_queue(&mut self) {
        self.queue.trim(&self.slots.file, u64::MAX);
    }

    pub(crate) fn session(&self) -> Option<SessionId> {
        self.session.map(|(_, session)| session)
    }

    pub(crate) fn set_session(&mut self, session: SessionId) {
        let index = self
            .session
            .map_or_else(|| self.slots.allocate(), |(index, _)| index);
        self.slots.write(index, [SESSION, session.0, 0, 0]);
        self.session = Some((index, session));
    }

    pub(crate) const fn has_unreported_loss(&self) -> bool {
        self.unreported_loss.is_some()
    }

    pub(crate) fn set_unreported_loss(&mut self, is_unreported: bool) {
        if !is_unreported && let Some(index) = self.unreported_loss.take() {
            self.slots.release(index);
        } else if is_unreported && self.unreported_loss.is_none() {
            let index = *self.unreported_loss.insert(self.slots.allocate());
            self.slots.write(index, [UNREPORTED_LOSS, 0, 0, 0]);
        }
    }

    /// The recorded threads that still exist. The others are removed.
    pub(crate) fn replayers(&mut self) -> Vec<ThreadId> {
        for (index, _) in self.replayers.extract_if(.., |it| !replayers::exists(it.1)) {
            self.slots.release(index);
        }
        self.replayers.iter().map(|it| it.1).collect()
    }

    pub(crate) fn add_replayer(&mut self, (pid, tid): ThreadId) {
        self.replayers();
        let index = self.slots.allocate();
        self.slots
            .write(index, [REPLAYER, pid.into(), tid.into(), 0]);
        self.replayers.push((index, (pid, tid)));
    }

    pub(crate) fn positions(&self) -> SortedMap<Place, Timestamp> {
        self.positions
            .iter()
            .map(|(place, it)| (*place, it.1))
            .collect()
    }

    /// A crash halfway leaves no region's changes out: a new region follows the one that it was split from, and is
    /// written before it. Place 0, which makes the positions valid, is removed first and written last.
    pub(crate) fn set_positions(&mut self, positions: &SortedMap<Place, Timestamp>) {
        for (_, (index, _)) in self
            .positions
            .remove_if(.., |place, _| !positions.contains_key(place))
        {
            self.slots.release(index);
        }
        for (place, time) in positions.iter().rev() {
            let known = self.positions.get(place);
            let index = known.map_or_else(|| self.slots.allocate(), |it| it.0);
            let seconds = time.seconds.cast_unsigned();
            self.slots.write(
                index,
                [POSITION, place.0.into(), seconds, time.nanos.into()],
            );
            self.positions.insert(*place, (index, *time));
        }
    }

    /// The entries lack their epochs.
    pub(crate) fn unconfirmed(&self) -> Vec<Unconfirmed> {
        self.unconfirmed.iter().map(|(_, it)| *it).collect()
    }

    /// A crash halfway leaves no entry out: each replaces only an earlier one of its leader, and removals come last.
    pub(crate) fn set_unconfirmed(&mut self, all: &[Unconfirmed]) {
        let mut before = std::mem::take(&mut self.unconfirmed);
        for new in all {
            let LogPosition { group, term, .. } = new.entry;
            let is_same = |it: &Unconfirmed| (it.entry.group, it.entry.term) == (group, term);
            let old = before.extract_if(.., |(_, it)| is_same(it)).next();
            let index = old.map_or_else(|| self.slots.allocate(), |(index, _)| index);
            if old != Some((index, *new)) {
                let flags = UNCONFIRMED | u64::from(new.place.0) << 32;
                (self.slots).write(index, [flags, group.0, term, new.entry.index]);
            }
            self.unconfirmed.push((index, *new));
        }
        for (index, _) in before {
            self.slots.release(index);
        }
    }

    pub(crate) fn facts(&self) -> Vec<(Fact, u64)> {
        self.facts.iter().map(|(fact, it)| (*fact, it.1)).collect()
    }

    pub(crate) fn set_fact(&mut self, fact: Fact, value: Option<u64>) {
        let known = self.facts.remove(&fact).map(|(index, _)| index);
        if let Some(value) = value {
            let index = known.unwrap_or_else(|| self.slots.allocate());
            let (kind, [first, second]) = fact.encode();
            let flags = FACT | u64::from(kind) << FACT_KIND_SHIFT;
            self.slots.write(index, [flags, first, second, value]);
            self.facts.insert(fact, (index, value));
        } else if let Some(index) = known {
            self.slots.release(index);
        }
    }

    pub(crate) fn lookups(&self, ino: Ino) -> Option<(Era, u64)> {
        self.lookups.get(&ino).map(|&(_, era, count)| (era, count))
    }

    pub(crate) fn set_lookups(&mut self, ino: Ino, era: Era, count: u64) {
        let known = self.lookups.remove(&ino);
        let index = known.map_or_else(|| self.slots.allocate(), |(index, ..)| index);
        if count == 0 {
            return self.slots.release(index);
        }
        self.slots.write(index, [LOOKUPS, ino.0, era.0, count]);
        self.lookups.insert(ino, (index, era, count));
    }

    pub(crate) fn listings(&self) -> Vec<(Ino, Handle)> {
        self.listings
            .iter()
            .map(|(handle, (_, dir))| (*dir, *handle))
            .collect()
    }

    pub(crate) fn add_listing(&mut self, dir: Ino, handle: Handle) {
        let index = self.slots.allocate();
        self.slots.write(index, [LISTING, dir.0, handle.0, 0]);
        self.listings.insert(handle, (index, dir));
    }

    pub(crate) fn remove_listing(&mut self, handle: Handle) {
        if let Some((index, _)) = self.listings.remove(&handle) {
            self.slots.release(index);
        }
    }

    pub(crate) fn files(&self) -> Vec<(Handle, OpenFile)> {
        self.files
            .iter()
            .map(|(handle, (_, file))| (*handle, *file))
            .collect()
    }

    pub(crate) fn file(&self, handle: Handle) -> Option<OpenFile> {
        self.files.get(&handle).map(|(_, file)| *file)
    }

    pub(crate) fn put_file(&mut self, handle: Handle, file: OpenFile) {
        let index = match self.files.get(&handle) {
            Some((_, known)) if *known == file => return,
            Some((index, _)) => *index,
            None => self.slots.allocate(),
        };
        let flag = |is_set: bool, flag: u64| if is_set { flag } else { 0 };
        let flags = OPEN
            | flag(file.writable, WRITABLE)
            | flag(file.locked, LOCKED)
            | flag(file.damaged, DAMAGED);
        let reopened = file.reopened.map_or(0, |handle| handle.0);
        self.slots
            .write(index, [flags, file.ino.0, handle.0, reopened]);
        self.files.insert(handle, (index, file));
    }

    pub(crate) fn remove_file(&mut self, handle: Handle) -> Option<OpenFile> {
        let (index, file) = self.files.remove(&handle)?;
        self.slots.release(index);
        Some(file)
    }

    pub(crate) fn unsaved(&self) -> Vec<Ino> {
        self.unsaved.keys().copied().collect()
    }

    pub(crate) fn set_unsaved(&mut self, ino: Ino, is_unsaved: bool) {
        if is_unsaved {
            self.unsaved.entry(ino).or_insert_with(|| {
                let index = self.slots.allocate();
                self.slots.write(index, [UNSAVED, ino.0, 0, 0]);
                index
            });
        } else if let Some(index) = self.unsaved.remove(&ino) {
            self.slots.release(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_journal_of_arbitrary_bytes_loads_and_takes_changes() {
        for byte in 0..=u8::MAX {
            let memory = create().unwrap();
            memory
                .write_all_at(&vec![byte; usize::from(byte)], 0)
                .unwrap();
            Journal::load(&memory).unwrap().set_unsaved(Ino(7), true);
            assert!(Journal::load(&memory).unwrap().unsaved().contains(&Ino(7)));
        }
    }

    #[test]
    fn every_kind_of_fact_survives_until_it_is_removed() {
        let memory = create().unwrap();
        let mut journal = Journal::load(&memory).unwrap();
        let facts = (0..=u8::MAX).filter_map(|kind| Fact::decode(kind, [7, u64::MAX]));
        let mut facts = Vec::from_iter(facts.zip(1..));
        for &(fact, value) in &facts {
            journal.set_fact(fact, Some(0));
            journal.set_fact(fact, Some(value));
        }
        while let Some((last, _)) = facts.pop() {
            journal.set_fact(last, None);
            assert_eq!(Journal::load(&memory).unwrap().facts(), facts);
        }
    }

    #[test]
    fn the_last_unconfirmed_entries_survive() {
        let memory = create().unwrap();
        let mut journal = Journal::load(&memory).unwrap();
        let entry = |(group, term, index)| Unconfirmed {
            place: Place(u32::MAX),
            entry: LogPosition {
                group: GroupId(group),
                epoch: Epoch::default(),
                term,
                index,
            },
        };
        for all in [&[(1, 2, 3)][..], &[(1, 2, 4), (5, 2, 4)], &[(5, 3, 6)], &[]] {
            let all = Vec::from_iter(all.iter().copied().map(entry));
            journal.set_unconfirmed(&all);
            assert_eq!(Journal::load(&memory).unwrap().unconfirmed(), all);
        }
    }

    #[test]
    fn every_change_survives_and_slots_are_reused() {
        let memory = create().unwrap();
        let mut journal = Journal::load(&memory).unwrap();
        for step in 0..200 {
            let file = OpenFile {
                ino: Ino(step),
                writable: step & 1 != 0,
                locked: step & 2 != 0,
                damaged: step & 4 != 0,
                reopened: (step & 8 != 0).then_some(Handle(step)),
            };
            journal.put_file(Handle(step % 7), file);
            journal.remove_file(Handle(step % 11));
            journal.set_unsaved(Ino(step % 5), step % 3 != 0);
            journal.set_session(SessionId(step));
            journal.set_unreported_loss(step % 4 < 2);
            let time = Timestamp {
                seconds: step.cast_signed(),
                nanos: 7,
            };
            let places = [Place(0), Place(256)]
                .into_iter()
                .take((step % 3).try_into().unwrap());
            let positions = SortedMap::from_iter(places.map(|it| (it, time)));
            journal.set_positions(&positions);
            let next = Journal::load(&memory).unwrap();
            assert_eq!(next.positions(), positions);
            assert_eq!(next.session(), Some(SessionId(step)));
            assert_eq!(next.has_unreported_loss(), step % 4 < 2);
            assert_eq!(
                (next.files(), next.unsaved()),
                (journal.files(), journal.unsaved())
            );
            journal = next;
        }
        assert!(journal.slots.len <= 7 + 5 + 2 + 2);
    }
}
