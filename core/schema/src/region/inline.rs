//! Changes of the content that is stored with its inode, and the bound on that content (P9).

use alloc::vec::Vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::ids::VolumeId;
use crate::limits::{INLINE_BYTES_MAX, SMALL_INLINE_BYTES_MAX};
use crate::time::Timestamp;

/// A region's budget for inline files above [`SMALL_INLINE_BYTES_MAX`] is this, plus that size for each of its inodes.
/// It is half the size at which a metadata region splits by default, because a split doubles it.
const BUDGET_BASE_BYTES: u64 = 16 << 20;

/// A write-back that changes only the file's metadata region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InlineEdit {
    /// The file is first truncated to zero. Otherwise it must have no chunks.
    pub empties: bool,
    /// The written bytes, each range with its offset.
    pub parts: Vec<(u32, Bytes)>,
    /// The size afterwards. Only [`Self::empties`] shortens a file.
    pub size: u32,
    /// The time of the last change.
    pub mtime: Timestamp,
}

impl InlineEdit {
    /// An edit that replaces a file's content.
    ///
    /// # Panics
    /// If the content is longer than [`INLINE_BYTES_MAX`].
    #[must_use]
    pub fn replacing(content: Bytes, mtime: Timestamp) -> Self {
        assert!(content.len() <= INLINE_BYTES_MAX, "the content fits inline");
        Self {
            empties: true,
            size: u32::try_from(content.len()).expect("the content fits inline"),
            parts: [(0, content)].into(),
            mtime,
        }
    }

    /// The inline content after this edit of `before`. `None` if that is too long, or a part ends beyond it.
    #[must_use]
    pub fn applied_to(&self, before: &[u8]) -> Option<Bytes> {
        let size = Some(self.size as usize).filter(|it| *it <= INLINE_BYTES_MAX)?;
        let kept = if self.empties { &[] } else { before };
        let mut content = alloc::vec![0; size.max(kept.len())];
        content[..kept.len()].copy_from_slice(kept);
        for (offset, part) in &self.parts {
            let rest = content.get_mut(*offset as usize..)?;
            rest.get_mut(..part.len())?.copy_from_slice(part);
        }
        Some(content.into())
    }
}

/// The longest inline content that a write may produce in a volume. A policy does not cover the metadata regions, and only a
/// volume with a pool can ever have one.
#[must_use]
pub const fn bytes_max(volume: VolumeId) -> usize {
    match volume.pool() {
        Some(_) => SMALL_INLINE_BYTES_MAX,
        None => INLINE_BYTES_MAX,
    }
}

/// How many bytes a region with so many inodes may hold in inline files above [`SMALL_INLINE_BYTES_MAX`].
#[must_use]
pub const fn budget_bytes(inodes: u64) -> u64 {
    BUDGET_BASE_BYTES.saturating_add(inodes.saturating_mul(SMALL_INLINE_BYTES_MAX as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn edit(empties: bool, offset: u32, size: u32) -> Option<Bytes> {
        let edit = InlineEdit {
            empties,
            parts: [(offset, Bytes::from_static(b"xy"))].into(),
            size,
            mtime: Timestamp::default(),
        };
        edit.applied_to(b"abcd")
    }

    #[test]
    fn an_edit_keeps_the_other_bytes_unless_it_empties_the_file() {
        assert_eq!(edit(false, 1, 4).unwrap(), b"axyd"[..]);
        assert_eq!(edit(false, 0, 2).unwrap(), b"xycd"[..]);
        assert_eq!(edit(false, 5, 8).unwrap(), b"abcd\0xy\0"[..]);
        assert_eq!(edit(true, 1, 3).unwrap(), b"\0xy"[..]);
    }

    #[test]
    fn an_edit_beyond_its_size_or_the_limit_is_invalid() {
        assert_eq!(edit(true, 2, 3), None);
        assert_eq!(edit(false, u32::MAX, 4), None);
        assert_eq!(edit(false, 0, (32 << 10) + 1), None);
    }
}
