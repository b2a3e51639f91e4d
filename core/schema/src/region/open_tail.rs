//! Open tails: appends whose data entry also carries the file's size (P17). Level 8.

use serde::{Deserialize, Serialize};

use crate::ids::Fence;
use crate::time::Timestamp;

/// Identifies one opening of a file's tail. Later openings compare greater, also after a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TailId {
    /// The inode's fence at the opening.
    pub fence: Fence,
    /// The inode's change number after it.
    pub change: u64,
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
