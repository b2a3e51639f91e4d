//! Queries, operations and replies of data regions.

use alloc::boxed::Box;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::erasure::{ErasureOp, ErasureQuery, ErasureReply, SealedRead};
use crate::header::Leadership;
use crate::ids::{Epoch, Fence, GroupId};
use crate::limits::CHUNK_BYTES;
use crate::old_pages::{OldChunk, PageMask};
use crate::open_tail::TailId;
use crate::place::{Ino, Place};
use crate::snapshot::{Era, VolumeEra};
use crate::time::Timestamp;

/// Identifies a chunk. The name of a freed chunk is never reused (P9).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ChunkName {
    /// The file.
    pub ino: Ino,
    /// The file's change number when the chunk was allocated.
    pub version: u64,
    /// The chunk's offset in the file, in MiB.
    pub number: u64,
}

impl ChunkName {
    /// Where the chunk lives among the data regions.
    #[must_use]
    pub fn place(&self) -> Place {
        let hashed = crate::place::data_place(self.ino, self.number);
        match self.volume().pool() {
            Some(pool) => Place(pool.start + hashed.0 % crate::pool::POOL_PLACES),
            None => hashed,
        }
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
    /// The number of chunks.
    pub count: u64,
    /// Their version.
    pub version: u64,
    /// Whether their data was committed: an unwritten chunk that is absent reads as zeros, a written one is lost.
    pub written: bool,
}

/// An applied entry in a region's log. Level 5.
///
/// It is also the payload of the response to a successful [`DataOp`], and then lies at or after that operation's entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogPosition {
    /// The region.
    pub group: GroupId,
    /// The region's epoch at that entry.
    pub epoch: Epoch,
    /// The entry's Raft term.
    pub term: u64,
    /// The entry's index.
    pub index: u64,
}

/// A byte range of a chunk to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkRead {
    /// The chunk.
    pub chunk: ChunkName,
    /// The fence of the reader's lease.
    pub fence: Fence,
    /// The first byte.
    pub offset: u32,
    /// The number of bytes.
    pub len: u32,
    /// A missing chunk reads as zeros instead of being corruption.
    pub absent_is_hole: bool,
}

/// Queries of a data region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum DataQuery {
    /// Reads from a chunk. A fence above the chunk's is committed first. With `absent_is_hole`, a missing chunk reads as
    /// zeros instead of being corruption. `led` names a leadership that has already served this client a read under this
    /// lease, with no write since; that leader may skip the read index (P8).
    Read {
        chunk: ChunkName,
        fence: Fence,
        offset: u32,
        len: u32,
        absent_is_hole: bool,
        led: Option<Leadership>,
    },
    /// Lists up to `limit` chunks after `after`, for fsck and scrub.
    List {
        after: Option<(Place, ChunkName)>,
        limit: u32,
    },
    /// Verifies checksums. Only a prefix of a long list is processed.
    Verify { chunks: Vec<ChunkName> },
    /// Like [`Self::Read`]. `position` follows all earlier writes to the file, and any replica that has applied it may
    /// respond with [`DataReply::Done`]. Otherwise the leader responds with [`DataReply::Confirmed`] (P8). Level 5.
    ReadAt {
        read: ChunkRead,
        position: Option<LogPosition>,
    },
    /// Verifies the checksums of the next few old chunk versions. Level 6.
    VerifyOld { after: Option<OldChunk> },
    /// Reads a chunk that a cloned file borrows. It is sent at `snapshot`, by converting it into a `RequestBody`. Level 6.
    ReadBorrowed {
        read: ChunkRead,
        snapshot: VolumeEra,
        borrower: crate::clone::Borrower,
    },
    /// A query about sealed blocks. Level 7.
    Erasure(ErasureQuery),
    /// The pages of each chunk that may differ from those at an earlier snapshot. It is sent at a snapshot. Only the leading
    /// chunks that lie in the region are processed, and only a prefix of a long list. Level 8.
    Changed { chunks: Vec<(ChunkName, Era)> },
    /// Commits `fence` if it is above the chunk's. The payload is then the chunk's stored
    /// [`TailEnd`](crate::open_tail::TailEnd), or empty if it has none. Level 8.
    TailEnd { chunk: ChunkName, fence: Fence },
    /// The pages of a chunk that may hold data; the others read as zeros. It is sent at a snapshot, and the response is
    /// [`DataReply::Changed`] with one mask. Level 11.
    StoredPages { chunk: ChunkName },
}

impl DataQuery {
    /// The range that the query reads, if it reads file data.
    #[must_use]
    pub const fn chunk_read(&self) -> Option<ChunkRead> {
        match *self {
            Self::Read {
                chunk,
                fence,
                offset,
                len,
                absent_is_hole,
                ..
            } => Some(ChunkRead {
                chunk,
                fence,
                offset,
                len,
                absent_is_hole,
            }),
            Self::ReadAt { read, .. } | Self::ReadBorrowed { read, .. } => Some(read),
            Self::List { .. }
            | Self::Verify { .. }
            | Self::VerifyOld { .. }
            | Self::Erasure(_)
            | Self::Changed { .. }
            | Self::StoredPages { .. }
            | Self::TailEnd { .. } => None,
        }
    }
}

