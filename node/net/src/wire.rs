//! The wire types of [`polyfs_schema`], instantiated with openraft's types.

use polyfs_schema as schema;
pub use polyfs_schema::handshake::*;
pub use polyfs_schema::raft::{Ends, EntryHead, Refused};
pub use polyfs_schema::wire::{Fragment, Members};

use crate::replica::{self, history};

/// Selects openraft's types for the messages that contain them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenRaft;

impl schema::raft::RaftTypes for OpenRaft {
    type LogId = replica::LogId;
    type Vote = replica::Vote;
    type SnapshotMeta = replica::SnapshotMeta;
    type Announcement = history::Announcement;
    type ReplicaRecord = replica::ReplicaRecord;
}

/// [`schema::wire::Message`] with openraft's types.
pub type Message = schema::wire::Message<OpenRaft>;
/// [`schema::wire::Call`] with openraft's types.
pub type Call = schema::wire::Call<OpenRaft>;
/// [`schema::wire::Reply`] with openraft's types.
pub type Reply = schema::wire::Reply<OpenRaft>;
/// [`schema::raft::RaftCall`] with openraft's types.
pub type RaftCall = schema::raft::RaftCall<OpenRaft>;
/// [`schema::raft::VoteAsk`] with openraft's types.
pub type VoteAsk = schema::raft::VoteAsk<OpenRaft>;
/// [`schema::raft::AppendHead`] with openraft's types.
pub type AppendHead = schema::raft::AppendHead<OpenRaft>;
/// [`schema::raft::SnapshotPiece`] with openraft's types.
pub type SnapshotPiece = schema::raft::SnapshotPiece<OpenRaft>;
/// [`schema::raft::RaftReply`] with openraft's types.
pub type RaftReply = schema::raft::RaftReply<OpenRaft>;
/// [`schema::raft::AppendStop`] with openraft's types.
pub type AppendStop = schema::raft::AppendStop<OpenRaft>;
/// [`schema::raft::TransferRefusal`] with openraft's types.
pub type TransferRefusal = schema::raft::TransferRefusal<OpenRaft>;

/// [`schema::scrub::CompareResponse`] with openraft's types.
pub type CompareResponse = schema::scrub::CompareResponse<OpenRaft>;
