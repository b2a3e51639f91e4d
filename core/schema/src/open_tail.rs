//! Open tails: appends whose data entry also carries the file's size (P17). Level 8.

use serde::{Deserialize, Serialize};

use super::data::ChunkName;
use super::ids::{Fence, SessionId};
use super::limits::CHUNK_BYTES;
use super::time::Timestamp;

/// Identifies one opening of a file's tail. Later openings compare greater, also after a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TailId {
    /// The inode's fence at the opening.
    pub fence: Fence,
    /// The inode's change number after it.
    pub change: u64,
}

/// A metadata region's record that a file may be longer than its inode says.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenTail {
    /// The opening.
    pub id: TailId,
    /// The session that appends.
    pub session: SessionId,
    /// The file's last chunk, which holds all of those appends.
    pub chunk: ChunkName,
}

/// A data region's record of the appends to a chunk under its latest opening.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TailEnd {
    /// That opening.
    pub id: TailId,
    /// The offset in the chunk after the last byte that they wrote.
    pub offset: u32,
    /// The time of the latest one.
    pub mtime: Timestamp,
}

impl OpenTail {
    /// The largest size that the file can reach while this tail is open.
    #[must_use]
    pub const fn size_max(&self) -> u64 {
        self.start().saturating_add(CHUNK_BYTES)
    }

    /// The file's least size and its mtime according to `end`, unless that belongs to another opening.
    #[must_use]
    pub fn appended(&self, end: Option<TailEnd>) -> Option<(u64, Timestamp)> {
        let end = end.filter(|it| it.id == self.id || crate::planted!("earlier_tail_end_used"))?;
        let size = self.start().saturating_add(end.offset.into());
        Some((size.min(self.size_max()), end.mtime))
    }

    const fn start(&self) -> u64 {
        self.chunk.number.saturating_mul(CHUNK_BYTES)
    }
}
