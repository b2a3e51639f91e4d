//! Files' contents under leases: what this mount may read and write without asking, and its write-back.
//!
//! Owns the state of each file in use, open handles, and the calls that wait for a lease. How a job changes content is
//! [`plan`]'s, when things may go on is [`pump`]'s, leases are [`lease`]'s.

mod barrier;
mod calls;
mod dirty;
mod file;
mod habit;
mod job;
mod leaders;
mod lease;
mod map;
mod open;
mod outage;
mod pages;
mod pipeline;
mod plan;
mod pump;
mod read;
mod timeouts;
mod withdraw;

use alloc::collections::{BTreeMap, BTreeSet};

use super::port::CallId;
use crate::error::FsError;
use crate::place::{Ino, Place, Places};
use crate::planted;
use crate::time::Instant;
use crate::vfs::{Handle, OpenFlags};

pub(super) use file::ContentCall;
use file::FileState;
use job::Finish;
pub(super) use lease::term_end;
pub(super) use open::lease_for;
use read::Reading;

/// How a create or open wants its file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Opening {
    /// Which; a create doesn't know yet.
    pub(super) ino: Option<Ino>,
    pub(super) flags: OpenFlags,
}

/// An open file or directory.
#[derive(Clone, Copy, Debug)]
struct Opened {
    ino: Ino,
    flags: OpenFlags,
    directory: bool,
    /// Locks on its file were lost when it was open already: others may have locked and changed it since (P8).
    shut_out: bool,
    /// The stretch of its file's pages when it was opened.
    stretch: u64,
    /// Write-back failed: fsync(2) tells it once.
    error: Option<FsError>,
    /// ... and close(2) of a descriptor that writes. A child that inherited the descriptor may be the one who closes it.
    error_at_close: Option<FsError>,
}

/// So many files with lost bytes that nobody was told of are remembered.
const UNTOLD_MAX: usize = 1024;

/// All files in use.
#[derive(Debug, Default)]
pub(super) struct Files {
    by_ino: BTreeMap<Ino, FileState>,
    handles: BTreeMap<Handle, Opened>,
    reads: BTreeMap<u64, Reading>,
    leaders: leaders::Leaders,
    barriers: barrier::Barriers,
    /// close(2) of a descriptor that writes waits for write-back.
    sync_on_close: bool,
    /// Files with writers that wait for memory.
    stalled: BTreeSet<Ino>,
    /// Files of which written bytes were lost, and nobody was told yet who asked by fsync(2): whoever opens them next is.
    untold: BTreeMap<Ino, FsError>,
    /// Inodes without a name that a leader is being told are not open here: its word holds from when it is given.
    disowned: BTreeSet<Ino>,
    dirty_bytes: usize,
    /// How often anything was written or cut here.
    writes: u64,
    /// When a region has last said that it has some of it.
    saved: Instant,
    /// When the open requests were last scanned for progress.
    refreshed: Instant,
    last: u64,
}

impl Files {
    const fn fresh(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    /// Those that live at these places.
    fn at(&self, places: Places) -> impl Iterator<Item = (&Ino, &FileState)> {
        let from = self.by_ino.range(Ino::new(Place(places.start), 0)..);
        from.take_while(move |(ino, _)| places.contains(ino.place()))
    }

    fn at_mut(&mut self, places: Places) -> impl Iterator<Item = (&Ino, &mut FileState)> {
        let from = self.by_ino.range_mut(Ino::new(Place(places.start), 0)..);
        from.take_while(move |(ino, _)| places.contains(ino.place()))
    }

    /// The call that a file's job carries out.
    pub(super) fn call_of_job(&self, ino: Ino) -> Option<CallId> {
        match &self.by_ino.get(&ino)?.job.as_ref()?.finish {
            Finish::Call(call) => Some(call.id()),
            Finish::WriteBack(_) => None,
        }
    }

    /// The call that a read is for.
    pub(super) fn call_of_read(&self, id: u64) -> Option<CallId> {
        Some(self.reads.get(&id)?.call.id())
    }

    pub(super) fn file_of_read(&self, id: u64) -> Option<Ino> {
        Some(self.reads.get(&id)?.ino)
    }

    /// A request for the file made progress at that time.
    pub(super) fn note_progress(&mut self, ino: Ino, at: Instant) {
        if let Some(file) = self.by_ino.get_mut(&ino) {
            file.saved = file.saved.max(at);
            if file.is_dirty() {
                self.saved = self.saved.max(at);
            }
        }
    }

    /// Bytes of a file are lost: all who have it open are to hear of it, and if none of them asks, whoever opens it next.
    fn lost_bytes(&mut self, ino: Ino, error: FsError) {
        self.barriers.record_loss(ino);
        for opened in self.handles.values_mut() {
            if opened.ino == ino {
                opened.error.get_or_insert(error);
                if opened.flags.write {
                    opened.error_at_close.get_or_insert(error);
                }
            }
        }
        if self.untold.len() < UNTOLD_MAX && !planted!("later_openers_not_told") {
            self.untold.entry(ino).or_insert(error);
        }
    }
}
