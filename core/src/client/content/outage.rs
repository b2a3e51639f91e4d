//! Dirty data that has outlived its lease or its session (P8).
//!
//! The mount keeps it and requests the lease again for as long as that takes. The new grant decides: if no other mount has
//! changed the content, the data is written back under the new fence; otherwise it is discarded and reported.

use alloc::vec::Vec;

use super::file::{Content, FileState};
use crate::client::Client;
use crate::client::notices::LossCause;
use crate::error::FsError;
use crate::place::Ino;
use crate::planted;
use crate::request::{ContentOp, Grant, LeaseKind};

/// A file whose unsaved data was written under a session that has ended.
#[derive(Debug, Default)]
pub(super) struct Stranded {
    /// The operation that was in flight. Its outcome was forgotten with the session.
    unknown: Option<ContentOp>,
}

impl Content {
    /// Whether the grant shows exactly one further change, which has the effect of `op`.
    fn is_followed_by(&self, op: &ContentOp, grant: &Grant) -> bool {
        let Some(before) = &self.attr else {
            return false;
        };
        let expected = match op {
            ContentOp::Commit { size, mtime, .. } => (before.size.max(*size), *mtime),
            ContentOp::WriteInline { content, mtime } => (content.len() as u64, *mtime),
            ContentOp::Times { mtime } => (before.size, *mtime),
            ContentOp::Allocate { .. } | ContentOp::ToChunks | ContentOp::CutDone { .. } => {
                (before.size, before.mtime)
            }
            ContentOp::Truncate { .. } | ContentOp::Free { .. } => return false,
        };
        // A later attribute change could have set another writer's mtime back. A renewed grant may have shown `op` already.
        (before.change..=before.change + 1).contains(&grant.content)
            && grant.attr.change == grant.content
            && (grant.attr.size, grant.attr.mtime) == expected
    }
}

impl FileState {
    /// Whether another mount has changed the content since this one last held the lease.
    pub(super) fn changed_elsewhere(&self, grant: &Grant) -> bool {
        let unknown = self
            .lease
            .stranded
            .as_ref()
            .and_then(|it| it.unknown.as_ref());
        grant.content != self.content.number
            && !unknown.is_some_and(|op| self.content.is_followed_by(op, grant))
    }

    /// Whether the file is closed and its dirty data replaces no byte that another mount can have read.
    fn is_finished_append(&self) -> bool {
        let start = self.back.dirty.pieces().next().map(|(offset, _)| offset);
        self.opens == 0 && start >= self.content.attr.as_ref().map(|attr| attr.size)
    }

    /// Whether pages that the kernel writes back were dirtied under a lease that this mount never returned.
    pub(super) fn owns_mapped_pages(&self) -> bool {
        let last = self.lease.held.or(self.lease.lapsed);
        let was_exclusive = last.is_some_and(|held| held.kind == LeaseKind::Exclusive);
        self.pages.mapped && (was_exclusive || self.lease.stranded.is_some())
    }
}

impl Client {
    /// The session has ended: write-back stops, and starts over under the next one.
    pub(in super::super) fn strand_dirty_files(&mut self) {
        for file in self.files.by_ino.values_mut() {
            if !file.is_dirty() && !file.owns_mapped_pages() {
                continue;
            }
            let lease = &mut file.lease;
            (lease.held, lease.lapsed, lease.recall) = (None, None, None);
            let stranded = lease.stranded.get_or_insert_default();
            if let Some(job) = &mut file.job {
                stranded.unknown = job.interrupt_write_back();
            }
        }
    }

    /// Decides the fate of dirty data when a new grant shows that the lease was taken over.
    pub(super) fn resolve_takeover(&mut self, ino: Ino, changed_elsewhere: bool) {
        let file = self.file(ino);
        if !file.is_dirty() || planted!("change_unchecked") {
            return;
        }
        if changed_elsewhere || !file.has_bytes() || planted!("takeover_discards") {
            self.discard_dirty(ino, FsError::Io, LossCause::Conflict);
        } else if file.uses_locks && !file.is_finished_append() {
            // A reader may hold the lock now, and be about to write on the basis of what it read.
            self.discard_dirty(ino, FsError::Io, LossCause::Locks);
        } else {
            self.report_late(ino);
        }
    }

    /// Locks were lost, and any of them may have guarded any file. Dirty data stays, but its writers' next fsync fails: the
    /// lock's next holder may have read the file without it.
    pub(in super::super) fn withhold_acknowledgements(&mut self) {
        let files = &mut self.files;
        for opened in files.handles.values_mut() {
            if files
                .by_ino
                .get(&opened.ino)
                .is_some_and(FileState::has_bytes)
            {
                opened.error.get_or_insert(FsError::Io);
            }
        }
        for ino in self.used_files() {
            for waiter in core::mem::take(&mut self.file(ino).back.syncs) {
                self.fail_sync(ino, &waiter, FsError::Io);
            }
        }
    }

    /// A program on this mount coordinates access to the file with locks.
    pub(in super::super) fn note_lock_use(&mut self, ino: Ino) {
        if let Some(file) = self.files.by_ino.get_mut(&ino) {
            file.uses_locks = true;
        }
    }

    /// The paths of files with buffered writes, relative to the mount point.
    #[must_use]
    pub fn unsaved_paths(&self) -> Vec<Vec<u8>> {
        let unsaved = self
            .files
            .by_ino
            .iter()
            .filter(|(_, file)| file.has_bytes());
        unsaved.map(|(ino, _)| self.caches.paths.of(*ino)).collect()
    }
}
