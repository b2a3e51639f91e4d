//! The rules by which the kernel may cache names and listings, and how it gets a file's attributes (P11).
//!
//! The kernel checks a directory's attributes before it uses a cached name in it, or starts a cached listing of it. Those
//! attributes are coherent, so both caches are validated whenever the mount reports them. Recalls never wait for either.

pub mod listings;
pub mod names;

use polyfs_schema::attr::Attr;
use polyfs_schema::place::Ino;
use polyfs_schema::time::Timestamp;

/// Why the kernel requests a regular file's attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttrRequest {
    /// To validate cached pages, or to find the end of the file.
    Read,
    /// With a lookup or a listing.
    Entry,
    /// For stat(2) or a permission check. Only this reply reaches a program.
    Stat,
}

/// How the kernel gets them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttrReply {
    /// As they are. If mtime or size have changed, it drops the file's pages.
    Current,
    /// With this earlier mtime and no timeout, so that it keeps the pages and asks again for stat(2).
    WithMtime(Timestamp),
    /// After an invalidation of its attributes, which must precede all later outputs of the client. It then passes the reply
    /// to the program without storing it.
    Unstored,
}

/// What a mount knows of a file in use. Successive values never go back in time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileVersion {
    /// The latest attributes, including buffered writes.
    pub attr: Attr,
    /// Changes when the mount finds that another has changed the content, or loses a write.
    pub generation: u64,
    /// No other mount can change the content now.
    pub is_leased: bool,
    /// A write needs no other lease than the one that the mount holds.
    pub accepts_writes: bool,
}

/// Changes with every change of a directory or its entries, provided that it lies in one region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirVersion {
    change: u64,
    entries: u64,
    mtime: Timestamp,
    ctime: Timestamp,
    parent: Ino,
}

impl DirVersion {
    /// The version that a directory's attributes describe.
    #[must_use]
    pub const fn of(attr: &Attr) -> Self {
        Self {
            change: attr.change,
            entries: attr.size,
            mtime: attr.mtime,
            ctime: attr.ctime,
            parent: attr.parent,
        }
    }
}

#[cfg(test)]
mod tests;
