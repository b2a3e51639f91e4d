//! The feature levels that mounts support, as one master has learned them from their handshakes.
//!
//! They are not replicated, because an older release could not read them. A live session that has not contacted this master
//! counts as old until it renews or ends.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::handshake::MountInfo;
use polyfs_schema::ids::SessionId;
use polyfs_schema::level::{Level, Levels};
use polyfs_schema::time::Instant;

use crate::state::{MasterState, TABLE_MAX};

/// A mount whose session expired has this long to open another before the level is raised without it.
pub(super) const RECONNECT_GRACE: Duration = Duration::from_secs(30);

#[derive(Clone, Default)]
struct Record {
    info: Option<MountInfo>,
    /// When the session was last seen alive, or its mount last sent a request.
    seen: Instant,
    is_unmounted: bool,
}

/// Live and recently expired sessions. Empty once the cluster is at this build's newest level.
#[derive(Clone)]
pub(super) struct Mounts(SortedMap<SessionId, Record>);

impl Mounts {
    pub(super) const NONE: Self = Self(SortedMap::new());

    pub(super) fn record(&mut self, now: Instant, session: SessionId, info: MountInfo) {
        if self.0.len() < TABLE_MAX || self.0.contains_key(&session) {
            let record = self.0.entry(session).or_default();
            (record.info, record.seen) = (Some(info), now);
        }
    }

    pub(super) fn unmounted(&mut self, session: SessionId) {
        if let Some(record) = self.0.get_mut(&session) {
            record.is_unmounted = true;
        }
    }

    pub(super) fn refresh(&mut self, now: Instant, state: &MasterState) {
        if state.level >= Levels::BUILD.newest {
            return self.0.clear();
        }
        for session in live(state) {
            self.0.entry(session).or_default().seen = now;
        }
        self.0
            .retain(|_, record| now.since(record.seen) < RECONNECT_GRACE);
    }

    /// The mounts that may still be running.
    fn all(&self, state: &MasterState) -> impl Iterator<Item = (SessionId, Option<&MountInfo>)> {
        let recorded = self.0.iter().filter(|(_, record)| !record.is_unmounted);
        let recorded = recorded.map(|(session, record)| (*session, record.info.as_ref()));
        let unrecorded = live(state).filter(|session| !self.0.contains_key(session));
        recorded.chain(unrecorded.map(|session| (session, None)))
    }

    /// The highest level that every mount is known to support; `None` without mounts.
    pub(super) fn ceiling(&self, state: &MasterState) -> Option<Level> {
        let all = self.all(state);
        all.map(|(_, info)| info.map_or(state.level, |info| info.newest))
            .min()
    }

    /// Whether some mounts are not known to support the next level, and all of those are among `sessions`.
    pub(super) fn only_old_among(&self, state: &MasterState, sessions: &[SessionId]) -> bool {
        let all = self.all(state);
        let mut old = all
            .filter(|(_, info)| info.is_none_or(|it| it.newest <= state.level))
            .peekable();
        old.peek().is_some() && old.all(|(session, _)| sessions.contains(&session))
    }

    /// A description of each mount that is not known to support the next level.
    pub(super) fn holding_back(&self, state: &MasterState) -> Vec<String> {
        let described = self.all(state).filter_map(|(session, info)| match info {
            None => Some(format!(
                "session {session} (no contact with this master yet)"
            )),
            Some(info) if info.newest > state.level => None,
            Some(info) => Some(format!("session {session} from {}", info.address)),
        });
        described.collect()
    }
}

fn live(state: &MasterState) -> impl Iterator<Item = SessionId> {
    let live = state.sessions.iter().filter(|(_, session)| !session.ended);
    live.map(|(id, _)| *id)
}
