//! The inputs of the engine: a mirror's settings and a round's scope.

use std::{
    ops::{Index, IndexMut},
    time::Duration,
};

use polyfs_schema::volume::identity::NamedVolume;

use crate::TreePath;

/// One of a mirror's two trees. It indexes pairs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    /// The source of a one-way mirror. It keeps the name in a conflict.
    Left,
    /// The target.
    Right,
}

impl Side {
    /// Left, then right.
    pub const BOTH: [Self; 2] = [Self::Left, Self::Right];

    /// The opposite side.
    #[must_use]
    pub fn other(self) -> Self {
        [Self::Right, Self::Left][self]
    }
}

impl<T> Index<Side> for [T; 2] {
    type Output = T;

    fn index(&self, side: Side) -> &T {
        &self[side as usize]
    }
}

impl<T> IndexMut<Side> for [T; 2] {
    fn index_mut(&mut self, side: Side) -> &mut T {
        &mut self[side as usize]
    }
}

/// A mirror's settings.
#[derive(Clone, Debug)]
pub struct Options {
    /// Names conflict copies, the temporary directory and the trash, so it must be stable and differ between mirrors
    /// of one tree. Only the first 40 characters count, and all but ASCII letters and digits become `-`.
    pub name: String,
    /// The left volume. The target records it, and then refuses any that does not inherit from it.
    pub volume: Option<NamedVolume>,
    /// Replaces another volume's claim in the target instead of failing.
    pub take_over: bool,
    /// Whether changes also flow from right to left. Otherwise the left is never written.
    pub two_way: bool,
    /// Whether the left of a one-way mirror is a backup, whose attributes may be wrong. Existing paths on the right
    /// then keep theirs and are never deleted, and copies get no set-ID bits.
    pub restore: bool,
    /// Reports what a round would do, and writes neither to the trees nor to the journal.
    pub dry_run: bool,
    /// Permits deleting more than half of the files within ten minutes, if that is 20 or more.
    pub allow_mass_delete: bool,
    /// How long deleted files stay in the trash.
    pub trash_life: Duration,
    /// The wait before a path is hashed again or retried. It doubles with each failure, up to 32 times this value.
    pub retry_delay: Duration,
    /// The most paths that share one sync and commit.
    pub batch_files: usize,
    /// The amount of content that ends a batch early.
    pub batch_bytes: u64,
    /// The amount of a file that is written between syncs. A transfer resumes at a multiple of it.
    pub segment_bytes: u64,
}

impl Options {
    /// The defaults, for a one-way mirror.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            volume: None,
            take_over: false,
            two_way: false,
            restore: false,
            dry_run: false,
            allow_mass_delete: false,
            trash_life: Duration::from_secs(7 * 24 * 3600),
            retry_delay: Duration::from_millis(2100),
            batch_files: 2048,
            batch_bytes: 256 << 20,
            segment_bytes: 16 << 20,
        }
    }
}

/// A path that may have changed on either side.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Hint {
    /// The path. Its ancestors are examined too.
    pub path: TreePath,
    /// Also examines all descendants, as needed after a rename. New and removed directories are walked regardless.
    pub recursive: bool,
}

/// The paths that a round examines.
#[derive(Clone, Copy, Debug)]
pub enum Scope<'a> {
    /// Both trees.
    Full,
    /// These, and the paths that earlier rounds left pending.
    Hinted(&'a [Hint]),
}
