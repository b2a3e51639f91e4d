//! What the kernel caches of a file: whether its pages show the content that this mount's lease is about (P11).
//!
//! Owns the proof, not the pages. The kernel drops all pages of a file when it opens it without being told to keep them;
//! a call through that open file shows that it has. From then on, and as long as nobody else changes the content, what it
//! caches came from answers under leases of that content, or was written through this mount.
//!
//! ```text
//!  content as known changes ─▶ unproven ─open, without "keep"─▶ the kernel drops ─call by that handle─▶ proven ─▶ "keep"
//!                    └─ files open here: before it reads again the kernel is told of another time, and drops
//! ```

use core::time::Duration;

use super::file::{ContentCall, FileState, RecallStage, Recalling};
use crate::attr::Attr;
use crate::client::Client;
use crate::client::ops::Single;
use crate::client::port::{CallId, Output};
use crate::client::timers::Wake;
use crate::error::FsError;
use crate::limits::PAGE_BYTES;
use crate::place::Ino;
use crate::planted;
use crate::request::{LeaseKind, MetaQuery, RecallKind};
use crate::time::{Instant, Now};
use crate::vfs::{Handle, Reply};

/// The kernel's pages of one file.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pages {
    /// Names the stretch of time in which only this mount changed the content.
    pub(super) stretch: u64,
    /// They are of this stretch.
    proven: bool,
    /// Invalidations under way.
    dropping: u32,
    /// One of them that the kernel has yet to be told of.
    put_off: Option<PutOff>,
    /// Reads were answered meanwhile: what they brought in may be there still.
    refilled: bool,
    /// So often was that for one recall.
    refills: u32,
    /// A program may have changed some through a mapping, and the kernel not have told yet.
    pub(super) mapped: bool,
    /// What such programs have read of it: where that was a hole there may be data by now.
    pub(super) touched: Option<(u64, u64)>,
    /// Others have changed the content since, perhaps: those pages must not come back.
    pub(super) overtaken: bool,
    /// They may be of an earlier one, with files open here.
    stale: bool,
    /// When the kernel was last made to drop them by another time. Until it has come to that answer nothing may make it
    /// ignore it.
    told_stale: Option<Instant>,
}

/// An invalidation takes a page the moment that its read is answered, often before the program has copied it. That reads again, and
/// again. But a lease is kept until the operation that asked for it is done (P8): so the invalidation comes a little later.
#[derive(Clone, Copy, Debug)]
struct PutOff {
    since: Instant,
    until: Instant,
}

/// An invalidation waits so long at most for a read,
const READ_AWAITED: Duration = Duration::from_millis(400);
/// and then as long again as it has, up to this, for the program.
const COPY_AWAITED: Duration = Duration::from_millis(5);

/// A recall does not wait for ever for a program that reads on and on.
const REFILLS_MAX: u32 = 3;
/// Where a mapping may be written through it waits longer: what is stored there meanwhile could not be saved any more.
const REFILLS_OF_WRITERS_MAX: u32 = 30;

/// The kernel comes to an answer within this.
const TOLD: Duration = Duration::from_secs(1);

/// Added to a time of change, within its second: no clock steps by so much, so the kernel sees that it is another.
const OTHER_NANOS: u32 = 500_000_007;

impl Client {
    /// Whether the kernel may keep what it caches of a file that is being opened.
    #[must_use]
    pub fn keeps_pages(&self, now: Now, handle: Handle) -> bool {
        let file = self
            .files
            .handles
            .get(&handle)
            .filter(|opened| !opened.directory)
            .and_then(|opened| self.files.by_ino.get(&opened.ino));
        file.is_some_and(|file| {
            let proven = file.pages.proven || planted!("pages_kept_unproven");
            proven && file.shows(now.mono)
        })
    }

