//! Reads one directory of a snapshot, in the order of its cookies.

use std::collections::VecDeque;
use std::io;

use polyfs_schema::attr::MODE_ALL;
use polyfs_schema::clone::{EntryImage, InodeImage, Listing};
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::time::Timestamp;

use crate::Metadata;
use crate::snapshot::{Pending, Snapshot, unexpected, xattrs};

pub(super) struct Entries<'a> {
    snapshot: Snapshot<'a>,
    dir: Ino,
    next_page: Option<Pending<Listing>>,
    unread: VecDeque<EntryImage>,
    image: Option<Box<InodeImage>>,
    /// The ctime and mtime of the fragment that changed last.
    times: Option<(Timestamp, Timestamp)>,
}

impl<'a> Entries<'a> {
    pub(super) fn new(snapshot: Snapshot<'a>, dir: Ino) -> Self {
        Self {
            snapshot,
            dir,
            next_page: Some(snapshot.list(dir, Cookie::START)),
            unread: VecDeque::new(),
            image: None,
            times: None,
        }
    }

    /// The next entry, unless its cookie is above `limit`.
    pub(super) fn next_up_to(&mut self, limit: Option<Cookie>) -> io::Result<Option<EntryImage>> {
        while self.unread.is_empty()
            && let Some(pending) = self.next_page.take()
        {
            let page = pending()?;
            self.next_page = page.next.map(|from| self.snapshot.list(self.dir, from));
            self.image = self.image.take().or(page.image);
            self.times = self.times.max(Some(page.times));
            self.unread = page.entries.into();
        }
        let is_due = |it: &mut EntryImage| limit.is_none_or(|limit| it.cookie <= limit);
        Ok(self.unread.pop_front_if(is_due))
    }

    /// The directory's own attributes, after its last entry.
    pub(super) fn metadata(&self) -> io::Result<Metadata> {
        let (image, (_, mtime)) = self.image.as_ref().zip(self.times).ok_or_else(unexpected)?;
        Ok(Metadata {
            mtime,
            ..metadata(image)
        })
    }
}

pub(super) fn metadata(image: &InodeImage) -> Metadata {
    let inode = &image.inode;
    let xattrs = xattrs(image).map(|(name, value)| (name.to_vec(), value.to_vec()));
    Metadata {
        mode: inode.mode & MODE_ALL,
        uid: inode.uid,
        gid: inode.gid,
        atime: inode.atime,
        mtime: inode.mtime,
        xattrs: xattrs.collect(),
    }
}
