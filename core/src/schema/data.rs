//! Queries, operations and replies of data regions.

use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

use super::ids::Fence;
use super::lease::Leadership;
use super::place::{Ino, Place};
use crate::limits::CHUNK_BYTES;

/// The name of a chunk: a freed name never returns (P9).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ChunkName {
    /// The file.
    pub ino: Ino,
    /// The file's change number when the chunk was allocated.
    pub version: u64,
    /// Which MiB of the file.
    pub number: u64,
}

impl ChunkName {
    /// Where the chunk lives among the data regions.
    #[must_use]
    pub fn place(&self) -> Place {
        crate::place::data_place(self.ino, self.number)
    }

    /// Whether a range of bytes lies inside a chunk.
    #[must_use]
    pub fn has_room_for(offset: u32, len: u32) -> bool {
        u64::from(offset) + u64::from(len) <= CHUNK_BYTES
    }
}

/// A run of a file's chunk map: chunks `first..first+count` are named with `version`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// First chunk number.
    pub first: u64,
    /// How many chunks.
    pub count: u64,
    /// Their version.
    pub version: u64,
    /// Whether their data was committed: an unwritten chunk that is absent reads as zeros, a written one is lost.
    pub written: bool,
}

/// Queries of a data region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are explained at each")]
pub enum DataQuery {
    /// Bytes of a chunk. A fence higher than the chunk has seen is committed first. `absent_is_hole` is true for an
    /// unwritten name: then what is not there reads as zeros; else it is corruption. `led` names the leadership that has
    /// answered the asker after a read index under this very lease, and that it has written nothing to since: this one
    /// answers from its state at once (P8, "Local reads").
    Read {
        chunk: ChunkName,
        fence: Fence,
        offset: u32,
        len: u32,
        absent_is_hole: bool,
        led: Option<Leadership>,
    },
    /// The names this region holds after one, at most `limit`: for audit and scrub.
    List {
        after: Option<(Place, ChunkName)>,
        limit: u32,
    },
    /// Checks the checksums of these chunks; of the first of them, when they are many.
    Verify { chunks: Vec<ChunkName> },
}

/// Operations on a data region. A mount's are remembered in slots like operations on names: a late copy of a write must
/// not undo what was written after it, and a clean recall raises no fence. The cluster's own have no slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are explained at each")]
pub enum DataOp {
    /// Writes the request's payload at an offset of a chunk; creates the chunk.
    Write {
        chunk: ChunkName,
        fence: Fence,
        offset: u32,
    },
    /// Makes a range of a chunk read as zeros.
    Zero {
        chunk: ChunkName,
        fence: Fence,
        offset: u32,
        len: u32,
    },
    /// Notes a fence without writing (for a read under a higher one).
    RaiseFence { chunk: ChunkName, fence: Fence },
    /// Deletes chunks whose names are garbage; leaves tombstones that refuse late writes.
    Delete { chunks: Vec<ChunkName> },
    /// Several writes to one chunk, each an offset and a length; their bytes are the request's payload, one behind the
    /// other, less than [`EXTENT_PAYLOAD_BYTES_MIN`](crate::limits::EXTENT_PAYLOAD_BYTES_MIN).
    Scatter {
        chunk: ChunkName,
        fence: Fence,
        parts: Vec<(u32, u32)>,
    },
}

/// What a data region answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataReply {
    /// Nothing more to say.
    Done,
    /// The bytes read are the payload; after a read index of this leadership, or under one that was asked for before.
    Read {
        /// Of which term.
        term: u64,
    },
    /// Names held.
    Chunks(Vec<ChunkName>),
    /// How the chunks asked are, as far as they were looked at.
    Verified(Vec<ChunkState>),
}

/// How a chunk is on a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChunkState {
    /// Not there, or a fence without bytes.
    Absent,
    /// There, and its checksums match.
    Whole,
    /// There, and what is read is not what was written.
    Damaged,
}
