//! The inputs and outputs of the state machine. `T` is the adapter's continuation of a request.

use alloc::vec::Vec;
use core::ops::Range;

use polyfs_schema::planted;
use polyfs_schema::vfs::{Handle, OpenFlags};

use crate::mask::{Condition, Mask};
use crate::ranges::Ranges;

/// The properties of the kernel.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The page size.
    pub page_bytes: u64,
    /// The kernel divides a large write into requests of at least this size, and a remainder.
    pub request_bytes: u64,
    /// The kernel writes dirty pages back before a direct read (Linux 6.6).
    pub flushes_before_direct_io: bool,
    /// An invalidation waits for write-back that is under way. Older kernels write from a copy of the page.
    pub awaits_write_back: bool,
    /// How many direct reads and writes may wait for invalidations. Asynchronous ones use the kernel's background slots, which the
    /// write-back and read-ahead that an invalidation waits for also need.
    pub waiting_writes_max: usize,
}

/// What the client knows of a file at the moment of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Content {
    /// The size, including buffered writes.
    pub size: u64,
    /// Changes when the client finds that another mount has changed the content, or loses a write.
    pub generation: u64,
    /// The inode's change number.
    pub change: u64,
    /// No other mount can change the content now.
    pub is_leased: bool,
    /// The client can apply a write without returning or requesting a lease.
    pub accepts_writes: bool,
    /// Mode, owner and group.
    pub permissions: (u16, u32, u32),
}

/// The ID of a kernel request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestId(pub u64);

/// The ID of an [`Action::DropPages`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobId(pub(crate) u64);

/// The origin of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The thread's ID, or 0 if it is outside the mount's PID namespace.
    pub thread: u32,
    /// The open file that the request names.
    pub handle: Option<Handle>,
}

impl Caller {
    /// Whether this is known to be `thread`.
    pub(crate) const fn is_thread(self, thread: u32) -> bool {
        thread != 0 && self.thread == thread
    }
}

/// How a file was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenMode {
    /// Its writes bypass the page cache.
    pub writes_directly: bool,
    /// It can be mapped for writing.
    pub can_dirty: bool,
    /// The client makes each write durable.
    pub is_synchronous: bool,
    /// It writes directly, but was opened without O_APPEND.
    pub writes_at_offsets: bool,
}

impl OpenMode {
    /// Whether a handle bypasses the page cache. Unless `maps_direct_files`, it then cannot be mapped as shared.
    ///
    /// A write through the cache points at a page that the kernel can still zero, so only a handle that reads uses it. Through
    /// the cache, the kernel also puts an append where it believes the end to be, and completes a short O_DIRECT read.
    #[must_use]
    pub fn is_direct(flags: OpenFlags, maps_direct_files: bool) -> bool {
        match (flags.read, flags.write) {
            (false, true) => !planted!("write_only_handle_cached"),
            (true, true) => flags.direct || (flags.append && maps_direct_files),
            (_, false) => flags.direct && maps_direct_files,
        }
    }

    /// The mode of a new handle.
    #[must_use]
    pub fn new(flags: OpenFlags, maps_direct_files: bool) -> Self {
        let writes_directly = flags.write && Self::is_direct(flags, maps_direct_files);
        Self {
            writes_directly,
            can_dirty: flags.read && flags.write,
            is_synchronous: flags.sync || flags.direct,
            writes_at_offsets: writes_directly && !flags.append,
        }
    }

    /// Whether its writes depend on the size that they find under the inode's lock, if it can write.
    pub(crate) const fn relies_on_size(self) -> bool {
        !self.writes_directly || self.writes_at_offsets
    }
}

/// A request that reads or changes content. Ranges are in bytes, as the kernel computed them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Access {
    /// A READ into the page cache. Its pages are locked until the reply.
    Fill(Range<u64>),
    /// A READ that bypasses the page cache.
    DirectRead(Range<u64>),
    /// A WRITE of pages that a mapping has dirtied.
    WriteBack(Range<u64>),
    /// Any other WRITE.
    Write {
        /// Where the kernel believes that the bytes go.
        range: Range<u64>,
        /// They go to the real end of the file instead.
        is_append: bool,
        /// They bypass the page cache. Otherwise they are in it already.
        is_direct: bool,
    },
    /// FALLOCATE, or the destination of COPY_FILE_RANGE.
    Allocate {
        /// The affected range.
        range: Range<u64>,
        /// Its existing bytes are replaced.
        overwrites: bool,
        /// The file grows to its end.
        extends: bool,
    },
    /// A SETATTR with this size, or an OPEN with O_TRUNC on a connection that has negotiated `FUSE_ATOMIC_O_TRUNC`.
    Truncate(u64),
}

