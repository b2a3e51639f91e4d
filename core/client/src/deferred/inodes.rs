//! The inodes whose current state only this mount knows. Each change here mirrors what the region will apply.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::attr::{
    Attr, FileKind, MODE_ALL, MODE_SGID, NewInode, SetAttr, SetTime, without_set_id,
};
use polyfs_schema::limits::BLOCK_BYTES;
use polyfs_schema::place::{Bucket, Ino, Place, Salt};
use polyfs_schema::time::{Instant, Timestamp};

/// The most content that is kept for reading after it has entered the queue.
const CACHED_BYTES_MAX: usize = 16 << 20;
/// Inline content is allocated in these units.
const SECTOR_BYTES: u64 = 512;

#[derive(Debug)]
pub(super) struct Inode {
    pub(super) attr: Attr,
    /// It was created under the lease, and so has neither extended attributes nor a content lease.
    pub(super) is_new: bool,
    /// Appends are still buffered here.
    pub(super) is_writable: bool,
    /// The content number of a new inode (P8), or 0 until its creation has committed.
    pub(super) content_number: u64,
    /// The content or link target, unless it is in a buffer or not cached.
    content: Option<Bytes>,
}

impl Inode {
    pub(super) const fn existing(attr: Attr) -> Self {
        Self {
            attr,
            is_new: false,
            is_writable: false,
            content_number: 0,
            content: None,
        }
    }

    pub(super) fn new(
        (ino, salt): (Ino, Salt),
        new: &NewInode,
        parent: &Attr,
        time: Timestamp,
    ) -> Self {
        let is_dir = new.kind == FileKind::Directory;
        let inherits = parent.mode & MODE_SGID != 0;
        let attr = Attr {
            mode: if inherits && is_dir {
                new.mode | MODE_SGID
            } else {
                new.mode
            },
            nlink: if is_dir { 2 } else { 1 },
            uid: new.uid,
            gid: if inherits { parent.gid } else { new.gid },
            rdev: new.rdev,
            size: new.target.len() as u64,
            allocated: if is_dir { BLOCK_BYTES } else { 0 },
            atime: time,
            mtime: time,
            ctime: time,
            btime: time,
            change: 1,
            volume: parent.volume,
            salt,
            parent: parent.ino,
            ..Attr::of_removed(ino, new.kind)
        };
        Self {
            attr,
            is_new: true,
            is_writable: new.kind == FileKind::Regular,
            content_number: 0,
            content: Some(new.target.clone()),
        }
    }

    pub(super) const fn is_stored(&self) -> bool {
        !self.is_new || self.content_number > 0
    }

    pub(super) fn touch(&mut self, time: Timestamp) {
        self.attr.change += 1;
        self.attr.ctime = time.max(self.attr.ctime.next()).capped_at(time);
    }

    pub(super) fn set_attr(&mut self, set: &SetAttr, time: Timestamp) {
        let attr = &mut self.attr;
        if set.uid.is_some() || set.gid.is_some() {
            let keeps_group =
                set.gid == Some(SetAttr::SAME_GROUP) && attr.kind != FileKind::Directory;
            attr.uid = set.uid.unwrap_or(attr.uid);
            attr.gid = set.gid.filter(|_| !keeps_group).unwrap_or(attr.gid);
            attr.mode = without_set_id(attr.kind, attr.mode);
        }
        if let Some(mode) = set.mode {
            attr.mode = (attr.mode & !MODE_ALL) | (mode & MODE_ALL);
        }
        if set.clear_sgid {
            attr.mode &= !MODE_SGID;
        }
        let resolve = |wanted| match wanted {
            SetTime::Now => time,
            SetTime::To(time) => time,
        };
        attr.atime = set.atime.map_or(attr.atime, resolve);
        attr.mtime = set.mtime.map_or(attr.mtime, resolve);
        // A write that ends a future mtime must not be overtaken.
        self.is_writable &= set.mtime.is_none();
        self.touch(time);
    }

    fn cached_bytes(&self) -> usize {
        self.content.as_ref().map_or(0, Bytes::len)
    }
}

/// The storage of a new file of `size` bytes, if those up to `inline_max` are inline.
const fn allocated(size: usize, inline_max: usize) -> u64 {
    let unit = if size <= inline_max {
        SECTOR_BYTES
    } else {
        BLOCK_BYTES
    };
    (size as u64).next_multiple_of(unit)
}

