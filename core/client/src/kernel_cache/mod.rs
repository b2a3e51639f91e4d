//! The rules by which the kernel may cache names and listings (P11).
//!
//! The kernel checks a directory's attributes before it uses a cached name in it, or starts a cached listing of it. Those
//! attributes are coherent, so both caches are validated whenever the mount reports them. Recalls never wait for either.

pub mod listings;
pub mod names;

use polyfs_schema::attr::Attr;
use polyfs_schema::place::Ino;
use polyfs_schema::time::Timestamp;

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
