//! The result of a read of live, sealed or snapshot data.

use bytes::Bytes;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::Fence;
use polyfs_schema::request::{ChunkName, DataReply, Refusal};

/// The result of a query of a data region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataFound {
    /// The reply and its payload.
    Reply(DataReply, Bytes),
    /// The query fails.
    Error(FsError),
    /// The query is refused.
    Refused(Refusal),
    /// The reader's fence must be committed first.
    RaiseFence {
        /// The chunk to fence.
        chunk: ChunkName,
        /// The reader's fence.
        fence: Fence,
    },
}
