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
    /// The level of stored data that records none. The `legacy` modules have the rules of the levels before [`Self::BASE`].
    pub const FIRST: Self = Self(1);
    /// The level of release 0.4.0, and the lowest at which a cluster serves.
    pub const BASE: Self = Self(10);

    /// The task of a service claims its slot, which fences the task that it replaces.
    pub const TASK_CLAIMS: Self = Self(11);
    /// Agents report the checks that keep failing.
    pub const FAILING_CHECKS: Self = Self(11);
    /// The end of a session stays in a file's courtesy log when its content changes.
    pub const LASTING_SESSION_ENDS: Self = Self(11);
    /// The cluster posts its problems to a webhook.
    pub const WEBHOOK: Self = Self(11);
    /// A node may be a witness, whose replicas of data regions vote and hold nothing.
    pub const WITNESSES: Self = Self(11);
    /// The free space of statfs is what fits on all replicas. Allocations get a figure of their own.
    pub const REPLICATED_SPACE: Self = Self(11);
    /// The master reports the space that background work may take.
    pub const SPARE_SPACE: Self = Self(11);
    /// A data region reports which pages a chunk has at a snapshot.
    pub const STORED_PAGES: Self = Self(11);
    /// A data region's leader tells a mount to pace its copies beside other mounts' commits.
    pub const PACED_COPIES: Self = Self(11);
    /// One entry empties and writes an inline file, which may have up to 32 KiB.
    pub const INLINE_EDITS: Self = Self(11);
    /// Mounts follow a log of their own, whose leaders wake them when it grows.
    pub const MOUNT_LOGS: Self = Self(11);
    /// The raise to this level restricts each `.snapshots` to root, unless a declaration asks for it.
    pub const CLOSED_SNAPSHOT_DIRS: Self = Self(11);
    /// An absent mount keeps its volume in use until it is released.
    pub const OCCUPANTS: Self = Self(11);
    /// Tokens and the records of mirrors follow a volume through every change of its name.
    pub const VOLUME_IDENTITY: Self = Self(11);
    /// While a volume asks for encrypted disks, only those hold metadata. An earlier master would undo that.
    pub const ENCRYPTED_METADATA: Self = Self(11);
    /// The master takes the snapshots of several volumes at one instant.
    pub const SNAPSHOT_GROUPS: Self = Self(11);
    /// Agents report their hosts' local volumes.
    pub const LOCAL_VOLUMES: Self = Self(11);
    /// The master records when each volume was last in use.
    pub const LAST_USES: Self = Self(11);
    /// A replaced volume that returns to its name gets the name's tokens and options back.
    pub const UNDONE_REPLACEMENTS: Self = Self(11);
    /// A node that the operator has started reports its command line.
    pub const START_COMMANDS: Self = Self(11);
    /// A metadata region's leader may reply once all voters have the entry in memory.
    pub const EARLY_REPLIES: Self = Self(11);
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
    /// The levels at which this build serves, and works with other nodes and mounts.
    pub const BUILD: Self = Self {
        oldest: Level::BASE,
        newest: Level::TASK_CLAIMS,
    };

    /// The same range with all older levels. Stored data and waypoints of these levels remain usable.
    #[must_use]
    pub const fn with_older(self) -> Self {
        Self {
            oldest: Level::FIRST,
            newest: self.newest,
        }
    }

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
    /// Only the base level, which never causes a raise.
    fn default() -> Self {
        Self::BUILD.up_to(Level::BASE)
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
    /// A running node is behind. It holds at most this level.
    #[error(
        "a running node is at feature level {0}, and this polyfs supports levels {1}: either upgrade node by node to release 0.4.0 first, and wait for level 10; or unmount everything, stop all nodes, and start them all with this release"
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
