//! The calls that wait in a file's queue for a lease.

use alloc::boxed::Box;

use bytes::Bytes;
use polyfs_schema::attr::SetAttr;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{LeaseKind, MetaOp};
use polyfs_schema::vfs::{AllocateMode, CopySource, Handle, Reply, SeekWhat};

use crate::disk_cache::FileVersion;
use crate::port::CallId;

/// A call that needs a lease.
#[derive(Clone, Debug)]
pub(in crate::content) enum ContentCall {
    Read {
        id: CallId,
        offset: u64,
        size: u32,
        /// The result of an attempt that outlasted its lease. It is valid if the next lease shows the same version.
        fetched: Option<Box<(FileVersion, Bytes)>>,
    },
    Write {
        id: CallId,
        handle: Handle,
        offset: Option<u64>,
        data: Bytes,
        mapped: bool,
    },
    /// Sets the size, then other attributes. A truncating open supplies its own reply.
    SetSize {
        id: CallId,
        size: u64,
        set: SetAttr,
        /// It is the truncation of an open for writing with O_TRUNC.
        is_of_open: bool,
        reply: Option<Reply>,
    },
    /// Write back, then change attributes.
    SetAttr { id: CallId, set: SetAttr },
    /// Write back, then change an extended attribute that does not outlive a write.
    SetXattr { id: CallId, op: MetaOp },
    Allocate {
        id: CallId,
        offset: u64,
        len: u64,
        mode: AllocateMode,
    },
    /// A copy in its source's queue.
    CopyFrom(CopyCall),
    /// A copy in its destination's queue.
    CopyTo(CopyCall),
    Seek {
        id: CallId,
        offset: u64,
        what: SeekWhat,
    },
    /// Returns the attributes by which the kernel validates its pages.
    Revalidate { id: CallId },
}

impl ContentCall {
    pub(in crate::content) const fn id(&self) -> CallId {
        match self {
            Self::Read { id, .. }
            | Self::Write { id, .. }
            | Self::SetSize { id, .. }
            | Self::SetAttr { id, .. }
            | Self::SetXattr { id, .. }
            | Self::Allocate { id, .. }
            | Self::CopyFrom(CopyCall { id, .. })
            | Self::CopyTo(CopyCall { id, .. })
            | Self::Seek { id, .. }
            | Self::Revalidate { id } => *id,
        }
    }

    pub(in crate::content) const fn needs(&self) -> LeaseKind {
        match self {
            Self::Read { .. } | Self::CopyFrom(_) | Self::Seek { .. } | Self::Revalidate { .. } => {
                LeaseKind::Shared
            }
            Self::Write { .. }
            | Self::SetSize { .. }
            | Self::SetAttr { .. }
            | Self::SetXattr { .. }
            | Self::CopyTo(_)
            | Self::Allocate { .. } => LeaseKind::Exclusive,
        }
    }
}

/// A copy of `len` bytes to `offset` in `target`.
#[derive(Clone, Copy, Debug)]
pub(in crate::content) struct CopyCall {
    pub(in crate::content) id: CallId,
    pub(in crate::content) source: CopySource,
    pub(in crate::content) target: Ino,
    pub(in crate::content) handle: Handle,
    pub(in crate::content) offset: u64,
    pub(in crate::content) len: u64,
    /// The source has no chunks in the range. Known once the job starts.
    pub(in crate::content) is_hole: bool,
}

impl CopyCall {
    pub(in crate::content) const fn end(&self) -> u64 {
        self.offset + self.len
    }
}