    /// Whether what is known here of the content of an open file may be shown until then, and nothing of it is on its way.
    pub(in super::super) fn shows_still(&self, ino: Ino, until: Instant) -> bool {
        let file = self.files.by_ino.get(&ino);
        let shows = file.is_some_and(|file| {
            let told = file.pages.told_stale.is_none_or(|told| told + TOLD < until);
            file.is_quiet() && !file.pages.stale && told && file.shows(until)
        });
        shows && !self.tasks.opens(ino)
    }

    /// A call by a handle: the kernel has opened it.
    pub(in super::super) fn used(&mut self, handle: Handle) {
        if let Some(opened) = self.files.handles.get(&handle)
            && let Some(file) = self.files.by_ino.get_mut(&opened.ino)
            && file.pages.stretch == opened.stretch
        {
            file.pages.proven = true;
            file.pages.stale = false;
            file.pages.overtaken = false;
        }
    }

    /// Somebody else changed the content, or what was written here is lost: the kernel's pages show what is not there.
    pub(super) fn pages_outdated(&mut self, ino: Ino) {
        let stretch = self.files.fresh();
        let file = self.file(ino);
        file.pages.stretch = stretch;
        file.pages.proven = false;
        // Before any content was known here, no page came in by a file that is open now.
        if file.opens > 0 && file.content.attr.is_some() {
            file.pages.stale = true;
        }
    }

    /// Somebody else changed the content, and the kernel had not dropped its pages before.
    pub(super) fn pages_overtaken(&mut self, ino: Ino) {
        let pages = &mut self.file(ino).pages;
        pages.overtaken |= core::mem::take(&mut pages.mapped) && !planted!("overtaken_saved");
        self.pages_outdated(ino);
    }

    /// The size of a file in use as this mount last knew it, buffered writes included.
    #[must_use]
    pub fn cached_size(&self, ino: Ino) -> Option<u64> {
        Some(self.files.by_ino.get(&ino)?.content.size)
    }

    pub(super) fn is_dropping_pages(&self, ino: Ino) -> bool {
        self.files
            .by_ino
            .get(&ino)
            .is_some_and(|file| file.pages.dropping > 0)
    }

    /// Makes the kernel drop its pages.
    pub(super) fn drop_pages(&mut self, ino: Ino) {
        let since = self.now.mono;
        let file = self.file(ino);
        if file.pages.put_off.is_none() {
            // Not every time: who stores through a mapping all the while would never be found without a page.
            let waits = file.reads > 0
                && file.pages.refills < REFILLS_MAX
                && !planted!("pages_taken_from_reader");
            let until = if waits { since + READ_AWAITED } else { since };
            file.pages.dropping += 1;
            file.pages.put_off = Some(PutOff { since, until });
        }
        self.invalidate_when_due(ino);
    }

    /// Tells the kernel what was put off, when it is time.
    pub(super) fn invalidate_when_due(&mut self, ino: Ino) {
        let now = self.now.mono;
        let pages = &mut self.file(ino).pages;
        match pages.put_off {
            Some(PutOff { until, .. }) if now < until => self.timers.set(until, Wake::File(ino)),
            Some(_) => {
                (pages.put_off, pages.refilled) = (None, false);
                self.out.push_back(Output::Invalidate { ino });
            }
            None => {}
        }
    }

    /// The kernel has dropped its pages; true when that was the last time it was told to.
    pub(super) fn pages_dropped(&mut self, ino: Ino) -> bool {
        let now = self.now.mono;
        let Some(file) = self.files.by_ino.get_mut(&ino) else {
            return false;
        };
        file.pages.dropping = file.pages.dropping.saturating_sub(1);
        if file.pages.dropping > 0 {
            return false;
        }
        let refilled = core::mem::take(&mut file.pages.refilled);
        let recall = file.lease.recall;
        let waits = recall.is_some_and(|recall| recall.stage == RecallStage::Invalidating);
        let refills_max = match file.least() {
            LeaseKind::Exclusive => REFILLS_OF_WRITERS_MAX,
            LeaseKind::Shared => REFILLS_MAX,
        };
        if refilled && waits && file.serves_kernel(now) && file.pages.refills < refills_max {
            file.pages.refills += 1;
            self.drop_pages(ino);
            return false;
        }
        file.pages.refills = 0;
        file.pages.mapped &= refilled;
        true
    }

