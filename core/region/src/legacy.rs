//! The rules that regions below feature level 10 lack.
//!
//! A replica must apply an old entry as the release that proposed it did, or it would diverge from the replicas that already
//! have. So these rules never change. A region keeps its level until it applies a new entry, which carries at least level 10.

use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::level::Level;

use crate::record;

/// A rule of apply or of recovery that older levels lack.
#[derive(Clone, Copy, Debug)]
pub enum Rule {
    /// The extended attributes of ACLs are special.
    Acls,
    /// `SetAttr::SAME_GROUP` keeps a file's group.
    SameGroup,
    /// A rename or link checks that it stays in its volume.
    VolumeBoundaries,
    /// The region of a new directory's entry can choose its inode number.
    LocalDirectories,
    /// A new file has its first chunk reserved.
    Reservations,
    /// The first volume can be purged, since a restore can give its name to another.
    DefaultPurge,
    /// Chunks can be sealed, and nodes hold shards.
    Erasure,
    /// Data regions store the time of their last write.
    DataClocks,
    /// Regions record which bytes of a chunk a recovery has lost.
    LostRanges,
    /// Times from a clock that was far ahead are corrected.
    ClockCorrection,
    /// A takeover keeps a file's unwritten last chunk.
    UnwrittenTails,
    /// Page maps have stamps, so that a replica can catch up by difference.
    Stamps,
    /// A file's block count allows for data whose commit was lost with its writer.
    UncommittedBlocks,
    /// Change records name their session.
    ChangeSessions,
    /// The end of a session is logged for the files that it had locked.
    Courtesy,
}

impl Rule {
    /// Whether the rule exists at `level`.
    #[must_use]
    pub fn holds_at(self, level: Level) -> bool {
        let since = match self {
            Self::Acls | Self::SameGroup | Self::VolumeBoundaries => 4,
            Self::LocalDirectories | Self::Reservations => 5,
            Self::DefaultPurge => 6,
            Self::Erasure => 7,
            Self::DataClocks | Self::LostRanges => 8,
            Self::ClockCorrection | Self::UnwrittenTails | Self::Stamps => 9,
            Self::UncommittedBlocks | Self::ChangeSessions | Self::Courtesy => 10,
        };
        level >= Level(since)
    }

    /// Whether the rule exists at the region's level.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn holds(self, state: &dyn KvRead) -> Result<bool, KvError> {
        Ok(self.holds_at(record::level(state)?))
    }
}
