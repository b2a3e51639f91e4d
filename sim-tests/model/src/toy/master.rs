//! A toy master that tracks sessions and serves the region map, and never fails.
//!
//! The real master's state machines have their own tests.

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::{Renewal, SessionId};
use polyfs_schema::limits::SESSION_TERM;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest, RegionLine};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::FsStats;

use crate::history::ClientId;

struct Session {
    client: ClientId,
    renewal: Renewal,
    good_until: u64,
}

/// The toy master.
pub(super) struct Master {
    root: Ino,
    next: u64,
    /// The version of the map.
    pub(super) map: u64,
    sessions: SortedMap<SessionId, Session>,
    by_nonce: SortedMap<u64, SessionId>,
    /// The ended sessions, until every metadata region has logged their end.
    pub(super) ending: SortedSet<SessionId>,
}

impl Master {
    pub(super) fn new(root: Ino) -> Self {
        Self {
            root,
            next: 0,
            map: 1,
            sessions: SortedMap::new(),
            by_nonce: SortedMap::new(),
            ending: SortedSet::new(),
        }
    }

    pub(super) fn answer(
        &mut self,
        now: u64,
        client: ClientId,
        request: &MasterRequest,
        map: impl FnOnce() -> Vec<RegionLine>,
    ) -> MasterReply {
        match request {
            MasterRequest::OpenSession { nonce, .. } => {
                let next = &mut self.next;
                let id = *self.by_nonce.entry(*nonce).or_insert_with(|| {
                    *next += 1;
                    SessionId(*next)
                });
                let fresh = Session {
                    client,
                    renewal: Renewal(1),
                    good_until: now + term(),
                };
                let session = self.sessions.entry(id).or_insert(fresh);
                MasterReply::Opened {
                    session: id,
                    renewal: session.renewal,
                    root: self.root,
                }
            }
            MasterRequest::Renew { session, .. } => match self.sessions.get_mut(session) {
                None => MasterReply::SessionOver,
                Some(session) => {
                    session.renewal.0 += 1;
                    session.good_until = now + term();
                    MasterReply::Renewed {
                        renewal: session.renewal,
                        map: self.map,
                        low_on_space: session.renewal.0.is_multiple_of(4),
                    }
                }
            },
            MasterRequest::CloseSession { session } => {
                if let Some(session) = self.sessions.get_mut(session) {
                    session.good_until = 0;
                }
                MasterReply::Closed
            }
            MasterRequest::Map => MasterReply::Map {
                version: self.map,
                lines: map(),
            },
            MasterRequest::Stats
            | MasterRequest::Status
            | MasterRequest::TypedStatus
            | MasterRequest::MountHealth(_)
            | MasterRequest::Task(_)
            | MasterRequest::Join(_)
            | MasterRequest::JoinCopyOnly(_)
            | MasterRequest::JoinWitness(_)
            | MasterRequest::OpenWriter(_)
            | MasterRequest::RenewWithSettings { .. }
            | MasterRequest::SetPatient { .. }
            | MasterRequest::MapSince { .. }
            | MasterRequest::Operator(_) => MasterReply::Stats(FsStats::default()),
        }
    }

    pub(super) fn client_of(&self, session: SessionId) -> Option<ClientId> {
        self.sessions.get(&session).map(|session| session.client)
    }

    /// Ends the expired sessions, and returns their clients.
    pub(super) fn find_over(&mut self, now: u64) -> Vec<ClientId> {
        let over = self.sessions.iter();
        let over = over.filter(|(_, session)| session.good_until < now);
        let over: Vec<SessionId> = over.map(|(id, _)| *id).collect();
        let end = |id| {
            let session = self.sessions.remove(&id).expect("listed just now");
            self.ending.insert(id);
            session.client
        };
        over.into_iter().map(end).collect()
    }
}

fn term() -> u64 {
    u64::try_from(SESSION_TERM.as_nanos()).expect("a term is short")
}