/// Operations on a data region. Client operations use slots: a clean recall raises no fence, so a delayed duplicate could
/// otherwise overwrite newer data. Internal operations have no slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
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
    /// Raises a chunk's fence without writing, ahead of a read.
    RaiseFence { chunk: ChunkName, fence: Fence },
    /// Deletes chunks whose names are garbage; leaves tombstones that refuse late writes.
    Delete { chunks: Vec<ChunkName> },
    /// Several writes to one chunk, as offsets and lengths. The payload is their concatenated data, and is shorter than
    /// [`EXTENT_PAYLOAD_BYTES_MIN`](crate::limits::EXTENT_PAYLOAD_BYTES_MIN).
    Scatter {
        chunk: ChunkName,
        fence: Fence,
        parts: Vec<(u32, u32)>,
    },
    /// A [`Self::Write`] of bytes that the leader reads from `source`. It is logged as that write. In the log, this variant
    /// records that the source could not be read, and returns `FsError::Stale`. Level 5.
    Copy {
        chunk: ChunkName,
        fence: Fence,
        offset: u32,
        source: ChunkRange,
    },
    /// A [`Self::Delete`] that first raises the region to these eras, because it may not know of a snapshot yet. Level 6.
    DeleteInEras {
        chunks: Vec<ChunkName>,
        eras: Vec<VolumeEra>,
    },
    /// Fills a borrowed chunk with the first `len` bytes of its origin, unless it has data. The leader reads them, and logs
    /// them as the payload. Level 6.
    Unshare {
        chunk: ChunkName,
        fence: Fence,
        origin: crate::clone::Origin,
        len: u32,
    },
    /// Seals, unseals or repairs chunks. Level 7.
    Erasure(ErasureOp),
    /// A [`Self::Zero`] of the tail that a truncation has left in a chunk. The region keeps the chunk's highest `serial`,
    /// which rises with each truncation of the file. Level 8.
    ClearTail {
        chunk: ChunkName,
        fence: Fence,
        offset: u32,
        len: u32,
        serial: u64,
    },
    /// A [`Self::Write`] to a file's open tail, under the fence of that opening. The region also records where it ends, and
    /// its time (P17). Level 8.
    Append {
        chunk: ChunkName,
        tail: TailId,
        offset: u32,
        mtime: Timestamp,
    },
    /// A [`Self::Scatter`] whose payload continues with the parts of `others`, which are chunks of the same file and
    /// volume. No chunk changes if one is fenced. If one is sealed or lies in another region, the response is
    /// `Refusal::Changed`, and the client writes them separately. Level 9.
    ScatterChunks {
        chunk: ChunkName,
        fence: Fence,
        parts: Vec<(u32, u32)>,
        others: Vec<(ChunkName, Vec<(u32, u32)>)>,
    },
}

impl DataOp {
    /// Deletes garbage. `eras` has those of its volumes that have ever had a snapshot.
    #[must_use]
    pub fn delete(chunks: Vec<ChunkName>, eras: &[VolumeEra]) -> Self {
        if eras.is_empty() {
            return Self::Delete { chunks };
        }
        Self::DeleteInEras {
            chunks,
            eras: eras.to_vec(),
        }
    }
}

/// The source of a [`DataOp::Copy`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are those of `DataQuery::Read`")]
pub struct ChunkRange {
    pub chunk: ChunkName,
    pub fence: Fence,
    pub offset: u32,
    pub len: u32,
    pub absent_is_hole: bool,
}

/// A successful result from a data region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataReply {
    /// Success without a value.
    Done,
    /// The data is in the payload. This leadership confirmed a read index for this read or an earlier one.
    Read {
        /// The leader's term.
        term: u64,
    },
    /// The chunks that the region holds.
    Chunks(Vec<ChunkName>),
    /// The state of each chunk that was verified, in request order.
    Verified(Vec<ChunkState>),
    /// The data is in the payload. The leader read it at this position, after it had confirmed a read index. Level 5.
    Confirmed(LogPosition),
    /// The old chunk versions that were verified, in key order; none at the end of the region. Level 6.
    VerifiedOld(Vec<(OldChunk, ChunkState)>),
    /// The chunk is sealed: the reader must fetch the data from its shards. Level 7.
    Sealed(Box<SealedRead>),
    /// The result of an operation or a query on sealed blocks. Level 7.
    Erasure(ErasureReply),
    /// The changed pages of each chunk that was processed, in request order. Level 8.
    Changed(Vec<PageMask>),
}

/// The state of a chunk on one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChunkState {
    /// Missing, or only a fence without data.
    Absent,
    /// Present, with valid checksums.
    Whole,
    /// Present, with a checksum mismatch.
    Damaged,
}
