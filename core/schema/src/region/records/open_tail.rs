//! The record of a file's open tail (P17). Level 8.

use serde::{Deserialize, Serialize};

use crate::ids::SessionId;
use crate::limits::CHUNK_BYTES;
use crate::open_tail::{TailEnd, TailId};
use crate::request::ChunkName;
use crate::time::Timestamp;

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

impl OpenTail {
    /// The largest size that the file can reach while this tail is open.
    #[must_use]
    pub const fn size_max(&self) -> u64 {
        self.start().saturating_add(CHUNK_BYTES)
    }

    /// The file's least size and its mtime according to `end`, unless that belongs to another opening.
    #[must_use]
    pub fn appended(&self, end: Option<TailEnd>) -> Option<(u64, Timestamp)> {
        let end = end.filter(|it| it.id == self.id)?;
        let size = self.start().saturating_add(end.offset.into());
        Some((size.min(self.size_max()), end.mtime))
    }

    const fn start(&self) -> u64 {
        self.chunk.number.saturating_mul(CHUNK_BYTES)
    }
}
