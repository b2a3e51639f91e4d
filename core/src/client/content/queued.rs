//! The calls that wait in a file's queue for a lease.

use bytes::Bytes;

use crate::attr::SetAttr;
use crate::client::port::CallId;
use crate::request::{LeaseKind, MetaOp};
use crate::vfs::{AllocateMode, Handle, Reply, SeekWhat};

/// A call that needs a lease.
#[derive(Clone, Debug)]
pub(super) enum ContentCall {
    Read {
        id: CallId,
        offset: u64,
        size: u32,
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
        reply: Option<Reply>,
    },
    /// Write back, then change attributes.
    SetAttr {
        id: CallId,
        set: SetAttr,
    },
    /// Write back, then change an extended attribute that does not outlive a write.
    SetXattr {
        id: CallId,
        op: MetaOp,
    },
    Allocate {
        id: CallId,
        offset: u64,
        len: u64,
        mode: AllocateMode,
    },
    Seek {
        id: CallId,
        offset: u64,
        what: SeekWhat,
    },
    /// Returns the attributes by which the kernel validates its pages.
    Revalidate {
        id: CallId,
    },
}

impl ContentCall {
    pub(super) const fn id(&self) -> CallId {
        match self {
            Self::Read { id, .. }
            | Self::Write { id, .. }
            | Self::SetSize { id, .. }
            | Self::SetAttr { id, .. }
            | Self::SetXattr { id, .. }
            | Self::Allocate { id, .. }
            | Self::Seek { id, .. }
            | Self::Revalidate { id } => *id,
        }
    }

    pub(super) const fn needs(&self) -> LeaseKind {
        match self {
            Self::Read { .. } | Self::Seek { .. } | Self::Revalidate { .. } => LeaseKind::Shared,
            Self::Write { .. }
            | Self::SetSize { .. }
            | Self::SetAttr { .. }
            | Self::SetXattr { .. }
            | Self::Allocate { .. } => LeaseKind::Exclusive,
        }
    }
}