    /// Before it reads what it caches, the kernel asks whether size and time of change are still the same: under a lease
    /// nobody else need be asked.
    pub(in super::super) fn revalidate(&mut self, id: CallId, ino: Ino, handle: Handle) {
        self.used(handle);
        match self.allowed(handle, ino, false) {
            Ok(()) => self.enqueue(ino, ContentCall::Look { id }),
            Err(FsError::Io) => self.reply(id, Err(FsError::Io)),
            Err(_) => self.start_call(id, Single::query(MetaQuery::GetAttr { ino })),
        }
    }

    /// A call is told these attributes.
    pub(in super::super) fn note_shown(&mut self, attr: &Attr) {
        if let Some(file) = self.files.by_ino.get_mut(&attr.ino)
            && file.content.shown.as_ref().map(|shown| shown.change) < Some(attr.change)
        {
            file.content.shown = Some(attr.clone());
        }
    }

    /// Attributes as a call is told them: with what this mount has written, whose time has been seen then. If that was left
    /// behind because nobody looked, it is committed now.
    pub(in super::super) fn told(&mut self, attr: Attr) -> Attr {
        let attr = self.with_dirty(attr);
        if let Some(file) = self.files.by_ino.get_mut(&attr.ino) {
            file.content.seen = file.content.seen.max(attr.mtime);
            if file.owes_time() {
                file.back.want_all();
                self.timers.set(self.now.mono, Wake::File(attr.ino));
            }
        }
        attr
    }

    pub(super) fn look(&mut self, id: CallId, ino: Ino) {
        let now = self.now.mono;
        let file = self.file(ino);
        let stale = core::mem::take(&mut file.pages.stale);
        if stale {
            file.pages.told_stale = Some(now);
        }
        // What the kernel was told last, lest it sees times go to and fro.
        let attr = file.content.latest().cloned();
        let mut attr = attr.expect("a lease comes with attributes");
        // An invalidation would make the kernel ignore this very answer (fuse_change_attributes), its size included. It
        // drops what it caches by itself when the time is not what it was; nobody else is shown this answer.
        if stale {
            self.note_shown(&attr);
            attr.mtime.nanos = (attr.mtime.nanos + OTHER_NANOS) % 1_000_000_000;
        }
        self.reply(id, Ok(Reply::Attr(attr)));
    }
}

impl FileState {
    /// The kernel gets pages, or may still have some: a program that has the file open for writing may change them.
    pub(super) fn has_pages(&mut self) {
        self.pages.refilled = true;
        self.pages.mapped |= self.writers > 0;
    }

    /// The kernel reads pages: one that a program stores into through a mapping was read before, or written.
    pub(super) fn reads_pages(&mut self, from: u64, to: u64) {
        self.has_pages();
        let pages = [from, to].map(|at| at % PAGE_BYTES as u64) == [0, 0];
        if self.writers > 0 && pages {
            let (first, last) = self.pages.touched.unwrap_or((from, to));
            self.pages.touched = Some((first.min(from), last.max(to)));
        }
    }

    /// A read is answered.
    pub(super) fn pages_read(&mut self, now: Instant) {
        if let Some(PutOff { since, until }) = &mut self.pages.put_off {
            *until = (*until).min(now + now.since(*since).min(COPY_AWAITED));
        }
    }

    /// Nobody has it open for writing any more: the kernel has brought back all that was changed.
    pub(super) fn unmapped(&mut self) {
        self.pages.mapped = false;
        self.pages.touched = None;
        self.pages.overtaken = false;
    }

    /// Whether what is known here of the content may be shown.
    fn shows(&self, now: Instant) -> bool {
        let leaves = |recall: Recalling| recall.want != RecallKind::Flush;
        self.allows(self.least(), now) && !self.lease.recall.is_some_and(leaves)
    }
}
