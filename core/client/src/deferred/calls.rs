//! The calls that wait in the deferred layer, and the running ordinary calls that it must allow for.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::Call;

use crate::deadlines::Deadlines;
use crate::port::CallId;

/// Beyond this many commits during a query, all attributes in its response count as outdated.
const COMMITS_MAX: usize = 1024;

/// A call that has not started.
#[derive(Debug)]
pub(super) struct Held {
    pub(super) id: CallId,
    pub(super) call: Call,
    /// It takes the ordinary path once the queue is committed up to here. `None` if it may still be answered locally.
    pub(super) after: Option<u64>,
}

impl Held {
    /// Whether it frees a handle or locks, and so must run even after its caller has received an error.
    pub(super) const fn must_run(&self) -> bool {
        matches!(
            self.call,
            Call::Flush { .. } | Call::Release { .. } | Call::Unlock { .. }
        )
    }
}

/// An ordinary call that changes metadata.
#[derive(Debug, Default)]
pub(super) struct Mutation {
    pub(super) inos: Vec<Ino>,
    /// It changes whichever inode a name refers to when it is applied.
    pub(super) by_name: bool,
}

/// An ordinary lookup or listing, whose response may miss deferred changes.
#[derive(Debug)]
pub(super) struct Query {
    pub(super) call: Call,
    /// The directory's lease when it began.
    pub(super) grant: Option<u64>,
    /// The inodes with changes that have committed since.
    pub(super) committed: SortedSet<Ino>,
}

impl Query {
    pub(super) fn may_have_missed(&self, ino: Ino) -> bool {
        self.committed.len() >= COMMITS_MAX || self.committed.contains(&ino)
    }
}

#[derive(Debug, Default)]
pub(super) struct Calls {
    /// In order of arrival.
    pub(super) held: Vec<Held>,
    pub(super) ready: VecDeque<(CallId, Call)>,
    pub(super) mutations: SortedMap<CallId, Mutation>,
    pub(super) queries: SortedMap<CallId, Query>,
}

impl Calls {
    pub(super) fn has_waiting(&self) -> bool {
        !self.held.is_empty() || !self.ready.is_empty()
    }

    pub(super) fn forget_finished(&mut self, deadlines: &Deadlines) {
        self.mutations.retain(|id, _| deadlines.of(*id).is_some());
        self.queries.retain(|id, _| deadlines.of(*id).is_some());
    }

    /// Whether an ordinary call may be changing this inode.
    pub(super) fn may_change(&self, ino: Ino) -> bool {
        self.mutations
            .values()
            .any(|it| it.by_name || it.inos.contains(&ino))
    }

    pub(super) fn note_commit(&mut self, ino: Ino) {
        for query in self.queries.values_mut() {
            if query.committed.len() < COMMITS_MAX {
                query.committed.insert(ino);
            }
        }
    }

    pub(super) fn withdraw(&mut self, id: CallId) -> bool {
        let before = self.held.len();
        self.held.retain(|held| held.id != id || held.must_run());
        self.held.len() < before
    }
}
