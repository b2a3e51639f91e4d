//! The sessions that may hold leases and views in this region.
//!
//! The set is replicated, so that the next leader knows which sessions to wait for. A session must be admitted to it before
//! its first grant.

use alloc::vec::Vec;

use polyfs_collections::Entry;
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::command::{Applied, CommandBody};
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{Answer, MetaOp, Refusal};

use crate::leader::env::Env;
use crate::leader::pending::{Job, Query};
use crate::leader::sessions::Sessions;

#[derive(Debug)]
pub(crate) struct Holders {
    admitted: SortedSet<SessionId>,
    /// Sessions whose admission is proposed, with the queries that wait for it.
    admitting: SortedMap<SessionId, Vec<Query>>,
}

impl Holders {
    pub(super) fn load(state: &dyn KvRead) -> Result<Self, KvError> {
        let (from, to) = key::all_of(Kind::Admitted);
        let mut admitted = SortedSet::new();
        for (key, _) in state.scan(&from, &to, usize::MAX)? {
            let id = key.get(1..9).and_then(|bytes| bytes.try_into().ok());
            let id = id.ok_or_else(|| KvError::Corrupt("a session's key is too short".into()))?;
            admitted.insert(SessionId(u64::from_be_bytes(id)));
        }
        Ok(Self {
            admitted,
            admitting: SortedMap::new(),
        })
    }

    pub(super) const fn admitted(&self) -> &SortedSet<SessionId> {
        &self.admitted
    }

    pub(crate) fn is_admitted(&self, session: SessionId) -> bool {
        self.admitted.contains(&session)
    }

    /// Proposes the session's admission, unless that is in progress.
    pub(crate) fn admit(&mut self, env: &mut Env, session: SessionId) {
        if let Entry::Vacant(entry) = self.admitting.entry(session) {
            entry.insert(Vec::new());
            let body = CommandBody::Meta(MetaOp::AdmitSession { session });
            env.propose_own(Job::Admit { session }, body);
        }
    }

    /// Admits the query's session, then runs the query again.
    pub(crate) fn admit_for(&mut self, env: &mut Env, query: Query) {
        let session = query.session();
        self.admit(env, session);
        self.admitting.entry(session).or_default().push(query);
    }

    /// An admission was applied. Apply refuses a session that has ended: no later leader would wait for its leases.
    pub(crate) fn on_applied(
        &mut self,
        env: &mut Env,
        sessions: &Sessions,
        session: SessionId,
        applied: &Applied,
    ) {
        if let Applied::Answer(Answer::Refused(refusal)) = applied {
            return self.fail(env, session, refusal);
        }
        if !sessions.is_ending(session) {
            self.admitted.insert(session);
        }
        for query in self.admitting.remove(&session).unwrap_or_default() {
            env.schedule_query(query);
        }
    }

    /// Refuses the queries that wait for an admission.
    pub(crate) fn fail(&mut self, env: &mut Env, session: SessionId, refusal: &Refusal) {
        for query in self.admitting.remove(&session).unwrap_or_default() {
            env.refuse(query.asker, refusal.clone());
        }
    }

    pub(super) fn remove(&mut self, session: SessionId) {
        self.admitted.remove(&session);
    }
}
