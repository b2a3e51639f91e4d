//! The programs behind a mount's calls: what each has written and locked, and which are fenced (P22).
//!
//! This layer only keeps the records. `takeover` checks them after an absence.

pub(crate) mod facts;
pub(crate) mod own_files;
pub(crate) mod state;

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use polyfs_schema::escape::escaped;
use polyfs_schema::time::Timestamp;

pub use self::facts::Fact;

/// A process, or one run of a container. The [`Host`] chooses the numbers below 2^63, and never reuses one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProgramId(pub u64);

impl ProgramId {
    /// Every caller that the mount cannot inspect. Its fence covers the whole mount.
    pub const INVISIBLE: Self = Self(0);
    const CONTAINER: u64 = 1 << 63;

    /// Every run of the container with this hexadecimal ID, of which the first 16 digits count.
    #[must_use]
    pub fn of_container(id: &str) -> Option<Self> {
        let prefix = u64::from_str_radix(id.get(..16)?, 16).ok()?;
        Some(Self(prefix | Self::CONTAINER))
    }

    /// Whether it comes from [`Self::of_container`].
    #[must_use]
    pub const fn is_container(self) -> bool {
        self.0 & Self::CONTAINER != 0
    }
}

/// A caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Program {
    /// Its ID.
    pub id: ProgramId,
    /// The programs whose fence covers it too.
    pub ancestors: Vec<ProgramId>,
    /// When it started, by the mount's clock.
    pub started: Timestamp,
}

impl Program {
    /// A program with these fields.
    #[must_use]
    pub const fn new(id: ProgramId, ancestors: Vec<ProgramId>, started: Timestamp) -> Self {
        Self {
            id,
            ancestors,
            started,
        }
    }

    /// Whether a fence of `id` covers it.
    #[must_use]
    pub fn belongs_to(&self, id: ProgramId) -> bool {
        id == self.id || id == ProgramId::INVISIBLE || self.ancestors.contains(&id)
    }
}

/// The mount's machine. The client calls it while it handles an input, so it must not call the client.
pub trait Host: fmt::Debug + Send + Sync {
    /// The program, unless it has exited. For [`ProgramId::of_container`], the container's current run.
    fn find(&self, id: ProgramId) -> Option<Arc<Program>>;

    /// The running descendants of a program.
    fn descendants(&self, id: ProgramId) -> Vec<ProgramId>;

    /// Stores or removes a fact, for the client that follows a reload or a crash.
    fn save(&self, fact: Fact, value: Option<u64>);

    /// Reports a running program that is now fenced, or that the previous client had fenced.
    fn report(&self, id: ProgramId, cause: &FenceCause);
}

/// Why a program is fenced. Paths are relative to the mount point.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FenceCause {
    /// Another mount has written into its file.
    FileWritten(Vec<u8>),
    /// Another mount has taken its exclusive lock on this file.
    LockTaken(Vec<u8>),
    /// Its orchestrator has replaced it.
    Replaced,
    /// The previous client fenced it.
    Inherited,
}

impl fmt::Display for FenceCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let meanwhile = "while this mount was absent";
        match self {
            Self::FileWritten(path) => {
                write!(
                    f,
                    "another mount wrote its file {} {meanwhile}",
                    escaped(path)
                )
            }
            Self::LockTaken(path) => {
                write!(
                    f,
                    "another mount took its lock on {} {meanwhile}",
                    escaped(path)
                )
            }
            Self::Replaced => f.write_str("another task has replaced it"),
            Self::Inherited => f.write_str("the mount's previous worker fenced it"),
        }
    }
}
