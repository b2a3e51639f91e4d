//! A file's size, times and layout: what the lease granted, plus this mount's changes.

use bytes::Bytes;
use polyfs_schema::attr::Attr;
use polyfs_schema::inline::InlineEdit;
use polyfs_schema::limits::{CHUNK_BYTES, INLINE_BYTES_MAX};
use polyfs_schema::request::{ChunkName, ContentOp, Grant, Run};
use polyfs_schema::time::Timestamp;
use polyfs_schema::volume::reserved_run;

use super::map::{ChunkMap, chunks_of};
use crate::content::reads::positions::ReadPositions;
use crate::content::reads::prefetch_state::Head;

/// The state of the chunk that the region reserves for a new file (P9).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::content) enum Reservation {
    #[default]
    None,
    Unused,
    /// The chunk is in the cached map and may hold data. The next content operation must claim it.
    Unclaimed,
}

/// A file's content as granted with the lease, plus local changes.
#[derive(Clone, Debug, Default)]
pub(in crate::content) struct Content {
    /// The attributes last received with a grant or commit.
    pub(in crate::content) attr: Option<Attr>,
    /// The attributes last returned to a call.
    pub(in crate::content) shown: Option<Attr>,
    /// The inode's change number after the last change of content that is known here.
    pub(in crate::content) number: u64,
    pub(in crate::content) inline: Option<Bytes>,
    pub(in crate::content) map: ChunkMap,
    pub(in crate::content) reservation: Reservation,
    /// A truncation whose tail must be zeroed before the file grows.
    pub(in crate::content) cut: Option<u64>,
    /// A truncation to zero is buffered. The size, the inline content and the map already show it.
    pub(in crate::content) is_emptied: bool,
    /// Includes buffered writes.
    pub(in crate::content) size: u64,
    pub(in crate::content) mtime: Timestamp,
    /// The latest mtime that any program, on any mount, may have observed.
    pub(in crate::content) seen: Timestamp,
    pub(in crate::content) positions: ReadPositions,
    pub(in crate::content) head: Head,
    /// The inode has no `security.capability` at this change number.
    pub(in crate::content) no_capability: Option<u64>,
    /// This mount has not raised the content number under this fence. Its next write must: that is how a mount that was
    /// fenced out with dirty data detects the conflict.
    pub(in crate::content) fence_is_new: bool,
}

impl Content {
    /// The newest attributes from the region, whichever response carried them.
    pub(in crate::content) fn latest(&self) -> Option<&Attr> {
        let known = [&self.attr, &self.shown].into_iter().flatten();
        known.max_by_key(|attr| attr.change)
    }

    /// The name of a chunk and whether it was written.
    pub(in crate::content) fn chunk(&self, number: u64) -> Option<(ChunkName, bool)> {
        let run = self.map.find(number)?;
        let attr = self.attr.as_ref()?;
        let name = ChunkName {
            ino: attr.ino,
            version: run.version,
            number,
        };
        Some((name, run.written))
    }

    /// Maps the reserved chunk, if there is one, so that it can be written without an allocation.
    pub(in crate::content) fn use_reservation(&mut self) {
        if let (Reservation::Unused, Some(attr)) = (self.reservation, &self.attr) {
            self.map.set(reserved_run(attr.volume));
            self.reservation = Reservation::Unclaimed;
        }
    }

    /// The inline bytes, if there are any.
    pub(in crate::content) fn inline_bytes(&self) -> Bytes {
        self.inline.clone().unwrap_or_default()
    }

    /// The range that reads as zeros because of a pending truncation.
    pub(in crate::content) fn cut_range(&self) -> Option<(u64, u64)> {
        let cut = self.cut?;
        let end = cut.next_multiple_of(CHUNK_BYTES);
        (cut < end).then_some((cut, end))
    }

    /// Buffers a truncation to zero.
    pub(in crate::content) fn empty(&mut self) {
        (self.is_emptied, self.size, self.head) = (true, 0, Head::Absent);
        self.hide_emptied();
    }

    /// Drops what a buffered truncation has removed. Must follow every update from a grant.
    pub(in crate::content) fn hide_emptied(&mut self) {
        if self.is_emptied {
            (self.inline, self.map, self.cut) = (None, ChunkMap::default(), None);
        }
    }

    /// Applies the result of a content operation.
    pub(in crate::content) fn applied(&mut self, op: &ContentOp, mut attr: Attr, runs: &[Run]) {
        match op {
            ContentOp::Allocate { size, .. } => {
                self.size = self.size.max(size.unwrap_or(0));
            }
            ContentOp::Commit { written, .. } | ContentOp::Unshare { chunks: written } => {
                for (first, count) in written {
                    self.map.mark_written(*first, first + count);
                }
            }
            ContentOp::WriteInline { content, .. } => {
                self.inline = Some(content.clone());
                self.size = self
                    .size
                    .max(u64::try_from(content.len()).expect("a length fits u64"));
            }
            ContentOp::EditInline(edit) => {
                self.inline = edit.applied_to(&self.inline_bytes());
                (self.is_emptied, self.cut) = (false, None);
            }
            ContentOp::ToChunks => {
                self.inline = None;
                self.map.mark_written(0, 1);
            }
            ContentOp::Truncate { size } => self.truncated(*size),
            ContentOp::CutDone { .. } | ContentOp::TailCleared { .. } => self.cut = None,
            ContentOp::AllocateRanges { .. }
            | ContentOp::Times { .. }
            | ContentOp::OpenTail
            | ContentOp::CloseTail { .. } => {}
            ContentOp::Free { first, count } => self.map.remove(*first, first + count),
        }
        for run in runs {
            self.map.set(*run);
        }
        // Local writes supersede an explicitly set future mtime; a later step commits theirs.
        let unreported = self
            .attr
            .as_ref()
            .is_some_and(|told| told.mtime < self.mtime);
        if unreported && attr.mtime > attr.ctime {
            attr.mtime = attr.ctime;
        }
        self.forget_set_time();
        self.mtime = self.mtime.max(attr.mtime);
        self.number = attr.change;
        self.fence_is_new = false;
        self.reservation = Reservation::None;
        self.attr = Some(attr);
    }