/// How the client's call for an [`Access`] ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It failed, but may have taken effect.
    Failed,
    /// A write has changed nothing, and the adapter begins it again.
    Postponed,
    /// It succeeded for this many bytes. A truncation has none.
    Done(u64),
    /// An OPEN with O_TRUNC succeeded.
    Opened(Handle),
}

/// A reply that lets the kernel or a program rely on a file's size. The number is the size in the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Report {
    /// GETATTR for stat(2) or a permission check.
    Stat(u64),
    /// GETATTR before a read, or for SEEK_END.
    Read(u64),
    /// LOOKUP.
    Entry(u64),
    /// SETATTR without a size, or LINK. The kernel never ignores these.
    Set(u64),
    /// CREATE, with the new handle as its caller. The kernel never ignores it, and may not have the inode yet.
    Created(u64),
    /// A request that [`Action::Refresh`] has caused.
    Refresh(u64),
    /// OPEN, which has no size.
    Opened,
    /// A granted lock, which has no size.
    Locked,
    /// The request that [`crate::PageCache::poll_inode_lock`] has caused, which has no size.
    InodeLocked,
    /// GETATTR that is known to be for SEEK_END, whose caller holds the inode's lock.
    End(u64),
}

impl Report {
    pub(crate) const fn size(self) -> Option<u64> {
        match self {
            Self::Stat(size)
            | Self::Read(size)
            | Self::End(size)
            | Self::Entry(size)
            | Self::Set(size)
            | Self::Created(size)
            | Self::Refresh(size) => Some(size),
            Self::Opened | Self::Locked | Self::InodeLocked => None,
        }
    }
}

/// An input for one file.
#[derive(Debug)]
pub enum Event<T> {
    /// The kernel is about to receive a handle.
    Opened {
        /// The new handle.
        handle: Handle,
        /// How it was opened.
        mode: OpenMode,
        /// The reply has `FOPEN_KEEP_CACHE`.
        keeps_pages: bool,
    },
    /// An earlier process has opened this handle, so nothing is known about the kernel's state.
    Inherited(Handle, OpenMode),
    /// That process may have seen the last page zeroed under a write whose request has yet to arrive.
    InheritedZeroedEnd,
    /// RELEASE.
    Released(Handle),
    /// FORGET.
    Forgotten,
    /// An access has arrived. When it is resumed, the adapter calls the client.
    Begin(RequestId, Caller, Access, T),
    /// That call has ended. When it is resumed, the adapter replies.
    Finish(RequestId, Outcome, T),
    /// A reply is ready. When it is resumed, the adapter sends it.
    Report(Caller, Report, T),
    /// The client needs all pages written back and dropped.
    Purge,
    /// The same while no request is being read, so that the end of an append cannot be awaited.
    PurgeForUpgrade,
    /// The client has received [`Action::Purged`].
    PurgeAcknowledged,
    /// An [`Action::DropPages`] has dropped its ranges, and waits for the lock of its tail.
    Stalled(JobId),
    /// An [`Action::DropPages`] has ended.
    Dropped(JobId),
    /// An [`Action::RaiseSize`] has taken effect.
    Raised,
    /// An [`Action::Refresh`] has ended, with the kernel's size afterwards if the file could be reached.
    Refreshed(Option<u64>),
    /// An [`Action::Measure`] has ended, with the kernel's size if the file could be reached.
    Measured(Option<u64>),
    /// An [`Action::Poll`] has ended.
    Polled,
    /// A timer has expired.
    Tick,
    /// FSYNC, a COPY_FILE_RANGE into the file, or a truncation that will be refused has arrived. Its caller holds the inode's
    /// lock, and has waited for all write-back.
    Synced,
    /// A request to lock or unlock has arrived.
    Locking(Caller),
    /// GETXATTR of `security.capability`, which precedes a program's truncation but not a [`Rollback`].
    PrivilegesChecked,
    /// The reply that is being sent lets a program write with this handle.
    Writable(Handle),
    /// The system call for [`crate::PageCache::poll_inode_lock`] has ended.
    InodeUnlocked,
}

