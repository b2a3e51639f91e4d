//! Region log entries and the results of applying them.
//!
//! An entry carries every input other than state: time, random numbers, and the request's claims, which apply checks again
//! (P5).

use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::data::DataOp;
use crate::error::FsError;
use crate::header::{SlotUse, Space};
use crate::ids::{Epoch, Renewal, SessionId};
use crate::level::Level;
use crate::locks::Delegation;
use crate::meta::MetaOp;
use crate::place::{Ino, Places};
use crate::request::Answer;
use crate::time::Timestamp;
use crate::txn::{Decision, Step, TxnId, TxnReply};

/// One entry of a region's log. Bulk bytes (a write's payload) travel beside it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The epoch at admission. If the region's epoch differs at apply, the command has no effect and returns a redirect.
    pub epoch: Epoch,
    /// The requesting session.
    pub session: SessionId,
    /// The session's renewal number at that time.
    pub renewal: Renewal,
    /// The slot that deduplicates retries.
    pub slot: Option<SlotUse>,
    /// The leader's wall clock when it proposed this, or the highest time the mount had seen if that is later and at
    /// most a second ahead, or if the leader's clock is far behind both that and the region's (P9).
    pub time: Timestamp,
    /// For a namespace operation: the inodes whose views were recalled from all other clients (P8). The command has no
    /// effect if it would change any other inode.
    pub unseen: Vec<Ino>,
    /// The operation to apply.
    pub body: CommandBody,
}

/// The operation in a log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum CommandBody {
    /// A client operation on a metadata region.
    Meta(MetaOp),
    /// A client operation on a data region.
    Data(DataOp),
    /// Writes the coordinator's transaction record and local intents.
    Begin { txn: TxnId, op: MetaOp },
    /// Writes a participant's intents.
    Prepare { txn: TxnId, steps: Vec<Step> },
    /// Records the decision, resolves the coordinator's intents and produces the client's response. An abort carries its
    /// cause.
    Decide {
        txn: TxnId,
        decision: Decision,
        failure: Option<TxnFailure>,
    },
    /// Commits or discards a participant's intents in these places.
    Finish {
        txn: TxnId,
        decision: Decision,
        places: Places,
    },
    /// Deletes the transaction record after all participants have confirmed.
    Forget { txn: TxnId },
    /// Records that an operation was refused for lack of a lease, so that a delayed duplicate is refused too (P6).
    Unleased { ino: Ino },
}

/// The cause of a transaction's abort.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnFailure {
    /// A precondition failed; the client receives this error.
    Error(FsError),
    /// The client's lookup is stale and must be repeated.
    Changed,
    /// Another transaction conflicted. The coordinator retries after a backoff; the slot does not cache this result.
    Conflict,
}

/// The result of applying a command. Only the proposing leader uses it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Applied {
    /// The response to the request.
    Answer(Answer),
    /// The operation needs other regions: nothing was changed; the leader begins a transaction.
    Distributed(Vec<Step>),
    /// No effect: an intent conflicts. The leader must resolve that transaction.
    Blocked(TxnId),
    /// No effect: the leader must first recall the cached views of these inodes.
    Seen(Vec<Ino>),
    /// No effect: the leader must first recall the inode's lock delegation.
    Delegated(Ino, Delegation),
    /// The result of a transaction command.
    Txn(TxnReply),
    /// No effect: the leader must first recall the directory's lease. Level 5.
    Leased(Ino, Delegation),
}

/// A region's replicated identity. Apply checks every command against it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Descriptor {
    /// The key space.
    pub space: Space,
    /// The region's range.
    pub places: Places,
    /// Raised by each split.
    pub epoch: Epoch,
}

/// The result of applying an entry in any Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupApplied {
    /// A blank or membership entry.
    Nothing,
    /// The result of a region command.
    Region(Applied),
    /// The master's encoded reply.
    Master(Bytes),
}

impl fmt::Display for GroupApplied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nothing => "nothing",
            Self::Region(_) => "applied to a region",
            Self::Master(_) => "applied to the master's state",
        })
    }
}

/// A command as the log stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedCommand {
    /// The cluster's feature level, as the proposing leader knew it.
    pub level: Level,
    /// The command to apply at that level.
    pub command: Command,
}

/// A descriptor as the region stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionRecord {
    /// The highest level of any applied command.
    pub level: Level,
    /// The region's key space, range and epoch.
    pub descriptor: Descriptor,
}