    /// Advances mtime past every earlier change (P9).
    pub(in crate::content) fn touched(&mut self, wall: Timestamp) {
        self.forget_set_time();
        // That includes metadata changes such as chmod and rename.
        if let Some(last) = self.latest().map(|attr| attr.ctime) {
            self.mtime = self.mtime.max(last);
        }
        self.mtime = wall.max(self.mtime.next());
    }

    /// Whether [`Self::touched`] would give a time far after `wall`.
    pub(in crate::content) fn is_dated_ahead(&self, wall: Timestamp) -> bool {
        let is_set = self.attr.as_ref().is_some_and(|it| it.mtime > it.ctime);
        self.latest().is_some_and(|it| it.ctime.is_far_after(wall))
            || !is_set && self.mtime.is_far_after(wall)
    }

    /// Discards a future mtime set by utimensat(2), which the next change replaces.
    fn forget_set_time(&mut self) {
        if let Some(attr) = &mut self.attr
            && attr.mtime > attr.ctime
        {
            attr.mtime = attr.ctime;
            self.mtime = self.mtime.min(attr.ctime);
        }
    }

    fn truncated(&mut self, size: u64) {
        self.map.remove(chunks_of(size), u64::MAX);
        if size < self.size {
            let inside = !size.is_multiple_of(CHUNK_BYTES) && !self.map.is_empty();
            self.cut = inside.then_some(size);
        }
        if let Some(inline) = &mut self.inline
            && let Ok(len) = usize::try_from(size)
        {
            inline.truncate(len);
        }
        if size > u64::try_from(INLINE_BYTES_MAX).expect("a small number") {
            self.inline = None;
        }
        self.size = size;
    }

    /// Whether a grant can show that `op` was applied although mtime was set afterwards: by the inline content, or by a
    /// written chunk beyond the old end. A takeover frees such chunks, so another mount would need two changes for that.
    pub(in crate::content) fn is_evident_without_mtime(&self, op: &ContentOp) -> bool {
        let end = self.attr.as_ref().map_or(0, |attr| chunks_of(attr.size));
        matches!(op, ContentOp::WriteInline { .. } | ContentOp::EditInline(_))
            || matches!(op, ContentOp::Commit { size, .. } if chunks_of(*size) > end)
    }

    /// Whether the grant shows exactly one further change, which has the effect of `op`. With `sets_attr`, one change of
    /// attributes may follow it.
    pub(super) fn is_followed_by(&self, op: &ContentOp, sets_attr: bool, grant: &Grant) -> bool {
        let Some(before) = &self.attr else {
            return false;
        };
        let (size, mtime) = match op {
            ContentOp::Commit { size, mtime, .. } | ContentOp::CloseTail { size, mtime } => {
                (before.size.max(*size), *mtime)
            }
            ContentOp::WriteInline { content, mtime } => (content.len() as u64, *mtime),
            ContentOp::EditInline(InlineEdit { size, mtime, .. }) => (u64::from(*size), *mtime),
            ContentOp::Times { mtime } => (before.size, *mtime),
            ContentOp::Allocate { .. }
            | ContentOp::AllocateRanges { .. }
            | ContentOp::ToChunks
            | ContentOp::Unshare { .. }
            | ContentOp::CutDone { .. }
            | ContentOp::TailCleared { .. }
            | ContentOp::OpenTail => (before.size, before.mtime),
            ContentOp::Truncate { .. } | ContentOp::Free { .. } => return false,
        };
        let has_data = if let ContentOp::WriteInline { content, .. } = op {
            grant.inline.as_ref() == Some(content)
        } else if let ContentOp::EditInline(edit) = op {
            grant.inline.is_some() && grant.inline == edit.applied_to(&self.inline_bytes())
        } else {
            let last = ChunkMap::of(&grant.map).find(size.saturating_sub(1) / CHUNK_BYTES);
            self.is_evident_without_mtime(op) && last.is_some_and(|run| run.written)
        };
        // The region may have declined to set the times back. Another mount's write would have changed them.
        let kept_time = before.mtime.is_far_after(mtime)
            && grant.attr.mtime == before.mtime
            && (has_data || matches!(op, ContentOp::Times { .. }));
        let attr_was_set = sets_attr && grant.attr.change == grant.content + 1;
        // A later attribute change could have set another writer's mtime back. A renewed grant may have shown `op` already.
        (before.change..=before.change + 1).contains(&grant.content)
            && (grant.attr.change == grant.content || attr_was_set)
            && grant.attr.size == size
            && (grant.attr.mtime == mtime || kept_time || (attr_was_set && has_data))
    }
}
