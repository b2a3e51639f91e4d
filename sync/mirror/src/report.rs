//! The outputs of the engine: progress events, a round's report and its errors.

use std::{fmt, io};

use crate::{CONTROL_DIR, Side, TreePath};

/// A change to one path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// A file or link was copied.
    Copy,
    /// A directory was created.
    CreateDir,
    /// A file, link or directory was removed.
    Remove,
    /// Permissions or ownership were changed.
    SetAttributes,
    /// A file was renamed to a conflict copy.
    Conflict,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Copy => "copy",
            Self::CreateDir => "mkdir",
            Self::Remove => "delete",
            Self::SetAttributes => "chmod",
            Self::Conflict => "conflict",
        })
    }
}

/// Progress within a round. All numbers are increments.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// This many paths were examined.
    Scanned(u64),
    /// More files are to be copied.
    Planned {
        /// Their number.
        files: u64,
        /// Their total size.
        bytes: u64,
    },
    /// This many bytes were copied, or skipped by a resumed transfer.
    Transferred(u64),
    /// A path was changed, or would be in a dry run.
    Applied {
        /// The changed side.
        side: Side,
        /// The change.
        operation: Operation,
        /// The changed path.
        path: &'a TreePath,
    },
}

/// Watches a round, from several threads. `()` ignores everything.
pub trait Observer: Sync {
    /// Receives progress.
    fn event(&self, _event: Event<'_>) {}

    /// Polled before each change and each buffer. `true` ends the round with [`Error::Cancelled`].
    fn cancelled(&self) -> bool {
        false
    }
}

impl Observer for () {}

/// A path that was not synchronised.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The path. For a directory, the problem covers its descendants.
    pub path: TreePath,
    /// The cause, without control characters.
    pub reason: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.path, self.reason)
    }
}

/// What a round did, or would do in a dry run. Pairs are indexed by the changed [`Side`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Files and links copied.
    pub copied: [u64; 2],
    /// Files, links and directories removed.
    pub removed: [u64; 2],
    /// Directories created and attributes changed.
    pub updated: [u64; 2],
    /// Content transferred.
    pub bytes: u64,
    /// Content that an interrupted round had already transferred.
    pub resumed_bytes: u64,
    /// The conflict copies created.
    pub conflicts: Vec<TreePath>,
    /// One-way: the trash paths of displaced files that the mirror had not written. They never expire.
    pub preserved: Vec<TreePath>,
    /// One-way: entries left alone because they only ever existed on the target.
    pub foreign: u64,
    /// Entries that the other side cannot store: special files, illegal names and name collisions.
    pub skipped: Vec<Problem>,
    /// Paths that failed or kept changing. Later rounds retry them.
    pub failed: Vec<Problem>,
    /// Deletions withheld by the mass-delete guard.
    pub held_deletes: u64,
}

impl Report {
    /// The number of changes to both trees.
    #[must_use]
    pub fn changes(&self) -> u64 {
        let counts = [self.copied, self.removed, self.updated];
        counts.as_flattened().iter().sum::<u64>() + self.conflicts.len() as u64
    }

    /// Whether nothing failed or was withheld.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.failed.is_empty() && self.held_deletes == 0
    }
}

/// Why a round ended early. The engine stays usable, and its next round also covers this round's scope.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A tree is unreachable or its root cannot be listed.
    #[error("{0}")]
    Unavailable(io::Error),
    /// A tree is not the one that the base describes.
    #[error(
        "the identity file {CONTROL_DIR}/id is missing or has changed, so nothing is copied or deleted; \
         check that the right disk or share is mounted"
    )]
    Identity(Side),
    /// The target belongs to the volume of this name.
    #[error(
        "the target is a mirror of volume {0}; choose another, or run once with --reset to take it over"
    )]
    Claimed(String),
    /// The same for another volume that had this one's name.
    #[error(
        "the target is a mirror of an earlier volume {0}, which was renamed or removed; mirror that under its new name, choose another target, or run once with --reset to take it over, which keeps that volume's files beside the new ones"
    )]
    ClaimedByNamesake(String),
    /// The journal failed.
    #[error("cannot save the mirror's state: {0}")]
    Journal(io::Error),
    /// A tree does not support two-way mirrors.
    #[error(
        "this target supports only one-way mirrors; use a directory, sftp:// or s3:// with --two-way"
    )]
    OneWayOnly,
    /// The observer asked to stop.
    #[error("the synchronisation was cancelled")]
    Cancelled,
}
