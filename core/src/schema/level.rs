//! Feature levels: what a cluster may say and store, so that two releases can run side by side.
//!
//! Owns the list of levels and the range that this build knows. Whatever an earlier release could not read, on the wire or
//! on a disk, gets a new level here and is used only when the cluster is at it. Deliberately knows no cluster's level: that
//! is in the [master's state](crate::master::state::MasterState::level).

use core::fmt;
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// What a cluster may use. It only rises.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Level(pub u16);

impl Level {
    /// The regions are those of the founding. A cluster whose state names no level is at this one.
    pub const FIRST: Self = Self(1);
    /// Regions are split, and replicas share lineages on disk.
    pub const SPLITS: Self = Self(2);
    /// The messages and records for slow links, rollback detection and recovery; flock and fcntl locks are independent.
    pub const RESILIENCE: Self = Self(3);
    /// Request and command headers, ACLs and the other new file operations, volumes and tokens.
    pub const VOLUMES: Self = Self(4);
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The levels that a process can work at.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Levels {
    /// The lowest.
    pub oldest: Level,
    /// The highest.
    pub newest: Level,
}

impl Levels {
    /// Those of this build.
    pub const BUILD: Self = Self {
        oldest: Level::FIRST,
        newest: Level::VOLUMES,
    };

    /// These without what comes after `newest`; the oldest stays.
    #[must_use]
    pub fn up_to(self, newest: Level) -> Self {
        Self {
            oldest: self.oldest,
            newest: newest.min(self.newest).max(self.oldest),
        }
    }

    /// Whether there is a level that both know.
    #[must_use]
    pub fn overlap(self, other: Self) -> bool {
        self.oldest.max(other.oldest) <= self.newest.min(other.newest)
    }

    /// Whether who knows these can take part in a cluster at `level`.
    ///
    /// # Errors
    /// When it can't; the error says what to do.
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
    /// The least that can be said: it raises nothing.
    fn default() -> Self {
        Self::BUILD.up_to(Level::FIRST)
    }
}

impl fmt::Display for Levels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}", self.oldest, self.newest)
    }
}

/// A cluster's level, and the levels of a process that does not know it.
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
    fn ranges_hold_both_their_ends() {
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
