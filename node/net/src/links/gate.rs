//! Admits peers by their feature levels.
//!
//! Tracks the supported levels, the cluster's level, and the connections that a raise must close. The process's owner
//! polls [`Gate::left_out`] to decide whether to exit.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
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

    /// A lower bound of the cluster's level, as reported by a master. Features are enabled by this value.
    #[must_use]
    pub fn level(&self) -> Option<Level> {
        self.state.lock().level
    }

    /// Why this process cannot take part in its cluster, if that is known.
    #[must_use]
    pub fn left_out(&self) -> Option<UnknownLevel> {
        self.state.lock().left_out
    }

    /// Checks that this process supports a level that a member has reported.
    pub fn check(&self, level: Level) -> Result<(), UnknownLevel> {
        self.known.check(level).inspect_err(|unknown| {
            if self.state.lock().left_out.replace(*unknown).is_none() {
                tracing::warn!("{unknown}");
            }
        })
    }

    /// Checks that a peer with these levels supports the cluster's level.
    pub(super) fn admit(&self, theirs: Levels) -> Result<(), UnknownLevel> {
        self.level().map_or(Ok(()), |level| theirs.check(level))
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
            if state.level >= Some(level) {
                return false;
            }
            state.level = Some(level);
        }
        self.close_outdated();
        true
    }

    /// The payload of a `Members` response, from which a mount without a node learns the level. Empty while it is unknown.
    pub fn announcement(&self, to: &Conn) -> Bytes {
        let level = self.level().filter(|_| to.peer_knows(Level::RESILIENCE));
        level.map_or_else(Bytes::new, |level| {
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
