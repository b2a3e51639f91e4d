//! Which paths a round examines, and which it leaves for later rounds.

use std::time::{Duration, Instant};

use polyfs_collections::SortedMap;

use crate::{Side, TreePath};

/// Paths to examine, each alone or with its descendants.
#[derive(Clone, Debug, Default)]
pub(crate) struct Selection(SortedMap<TreePath, bool>);

impl Selection {
    pub(crate) fn add(&mut self, path: &TreePath, recursive: bool) {
        if path.is_control() {
            return;
        }
        *self.0.entry(path.clone()).or_default() |= recursive;
        for ancestor in path.ancestors() {
            self.0.entry(ancestor).or_default();
        }
    }

    pub(crate) fn extend(&mut self, other: &Self) {
        for (path, &recursive) in &other.0 {
            *self.0.entry(path.clone()).or_default() |= recursive;
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn is_recursive(&self, path: &TreePath) -> bool {
        self.0.get(path) == Some(&true)
    }

    /// Whether the path and all its descendants are selected.
    pub(crate) fn covers(&self, path: &TreePath) -> bool {
        self.is_recursive(path) || path.ancestors().any(|dir| self.is_recursive(&dir))
    }

    pub(crate) fn children(&self, dir: &TreePath) -> impl Iterator<Item = TreePath> {
        crate::base::children(&self.0, dir)
    }
}

/// Why a path must be examined again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    Unsettled,
    Failed,
    /// The mass-delete guard withheld the removal of a file from this side.
    HeldFile(Side),
    HeldDir,
}

/// Subtrees that later rounds examine without a hint.
#[derive(Default)]
pub(crate) struct Pending {
    paths: SortedMap<TreePath, (Reason, Instant)>,
    /// Consecutive failures, by path.
    failures: SortedMap<TreePath, u32>,
}

impl Pending {
    pub(crate) fn add(&mut self, path: TreePath, reason: Reason, now: Instant, delay: Duration) {
        let doublings = match reason {
            Reason::Unsettled => 0,
            Reason::HeldFile(_) | Reason::HeldDir => 4,
            Reason::Failed => *self
                .failures
                .entry(path.clone())
                .and_modify(|n| *n = 5.min(*n + 1))
                .or_default(),
        };
        self.paths
            .insert(path, (reason, now + delay * (1 << doublings)));
    }

    pub(crate) fn due(&self, now: Instant) -> impl Iterator<Item = &TreePath> {
        self.paths
            .iter()
            .filter(move |(_, (_, due))| *due <= now)
            .map(|(path, _)| path)
    }

    /// Forgets what a pass is about to examine.
    pub(crate) fn remove_covered(&mut self, selection: &Selection) {
        self.paths.retain(|path, _| !selection.covers(path));
    }

    pub(crate) fn held_files(&self) -> usize {
        self.count(|reason| matches!(reason, Reason::HeldFile(_)))
    }

    pub(crate) fn failed(&self) -> impl Iterator<Item = &TreePath> {
        self.failures.keys()
    }

    pub(crate) fn contains(&self, path: &TreePath) -> bool {
        self.paths.contains_key(path)
    }

    pub(crate) fn is_held(&self, path: &TreePath) -> bool {
        matches!(self.paths.get(path), Some((Reason::HeldFile(_), _)))
    }

    pub(crate) fn remove(&mut self, path: &TreePath) {
        self.paths.remove(path);
    }

    /// Resets the backoff of paths that no longer fail.
    pub(crate) fn end_round(&mut self) {
        self.failures
            .retain(|path, _| self.paths.contains_key(path));
    }

    pub(crate) fn count(&self, wanted: impl Fn(Reason) -> bool) -> usize {
        self.paths
            .values()
            .filter(|(reason, _)| wanted(*reason))
            .count()
    }
}
