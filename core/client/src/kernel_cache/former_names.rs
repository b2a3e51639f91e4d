//! The name under which the kernel last cached each inode.
//!
//! If both names of a rename(2) lead to one inode, the kernel returns 0 and sends no RENAME. Another mount can move the inode
//! after the kernel has taken the first name from its cache. Only this record then shows that the lookup of the second name
//! must fail. It outlasts the timeout, because that lookup may wait for a paused mount.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;

use super::names::{Entry, Found, Thread};

/// No rename takes this long between its two names, on a mount that is serving.
pub(super) const RENAME_MAX: Duration = Duration::from_secs(10);
/// Beyond this many inodes, those that were not cached lately are forgotten.
const INODES_MAX: usize = 16_384;

/// A name that the kernel has cached for an inode which a lookup has found elsewhere.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormerName {
    /// That name.
    pub entry: Entry,
    /// Another thread has noticed the move, so the kernel may have the new name, with mounts on it.
    pub is_move_known: bool,
}

#[derive(Debug)]
struct Record {
    entry: Entry,
    /// When it was granted, or first found to be gone.
    at: Instant,
    /// The threads that have found it to be gone.
    witnesses: Vec<Thread>,
}

#[derive(Debug, Default)]
pub(super) struct FormerNames {
    records: SortedMap<Ino, Record>,
    /// The inode that was last cached under each name.
    inodes: SortedMap<Entry, Ino>,
}

impl FormerNames {
    /// An inode is cached under one name at a time, or a rename could take both names from the cache.
    pub(super) fn allows(&self, entry: &Entry, found: Found, now: Instant) -> bool {
        let record = found.ino().and_then(|child| self.records.get(&child));
        record.is_none_or(|it| it.entry == *entry || now >= it.at + RENAME_MAX)
    }

    pub(super) fn granted(&mut self, entry: &Entry, found: Found, now: Instant) {
        let Some(child) = found.ino() else { return };
        let record = Record {
            entry: entry.clone(),
            at: now,
            witnesses: Vec::new(),
        };
        self.records.insert(child, record);
        self.inodes.insert(entry.clone(), child);
    }

    /// This mount has changed the name, under the locks that a rename holds between its lookups.
    pub(super) fn removed(&mut self, entry: &Entry) {
        if let Some(child) = self.inodes.remove(entry)
            && self
                .records
                .get(&child)
                .is_some_and(|it| it.entry == *entry)
        {
            self.records.remove(&child);
        }
    }

    /// The kernel's entry is current, perhaps because the inode has moved back.
    pub(super) fn verified(&mut self, entry: &Entry, found: Found) {
        if let Some(record) = found.ino().and_then(|child| self.records.get_mut(&child))
            && record.entry == *entry
        {
            record.witnesses.clear();
        }
    }

    pub(super) fn at(&self, entry: &Entry) -> Option<Ino> {
        self.inodes.get(entry).copied()
    }

    pub(super) fn granted_at(&self, child: Ino) -> Option<Instant> {
        Some(self.records.get(&child)?.at)
    }

    pub(super) fn other(&self, thread: Thread, child: Ino, entry: &Entry) -> Option<FormerName> {
        let record = self.records.get(&child)?;
        (record.entry != *entry && !record.witnesses.contains(&thread)).then(|| FormerName {
            entry: record.entry.clone(),
            is_move_known: !record.witnesses.is_empty(),
        })
    }

    pub(super) fn note_move(&mut self, thread: Thread, child: Ino, to: &Entry, now: Instant) {
        if let Some(record) = self.records.get_mut(&child)
            && record.entry != *to
            && !record.witnesses.contains(&thread)
        {
            if record.witnesses.is_empty() {
                record.at = now;
            }
            record.witnesses.push(thread);
        }
    }

    pub(super) fn sweep(&mut self, now: Instant) {
        let (count, is_full) = (self.records.len(), self.records.len() > INODES_MAX);
        self.records
            .retain(|_, it| now < it.at + RENAME_MAX || !is_full && it.witnesses.is_empty());
        if self.records.len() < count || self.inodes.len() > 2 * INODES_MAX {
            let records = &self.records;
            self.inodes
                .retain(|entry, child| records.get(child).is_some_and(|it| it.entry == *entry));
        }
    }
}