/// A new file's content before it enters the queue.
#[derive(Debug)]
struct Buffer {
    data: Vec<u8>,
    since: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Inodes {
    owned: SortedMap<Ino, Inode>,
    buffers: SortedMap<Ino, Buffer>,
    buffered_bytes: usize,
    cached_bytes: usize,
    /// Open files that pass to the content cache once the queue has committed up to this change.
    pub(super) leaving: SortedMap<Ino, (u64, Inode)>,
    /// Those that then wait for their content lease. The directory's lease must last until it arrives.
    pub(super) awaiting_lease: SortedSet<Ino>,
}

impl Inodes {
    pub(super) fn count(&self) -> usize {
        self.owned.len()
    }

    pub(super) fn get(&self, ino: Ino) -> Option<&Inode> {
        self.owned.get(&ino)
    }

    pub(super) fn get_mut(&mut self, ino: Ino) -> Option<&mut Inode> {
        self.owned.get_mut(&ino)
    }

    pub(super) fn insert(&mut self, mut inode: Inode) {
        if self.cached_bytes + inode.cached_bytes() > CACHED_BYTES_MAX {
            inode.content = None;
        }
        self.cached_bytes += inode.cached_bytes();
        self.owned.insert(inode.attr.ino, inode);
    }

    pub(super) fn remove(&mut self, ino: Ino) -> Option<Inode> {
        let inode = self.owned.remove(&ino)?;
        self.cached_bytes -= inode.cached_bytes();
        Some(inode)
    }

    pub(super) fn in_bucket(&self, bucket: Bucket) -> Vec<Ino> {
        let from = self.owned.range(Ino::new(Place::new(bucket, 0), 0)..);
        from.map(|(ino, _)| *ino)
            .take_while(|ino| ino.bucket() == bucket)
            .collect()
    }

    pub(super) fn content(&self, ino: Ino) -> Option<&[u8]> {
        match self.buffers.get(&ino) {
            Some(buffer) => Some(&buffer.data),
            None => self.get(ino)?.content.as_deref(),
        }
    }

    pub(super) const fn buffered_bytes(&self) -> usize {
        self.buffered_bytes
    }

    pub(super) fn has_buffer(&self, ino: Ino) -> bool {
        self.buffers.contains_key(&ino)
    }

    /// The files whose buffer was begun at or before this time.
    pub(super) fn buffered_by(&self, time: Instant) -> Vec<Ino> {
        let old = self
            .buffers
            .iter()
            .filter(|(_, buffer)| buffer.since <= time);
        old.map(|(ino, _)| *ino).collect()
    }

    pub(super) fn append(
        &mut self,
        ino: Ino,
        data: &[u8],
        (time, since): (Timestamp, Instant),
        inline_max: usize,
    ) {
        let Some(Inode { attr, .. }) = self.owned.get_mut(&ino) else {
            return;
        };
        let buffer = self.buffers.entry(ino).or_insert(Buffer {
            data: Vec::new(),
            since,
        });
        buffer.data.extend_from_slice(data);
        self.buffered_bytes += data.len();
        attr.size = buffer.data.len() as u64;
        attr.allocated = allocated(buffer.data.len(), inline_max);
        (attr.mtime, attr.ctime) = (time, time);
    }

    /// Ends a file's buffering. Returns its content and the time of the last write.
    pub(super) fn take_buffer(
        &mut self,
        ino: Ino,
        inline_max: usize,
    ) -> Option<(Bytes, Timestamp)> {
        let data = Bytes::from(self.buffers.remove(&ino)?.data.into_boxed_slice());
        self.buffered_bytes -= data.len();
        let mut inode = self.remove(ino)?;
        let mtime = inode.attr.mtime;
        inode.attr.change += if data.len() <= inline_max { 1 } else { 2 };
        inode.attr.allocated = allocated(data.len(), inline_max);
        (inode.is_writable, inode.content) = (false, Some(data.clone()));
        self.insert(inode);
        Some((data, mtime))
    }

    /// A synced file outlives a discarded queue, even if it is empty. So its later writes must not join the queue.
    pub(super) fn note_sync(&mut self, ino: Ino) {
        if let Some(inode) = self.get_mut(ino) {
            inode.is_writable = false;
        }
    }

    /// Records the region's attributes after a file's creation or a change of its content.
    pub(super) fn note_content_commit(&mut self, attr: &Attr) {
        let leaving = self.leaving.get_mut(&attr.ino).map(|(_, inode)| inode);
        if let Some(inode) = self.owned.get_mut(&attr.ino).or(leaving) {
            (inode.attr.fence, inode.content_number) = (attr.fence, attr.change);
        }
    }
}
