//! Who may be talked to, by feature levels.
//!
//! Owns what this process knows, what it has heard of the cluster's level, and the connections that a raise will end.
//! Deliberately ends no process: whoever started it asks [`Gate::left_out`].

use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use polyfs_schema::level::{Level, Levels, UnknownLevel};

use crate::conn::Conn;

/// The levels of one process's links.
pub struct Gate {
    known: Levels,
    heard: Mutex<Heard>,
}

#[derive(Default)]
struct Heard {
    level: Option<Level>,
    left_out: Option<UnknownLevel>,
    /// Accepted from those who know less than this process.
    older: Vec<(Levels, Weak<Conn>)>,
}

impl Gate {
    pub(super) fn new(known: Levels) -> Self {
        let heard = Mutex::default();
        Self { known, heard }
    }

    /// The levels that this process can work at.
    #[must_use]
    pub const fn known(&self) -> Levels {
        self.known
    }

    /// The cluster's level as a master has told this node: it is at least that. What a level allows is asked here.
    #[must_use]
    pub fn level(&self) -> Option<Level> {
        self.heard.lock().level
    }

    /// Why this process can't take part in its cluster, once it has heard so.
    #[must_use]
    pub fn left_out(&self) -> Option<UnknownLevel> {
        self.heard.lock().left_out
    }

    /// Somebody of the cluster names its level: whether this process knows it.
    pub fn check(&self, level: Level) -> Result<(), UnknownLevel> {
        self.known.check(level).inspect_err(|unknown| {
            if self.heard.lock().left_out.replace(*unknown).is_none() {
                tracing::warn!("{unknown}");
            }
        })
    }

    /// Whether a peer that knows these may take part.
    pub(super) fn admit(&self, theirs: Levels) -> Result<(), UnknownLevel> {
        self.level().map_or(Ok(()), |level| theirs.check(level))
    }

    /// A connection lasts for as long as its peer knows the level.
    pub(super) fn watch(&self, conn: &Arc<Conn>, theirs: Levels) {
        if theirs.newest < self.known.newest {
            self.heard.lock().older.push((theirs, Arc::downgrade(conn)));
            // It may have been raised during the greeting.
            self.close_outgrown();
        }
    }

    /// The cluster is at this level or above; whether that is news.
    pub fn raise(&self, level: Level) -> bool {
        {
            let mut heard = self.heard.lock();
            if heard.level >= Some(level) {
                return false;
            }
            heard.level = Some(level);
        }
        self.close_outgrown();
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

    fn close_outgrown(&self) {
        let outgrown: Vec<_> = {
            let mut heard = self.heard.lock();
            let level = heard.level;
            let is_over = |(theirs, conn): &mut (Levels, Weak<Conn>)| {
                Some(theirs.newest) < level || conn.strong_count() == 0
            };
            heard.older.extract_if(.., is_over).collect()
        };
        // Only when nothing is locked. They dial again, and are told why.
        for conn in outgrown.iter().filter_map(|(_, conn)| conn.upgrade()) {
            conn.close();
        }
    }
}
