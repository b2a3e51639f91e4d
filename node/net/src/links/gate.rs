//! Admits peers by their feature levels.
//!
//! Tracks the supported levels, the cluster's level, and the connections that a raise must close. The process's owner
//! polls [`Gate::left_out`] to decide whether to exit.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use polyfs_schema::handshake::{Dialler, Hello, HelloRefusal};
use polyfs_schema::level::{Level, Levels, UnknownLevel};

use crate::conn::Conn;

/// The feature levels of one process's links.
pub struct Gate {
    known: Levels,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    level: Option<Level>,
    left_out: Option<UnknownLevel>,
    /// Whether this node's store was below level 10 at its start.
    has_old_store: bool,
    /// A running node below level 10.
    old_node: Option<UnknownLevel>,
    /// Accepted connections from peers that support fewer levels than this process.
    older: Vec<(Levels, Weak<Conn>)>,
}

impl Gate {
    pub(super) fn new(known: Levels) -> Self {
        let state = Mutex::default();
        Self { known, state }
    }

    /// The levels that this process supports.
    #[must_use]
    pub const fn known(&self) -> Levels {
        self.known
    }

    /// A lower bound of the cluster's level, as reported by a master. It is never below [`Level::BASE`].
    #[must_use]
    pub fn level(&self) -> Option<Level> {
        self.state.lock().level
    }

    /// Why this process cannot take part in its cluster, if that is known.
    #[must_use]
    pub fn left_out(&self) -> Option<UnknownLevel> {
        let old_node = self.old_node().filter(|_| self.awaits_migration());
        self.state.lock().left_out.or(old_node)
    }

    /// Records that this node's store is below level 10.
    pub fn require_migration(&self) {
        self.state.lock().has_old_store = true;
    }

    /// Whether this node's store is below level 10, and no master has reported the migration yet.
    #[must_use]
    pub fn awaits_migration(&self) -> bool {
        let state = self.state.lock();
        state.has_old_store && state.level.is_none()
    }

    /// The error for a running node below level 10, if one was met. In a migrated cluster, it is merely out of date.
    #[must_use]
    pub fn old_node(&self) -> Option<UnknownLevel> {
        self.state.lock().old_node
    }

    /// Records that a running node is at most at `level`.
    pub(super) fn note_node_at(&self, level: Level) {
        if level < Level::BASE {
            self.state.lock().old_node = Some(UnknownLevel::Older(level, self.known));
        }
    }

    /// Checks that this process supports a level that a member has reported.
    pub fn check(&self, level: Level) -> Result<(), UnknownLevel> {
        self.known.check(level).inspect_err(|unknown| {
            if self.state.lock().left_out.replace(*unknown).is_none() {
                tracing::warn!("{unknown}");
            }
        })
    }

    /// Checks that a peer supports the cluster's level.
    pub(super) fn admit(&self, hello: &Hello) -> Result<(), HelloRefusal> {
        if let Some(level) = self.level() {
            return Ok(hello.levels.check(level)?);
        }
        let mut theirs = hello.levels.newest;
        if matches!(hello.from, Dialler::Node(_)) && self.awaits_migration() {
            // Release 0.4.0 may be held below level 10.
            theirs = hello.level.unwrap_or(theirs);
            self.note_node_at(theirs);
        }
        // The old cluster may still be running. Unlike a refusal that names a level, this one stops none of its processes.
        match theirs < Level::BASE {
            true => Err(HelloRefusal::Apart(self.known, hello.levels)),
            false => Ok(()),
        }
    }

    /// Arranges to close a connection when the level rises above what its peer supports.
    pub(super) fn watch(&self, conn: &Arc<Conn>, theirs: Levels) {
        if theirs.newest < self.known.newest {
            self.state.lock().older.push((theirs, Arc::downgrade(conn)));
            // The level may have risen during the handshake.
            self.close_outdated();
        }
    }

    /// Records that the cluster has reached this level. Returns whether the known level rose.
    pub fn raise(&self, level: Level) -> bool {
        {
            let mut state = self.state.lock();
            if level < Level::BASE || state.level >= Some(level) {
                return false;
            }
            state.level = Some(level);
        }
        self.close_outdated();
        true
    }

    /// The payload of a `Members` response, from which a mount without a node learns the level. Empty while it is unknown.
    pub fn announcement(&self) -> Bytes {
        self.level().map_or_else(Bytes::new, |level| {
            Bytes::copy_from_slice(&level.0.to_le_bytes())
        })
    }

    /// Takes a node's [`Self::announcement`].
    pub fn learn(&self, announcement: &[u8]) {
        if let Some(bytes) = announcement.first_chunk() {
            self.raise(Level(u16::from_le_bytes(*bytes)).min(self.known.newest));
        }
    }

    fn close_outdated(&self) {
        let outdated: Vec<_> = {
            let mut state = self.state.lock();
            let level = state.level;
            let is_outdated = |(theirs, conn): &mut (Levels, Weak<Conn>)| {
                Some(theirs.newest) < level || conn.strong_count() == 0
            };
            state.older.extract_if(.., is_outdated).collect()
        };
        // Closed after the lock is released. The peers redial, and the handshake gives them the reason.
        for conn in outdated.iter().filter_map(|(_, conn)| conn.upgrade()) {
            conn.close();
        }
    }
}
