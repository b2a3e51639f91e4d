//! Entries of a READDIRPLUS whose attributes are not known: the kernel must list them, and believe nothing else of them.
//!
//! The protocol says that by node 0, but fuser sends the entry's inode number as its node, and C libraries skip an entry
//! whose number is 0. Attributes that were made up would replace those of an inode in use: a mapped file would lose its size.
//! So they are such as no file can have. The kernel lists the entry, refuses them (`fuse_invalid_attr`), and sends a FORGET
//! for the lookup that it did not count. Owns those attributes, and which FORGETs therefore mean nothing.

use std::collections::HashMap;
use std::time::UNIX_EPOCH;

use fuser::{FileAttr, INodeNo};
use parking_lot::Mutex;
use polyfs_schema::attr::FileKind;

use crate::protocol::convert::file_type;

/// More than this are not remembered: then it starts anew.
const INODES_MAX: usize = 1 << 16;

/// Of which the kernel takes the number and the kind, for the listing alone.
pub(crate) fn attr(number: INodeNo, kind: FileKind) -> FileAttr {
    FileAttr {
        ino: number,
        size: u64::MAX,
        blocks: 0,
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind: file_type(kind),
        perm: 0,
        nlink: 0,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: 4096,
        flags: 0,
    }
}

/// How many FORGETs are to come for each inode that the kernel has not forgotten.
#[derive(Debug, Default)]
pub(crate) struct Placeholders(Mutex<HashMap<u64, u32>>);

impl Placeholders {
    /// An entry goes to the kernel with [`attr`].
    pub(crate) fn listed(&self, inode: INodeNo) {
        let mut all = self.0.lock();
        if all.len() >= INODES_MAX {
            all.clear();
        }
        *all.entry(inode.0).or_default() += 1;
    }

    /// Whether a FORGET is one of those.
    pub(crate) fn explains_forget(&self, inode: INodeNo) -> bool {
        let mut all = self.0.lock();
        let Some(count) = all.remove(&inode.0) else {
            return false;
        };
        all.extend((count > 1).then(|| (inode.0, count - 1)));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_listing_explains_one_forget() {
        let placeholders = Placeholders::default();
        placeholders.listed(INodeNo(7));
        placeholders.listed(INodeNo(7));
        let explained = [8, 7, 7, 7].map(|number| placeholders.explains_forget(INodeNo(number)));
        assert_eq!(explained, [false, true, true, false]);
    }
}