/// An output for the file of the event.
#[derive(Debug)]
pub enum Action<T> {
    /// A request may proceed.
    Resume(T, Permit),
    /// Invalidate pages, which writes dirty ones back.
    DropPages {
        /// Names it in [`Event::Stalled`] and [`Event::Dropped`].
        job: JobId,
        /// Whole pages. An end of `u64::MAX` stands for the end of the file.
        ranges: Vec<Range<u64>>,
        /// One more page, which a write may keep locked until its reply.
        tail: Option<Range<u64>>,
        /// Threads that may hold a dropped page inside read(2). The job ends once each has run.
        readers: Vec<u32>,
        /// Finally, wait until the write-backs that the kernel has queued have begun.
        drains: bool,
    },
    /// Raise the kernel's size to at least this many bytes.
    RaiseSize(u64),
    /// Stat the file through the mount, which is the only way to lower the kernel's size and know it.
    Refresh,
    /// Read the kernel's size without a request, for a few milliseconds or until it has this value.
    Measure(u64),
    /// Make the client fetch the file's attributes.
    Poll,
    /// Acknowledge [`Event::Purge`] to the client.
    Purged {
        /// The number of requests that this answers.
        requests: u32,
        /// No page is cached. Without a lease, only the pages from before the requests may be gone.
        is_empty: bool,
    },
}

/// The conditions under which a request proceeds.
#[derive(Clone, Debug, Default)]
pub struct Permit {
    /// The size that the reply must have, in place of its own.
    pub size: Option<u64>,
    /// The kernel must not store the reply, so its attributes are to be invalidated first.
    pub is_outdated: bool,
    /// The reply may have a timeout.
    pub is_cacheable: bool,
    /// At the start of a buffered write: its bytes that extend a page which a mapping may have dirtied. A write-back zeroes
    /// them in the cache, and also in the request if the mount has not read that yet. The page is dropped before the reply.
    pub exposed: Option<Range<u64>>,
    /// At the end of a buffered write: the last page has been written back or truncated since the end of the previous one.
    pub was_end_zeroed: bool,
    /// At the start of a write without O_APPEND: its offset is the kernel's size, so it may have `RWF_APPEND`.
    pub may_append: bool,
    pub(crate) masks: Vec<Mask>,
}

impl Permit {
    /// For a write-back that has outlived a purge: it must fail unless the file, once leased, has this generation.
    #[must_use]
    pub fn generation(&self) -> Option<u64> {
        let generations = self.masks.iter().filter_map(|mask| match mask.condition {
            Condition::ChangedSince(generation) => Some(generation),
            Condition::Always | Condition::Zeroed => None,
        });
        generations
            .min()
            .filter(|_| !planted!("late_write_back_accepted"))
    }

    /// The parts of a write-back at `offset` that are to be written, as ranges of `data`.
    #[must_use]
    pub fn parts(&self, offset: u64, data: &[u8]) -> Vec<Range<usize>> {
        let end = offset + data.len() as u64;
        let index = |at: u64| usize::try_from(at.clamp(offset, end) - offset).expect("in `data`");
        let indices = |range: &Range<u64>| index(range.start)..index(range.end);
        let mut parts = Ranges::of(offset..end);
        for mask in self
            .masks
            .iter()
            .filter(|_| !planted!("write_back_unmasked"))
        {
            let applies = match mask.condition {
                Condition::Always => true,
                Condition::Zeroed => data[indices(&mask.range)].iter().all(|byte| *byte == 0),
                Condition::ChangedSince(_) => false,
            };
            if applies {
                parts.remove(&mask.range);
            }
        }
        parts.iter().map(indices).collect()
    }
}

/// Whether a truncation is the kernel's own, after a failed asynchronous write (`fuse_do_truncate`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rollback {
    /// It is a program's.
    No,
    /// It is a program's, unless the caller's system call shows otherwise.
    Unlikely,
    /// It is the kernel's if the write failed before it reached the mount. Or the kernel has spared a program's truncation
    /// the check of privileges, as it may after a buffered write.
    Possible,
    /// It follows a failed direct write, and names the kernel's size.
    Likely,
}
