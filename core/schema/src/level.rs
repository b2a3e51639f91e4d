//! Feature levels, which let two releases run side by side.
//!
//! A message or record that an earlier release cannot read belongs to a new level, and is used only once the cluster reaches
//! it. The master stores the cluster's level.

use core::fmt;

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// A set of enabled formats and features. A cluster's level never falls.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Level(pub u16);

impl Level {
    /// Regions are fixed at bootstrap. This is the level of a cluster that has none recorded.
    pub const FIRST: Self = Self(1);
    /// Regions are split, and replicas share lineages on disk.
    pub const SPLITS: Self = Self(2);
    /// The messages and records for slow links, rollback detection and recovery; flock and fcntl locks are independent.
    pub const RESILIENCE: Self = Self(3);
    /// Request and command headers, ACLs and the other new file operations, volumes and tokens.
    pub const VOLUMES: Self = Self(4);
    /// Batched and deferred metadata operations, prefetching, follower reads and server-side copies.
    pub const BATCHES: Self = Self(5);
    /// Snapshots, clones, the change log and mirror status.
    pub const SNAPSHOTS: Self = Self(6);
    /// Sealed blocks, payload forwarding and link reports.
    pub const ERASURE: Self = Self(7);
    /// Records of data that a recovery lost, exclusive volumes, and incremental backups.
    pub const INTEGRITY: Self = Self(8);
    /// Reports of used space, limits of snapshots' space, and recovery from a wrong clock.
    pub const OPERATIONS: Self = Self(9);
    /// Hosts report stranded files, and volume options that were not applied.
    pub const AGENT_PROBLEMS: Self = Self(10);
    /// The master stores the options that a stack file declares for a volume.
    pub const DECLARED_OPTIONS: Self = Self(10);
    /// A volume can restrict `.snapshots` to root.
    pub const ROOT_SNAPSHOT_DIR: Self = Self(10);
    /// An admin command marks an unreachable node dead.
    pub const MARK_DEAD: Self = Self(10);
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The range of levels that a process supports.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Levels {
    /// The lowest supported level.
    pub oldest: Level,
    /// The highest supported level.
    pub newest: Level,
}

impl Levels {
    /// The levels that this build supports.
    pub const BUILD: Self = Self {
        oldest: Level::FIRST,
        newest: Level::DECLARED_OPTIONS,
    };

    /// Caps the range at `newest`, keeping at least the oldest level.
    #[must_use]
    pub fn up_to(self, newest: Level) -> Self {
        Self {
            oldest: self.oldest,
            newest: newest.min(self.newest).max(self.oldest),
        }
    }

    /// Whether the ranges have a level in common.
    #[must_use]
    pub fn overlap(self, other: Self) -> bool {
        self.oldest.max(other.oldest) <= self.newest.min(other.newest)
    }

    /// Checks that a process with this range can join a cluster at `level`.
    ///
    /// # Errors
    /// If the level is outside the range.
    pub fn check(self, level: Level) -> Result<(), UnknownLevel> {
        if level > self.newest {
            Err(UnknownLevel::Newer(level, self))
        } else if level < self.oldest {
            Err(UnknownLevel::Older(level, self))
        } else {
            Ok(())
        }
    }
}

impl Default for Levels {
    /// Only the first level, which never causes a raise.
    fn default() -> Self {
        Self::BUILD.up_to(Level::FIRST)
    }
}

impl fmt::Display for Levels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}", self.oldest, self.newest)
    }
}

/// A cluster's level, and a supported range that excludes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, Error)]
pub enum UnknownLevel {
    /// The cluster is ahead.
    #[error(
        "the cluster is at feature level {0}, which cannot be lowered, and this polyfs supports levels {1}: upgrade it, or raise its --max-feature-level"
    )]
    Newer(Level, Levels),
    /// The cluster is behind.
    #[error(
        "the cluster is at feature level {0}, and this polyfs supports levels {1}: upgrade all nodes to an intermediate release first"
    )]
    Older(Level, Levels),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn levels(oldest: u16, newest: u16) -> Levels {
        let (oldest, newest) = (Level(oldest), Level(newest));
        Levels { oldest, newest }
    }

    #[test]
    fn level_ranges_are_inclusive() {
        let ours = levels(2, 4);
        assert!(ours.overlap(levels(1, 2)) && ours.overlap(levels(4, 9)));
        assert!(!ours.overlap(levels(1, 1)) && !ours.overlap(levels(5, 9)));
        assert!(!ours.overlap(levels(4, 2)), "that one is empty");
        let known = [1, 2, 4, 5].map(|level| ours.check(Level(level)).is_ok());
        assert_eq!(known, [false, true, true, false]);
        let lowered = [0, 3, 9].map(|newest| ours.up_to(Level(newest)));
        assert_eq!(lowered, [levels(2, 2), levels(2, 3), ours]);
    }
}
