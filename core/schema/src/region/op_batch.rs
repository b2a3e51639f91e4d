//! Metadata operations that share one log entry and one slot. Level 5.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::attr::{Attr, Name, NewInode, SetAttr};
use crate::data::Run;
use crate::ids::Fence;
use crate::lease::Grant;
use crate::meta::{ContentEffects, ContentOp};
use crate::place::{Ino, Salt};

/// The content number of a new file whose chunk 0 is reserved (P9). In all other respects it equals 1.
pub const CONTENT_RESERVED: u64 = 0;

/// Up to three operations, applied in order in the file's region: a claim, a content change and a follow-up.
///
/// Apply stops at the first that does not succeed. If that is the claim or the change, its failure is the response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpBatch {
    /// A regular file whose exclusive lease the sender holds.
    pub ino: Ino,
    /// The fence of that lease.
    pub fence: Fence,
    /// Adds the reserved chunk, which the sender may have written already, to the chunk map.
    pub claims_chunk: bool,
    /// The content change.
    pub change: ContentOp,
    /// Its effects on the block count and the mode.
    pub effects: ContentEffects,
    /// The operation of a waiting call.
    pub follow_up: Option<FollowUp>,
}

/// The last operation of an [`OpBatch`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are the calls' own arguments")]
pub enum FollowUp {
    /// Changes the same file's attributes.
    SetAttr(SetAttr),
    /// Creates another regular file, and requests its exclusive lease.
    Create {
        dir: Ino,
        salt: Salt,
        name: Name,
        new: NewInode,
        umask: u16,
    },
}

/// The result of an [`OpBatch`] whose content change succeeded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpBatchReply {
    /// The file's attributes after the content change.
    pub attr: Attr,
    /// The runs that it changed.
    pub runs: Vec<Run>,
    /// The inode that the follow-up changed or created. `None` if it had no effect: the client then sends it separately.
    pub follow_up: Option<Attr>,
    /// The created file's lease, if it was available.
    pub grant: Option<Grant>,
}
