//! Keeps the kernel's pages of a file across the mount's own buffered writes (P11).
//!
//! The kernel drops all pages when it learns a new mtime, although those writes are in them, or the mount has dropped the pages
//! that lack them. So it keeps
//! getting the mtime from before them, until the content changes in any other way. If it never stored that mtime, it drops the
//! pages once, as it would have anyway.

use polyfs_schema::attr::Attr;
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::time::Timestamp;

use crate::kernel_cache::{AttrReply, AttrRequest};

/// While the mtime is held back, the kernel cannot cache attributes. Without a write, that ends after this many requests and
/// one more per page: by then they have cost about as much as reading the file again.
const REQUESTS_MIN: u64 = 4096;

/// The attributes that the kernel checks permissions with: mode, owner and group.
type Permissions = (u16, u32, u32);

const fn permissions(attr: &Attr) -> Permissions {
    (attr.mode, attr.uid, attr.gid)
}

/// One file's state.
#[derive(Debug, Default)]
pub(in crate::content) struct OwnWrites {
    /// The mtime before the current run of buffered writes.
    held_mtime: Option<Timestamp>,
    /// Requests for attributes since the last write.
    requests: u64,
    /// A program has read through the page cache under this lease.
    is_read: bool,
    /// A read-write handle has been opened, through which a program can map the pages of its writes without a request.
    pub(in crate::content) may_be_mapped: bool,
    /// A mapping has been written back, and may still exist. Dropping a page would lose a direct read into it.
    pub(in crate::content) is_mapped: bool,
    permissions: Option<Permissions>,
    /// The kernel may lack a size or permissions that its own writes did not cause, so it must store every reply.
    may_lack_attrs: bool,
}

impl OwnWrites {
    /// The file's first handle is opened. The kernel has just looked it up.
    pub(super) fn on_first_open(&mut self, attr: Option<&Attr>) {
        self.permissions = attr.map(permissions);
        self.may_lack_attrs = false;
    }

    pub(super) const fn holds_mtime(&self) -> bool {
        self.held_mtime.is_some()
    }

    /// A write leaves no stale page in the kernel. `mtime` is the file's before that.
    pub(super) fn on_cached_write(&mut self, mtime: Timestamp) {
        self.held_mtime.get_or_insert(mtime);
        self.requests = 0;
    }

    /// The kernel gets the true mtime from now on.
    pub(in crate::content) const fn release_mtime(&mut self) {
        self.held_mtime = None;
    }

    pub(super) const fn on_new_lease(&mut self) {
        (self.held_mtime, self.is_read) = (None, false);
    }

    /// The content has changed without the kernel's knowledge.
    pub(super) const fn on_stale(&mut self, is_open: bool) {
        self.held_mtime = None;
        self.may_lack_attrs |= is_open;
    }

    /// Decides how the kernel gets these attributes.
    pub(in crate::content) fn reply(&mut self, request: AttrRequest, attr: &Attr) -> AttrReply {
        self.is_read |= request == AttrRequest::Read;
        self.may_lack_attrs |=
            *self.permissions.get_or_insert(permissions(attr)) != permissions(attr);
        self.requests += u64::from(!self.is_mapped || request == AttrRequest::Read);
        let is_used = self.is_read || self.may_be_mapped || self.is_mapped;
        let pays = is_used && self.requests <= REQUESTS_MIN + attr.size / PAGE_BYTES as u64;
        match (self.held_mtime.filter(|_| pays), request) {
            // The kernel may never have stored the held mtime, as after a direct write, and would then drop the pages once.
            (Some(_), _) if self.is_mapped && !self.may_lack_attrs => AttrReply::Unstored,
            (Some(mtime), AttrRequest::Read | AttrRequest::Entry) => AttrReply::WithMtime(mtime),
            (Some(_), AttrRequest::Stat) if !self.may_lack_attrs => AttrReply::Unstored,
            (Some(_), AttrRequest::Stat) | (None, _) => {
                self.release_mtime();
                AttrReply::Current
            }
        }
    }
}
