//! Two-phase commit across regions (P7).
//!
//! An operation is a list of [`Step`]s, each with a key, a precondition and an effect. If all keys are in one region, one
//! log entry applies them. Otherwise the region of the first key coordinates a transaction.

use alloc::vec::Vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::attr::{FileKind, Name, NewInode, SetAttr, SetTime};
use crate::error::FsError;
use crate::header::SlotUse;
use crate::ids::{SessionId, VolumeId};
use crate::meta::MetaReply;
use crate::place::{Ino, Place, Places, Salt};
use crate::snapshot::VolumeEra;
use crate::time::Timestamp;

/// Identifies one attempt at a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TxnId {
    /// The requesting session.
    pub session: SessionId,
    /// The operation's slot and sequence number.
    pub slot: SlotUse,
    /// Where the coordinator's record is kept.
    pub place: Place,
    /// The coordinator's wall-clock time at the start. It increases with each attempt, which distinguishes delayed messages.
    pub began: Timestamp,
}

/// One change of one key, with its precondition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Step {
    /// Adds an entry. The directory must exist and the name must be free.
    Insert {
        dir: Ino,
        salt: Salt,
        name: Name,
        child: Ino,
        kind: FileKind,
    },
    /// Removes an entry, which must point to `child`.
    Remove {
        dir: Ino,
        salt: Salt,
        name: Name,
        child: Ino,
    },
    /// Redirects an entry, which must point to `old`.
    Replace {
        dir: Ino,
        salt: Salt,
        name: Name,
        old: Ino,
        child: Ino,
        kind: FileKind,
    },
    /// Creates an inode with nlink 1, or a directory with nlink 2, its fragment and its salt.
    Create {
        ino: Ino,
        new: NewInode,
        salt: Salt,
        parent: Ino,
        volume: VolumeId,
    },
    /// Increments a non-directory's link count. The inode must exist and be below the link limit.
    AddLink { ino: Ino },
    /// Decrements a non-directory's link count. At zero it becomes an orphan.
    DropLink { ino: Ino },
    /// A directory's number of subdirectories changes by `delta`.
    Subdirs { dir: Ino, delta: i32 },
    /// Updates the ctime of a renamed inode, and a directory's parent if given.
    Moved { ino: Ino, parent: Option<Ino> },
    /// Deletes a directory's fragments across its bucket. They must have no entries and no pending inserts.
    Kill { dir: Ino },
    /// Deletes a directory's inode along with its last fragment.
    DropDir { dir: Ino },
    /// Takes the volume's rename lock, which serialises changes of directory parents.
    RenameLock { volume: VolumeId },
    /// Changes the attributes of a split directory.
    SetAttr { dir: Ino, set: SetAttr },
    /// Propagates the inherited group and an explicit mtime to all fragments in the directory's bucket.
    Inherit {
        dir: Ino,
        gid: Option<u32>,
        mtime: Option<SetTime>,
    },
    /// Fails a rename with `error` if its target is still `named`. It never leaves an intent: the target's region confirms
    /// the failure while an intent holds the source.
    Refuse {
        dir: Ino,
        salt: Salt,
        name: Name,
        named: Option<Ino>,
        error: FsError,
    },
    /// Fails with EXDEV if the inode is in another volume; leaves no intent. With `entry`, the region of that name checks
    /// its part of the directory. Level 4.
    InVolume {
        ino: Ino,
        entry: Option<(Salt, Name)>,
        volume: VolumeId,
    },
    /// The inode that this transaction creates inherits its directory's default ACL. Level 4.
    InheritAcl { ino: Ino, acl: Bytes },
    /// Sets or removes a directory's default ACL, in all regions of its bucket. Level 4.
    DefaultAcl { dir: Ino, acl: Option<Bytes> },
}

/// Where a volume's rename lock is kept.
#[must_use]
pub fn rename_lock_place(volume: VolumeId) -> Place {
    crate::place::data_place(Ino(u64::from(volume.0)), 0)
}

impl TxnId {
    /// An ID that matches no transaction.
    #[must_use]
    pub const fn nobody() -> Self {
        Self {
            session: SessionId::CLUSTER,
            slot: SlotUse {
                slot: 0,
                sequence: 0,
            },
            place: Place(0),
            began: Timestamp {
                seconds: 0,
                nanos: 0,
            },
        }
    }
}

/// A transaction request between nodes. Each is idempotent and needs no slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum TxnRequest {
    /// Check these steps' preconditions and leave intents on their keys.
    Prepare { txn: TxnId, steps: Vec<Step> },
    /// Commit or discard the intents, according to the decision.
    Finish {
        txn: TxnId,
        decision: Decision,
        places: Places,
    },
    /// Asks the coordinator for the outcome, on behalf of a request that an intent blocks. With `abort_if_old`, it aborts a
    /// transaction older than `limits::INTENT_LIFE`.
    Outcome { txn: TxnId, abort_if_old: bool },
    /// [`Self::Prepare`] from a coordinator that has left the volume's first era. Level 6.
    PrepareInEra {
        txn: TxnId,
        steps: Vec<Step>,
        era: VolumeEra,
    },
}

/// How a transaction ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Decision {
    /// All steps take effect with this timestamp.
    Commit(Timestamp),
    /// No step takes effect.
    Abort,
}

/// The response to a [`TxnRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnReply {
    /// The intents are written.
    Prepared,
    /// A precondition failed; the client receives this error.
    Failed(FsError),
    /// The client's lookup is stale and must be repeated.
    Changed,
    /// Another transaction's intent conflicts.
    Conflict(TxnId),
    /// Finished (or was already).
    Finished,
    /// Not yet decided.
    Undecided,
    /// The decision. An unknown transaction is reported as aborted.
    Decided(Decision),
    /// The participant is in this later era. The coordinator must abort, and enter it too. Level 6.
    LaterEra(VolumeEra),
}

/// The coordinator's record of a transaction, kept until every participant has confirmed a commit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnRecord {
    /// The ID of this attempt.
    pub txn: TxnId,
    /// All steps, this region's own among them.
    pub steps: Vec<Step>,
    /// The client's response if the transaction commits.
    pub reply: MetaReply,
    /// None while pending.
    pub decision: Option<Decision>,
}
