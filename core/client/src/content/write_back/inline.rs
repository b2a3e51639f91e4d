//! Decides whether a write-back is stored with the inode, and plans it (P9). See docs/design/metadata.md#inline-files.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::attr::Attr;
use polyfs_schema::inline::{self, InlineEdit};
use polyfs_schema::level::Level;
use polyfs_schema::limits::{BLOCK_BYTES, PAGE_BYTES, SHORT_BYTES_MAX, SMALL_INLINE_BYTES_MAX};
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::request::ContentOp;

use super::dirty::Dirty;
use super::plan;
use crate::content::state::context::ContentContext;
use crate::content::state::inode::Content;

/// The largest size that a write may give an inline file, which has `held_bytes` inline now.
pub(crate) fn bytes_max(cx: &ContentContext<'_>, attr: &Attr, held_bytes: usize) -> usize {
    if cx.env.level < Level::INLINE_EDITS {
        return SMALL_INLINE_BYTES_MAX;
    }
    let in_volume = inline::bytes_max(attr.volume);
    // The database takes space in large steps, and may be unable to return it.
    if cx.regions.is_inline_full(attr.ino) || cx.session.is_low_on_space() {
        let held_pages = held_bytes.next_multiple_of(PAGE_BYTES);
        return held_pages.clamp(SMALL_INLINE_BYTES_MAX, in_volume);
    }
    in_volume
}

/// The one operation that commits a file's dirty data, if its content is to be inline.
pub(super) fn write_back(cx: &ContentContext<'_>, ino: Ino) -> Option<ContentOp> {
    let file = &cx.files.by_ino[&ino];
    let (content, data) = (&file.content, &file.back.in_flight);
    let held_bytes = content.inline_bytes().len();
    let size = usize::try_from(content.size).ok()?;
    if !content.map.is_empty() || size > bytes_max(cx, content.attr.as_ref()?, held_bytes) {
        return None;
    }
    if size > SMALL_INLINE_BYTES_MAX {
        // Metadata requests have no flow control, and renewals cannot overtake them on a slow link.
        let is_congested =
            data.len() > SMALL_INLINE_BYTES_MAX && cx.requests.inline_bytes() >= SHORT_BYTES_MAX;
        if is_congested || has_hole(held_bytes as u64, data, content.size) {
            return None;
        }
    }
    let edit = edit(content, merged(data), u32::try_from(size).ok()?);
    if cx.env.level >= Level::INLINE_EDITS {
        return Some(ContentOp::EditInline(edit));
    }
    Some(ContentOp::WriteInline {
        content: edit.applied_to(&content.inline_bytes())?,
        mtime: content.mtime,
    })
}

/// The operation that commits a buffered truncation before any chunk is written.
pub(super) fn truncation(content: &Content) -> Option<ContentOp> {
    let is_due = content.is_emptied && !planted!("truncation_left_out");
    is_due.then(|| ContentOp::EditInline(edit(content, Vec::new(), 0)))
}

const fn edit(content: &Content, parts: Vec<(u32, Bytes)>, size: u32) -> InlineEdit {
    InlineEdit {
        empties: content.is_emptied,
        parts,
        size,
        mtime: content.mtime,
    }
}

/// Whether a block below `size` has never been written. Inline content would allocate it.
fn has_hole(held_bytes: u64, data: &Dirty, size: u64) -> bool {
    let mut blocks = held_bytes.div_ceil(BLOCK_BYTES);
    for (start, piece) in data.pieces() {
        if start / BLOCK_BYTES > blocks {
            return true;
        }
        blocks = blocks.max((start + piece.len() as u64).div_ceil(BLOCK_BYTES));
    }
    blocks < size.div_ceil(BLOCK_BYTES)
}

/// The dirty ranges, with adjacent ones joined.
fn merged(data: &Dirty) -> Vec<(u32, Bytes)> {
    let pieces = Vec::from_iter(data.pieces());
    let ranges = pieces.chunk_by(|(start, piece), (next, _)| start + piece.len() as u64 == *next);
    let join = |range: &[(u64, &Bytes)]| {
        let buffers = Vec::from_iter(range.iter().map(|(_, piece)| (*piece).clone()));
        (plan::in_chunk(range[0].0), plan::join(&buffers))
    };
    ranges.map(join).collect()
}
