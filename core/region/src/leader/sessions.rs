//! What a leader knows about sessions beyond the replicated state: their renewal numbers, and which ones are ending.

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::{Renewal, SessionId};

/// The two highest renewal numbers received from a session. They need not be consecutive.
#[derive(Clone, Copy, Debug)]
struct Renewals {
    newest: Renewal,
    previous: Renewal,
}

#[derive(Debug, Default)]
pub(super) struct Sessions {
    renewals: SortedMap<SessionId, Renewals>,
    /// The master has declared these sessions over. They get no more grants.
    ending: SortedSet<SessionId>,
}

impl Sessions {
    pub(super) fn note_renewal(&mut self, session: SessionId, renewal: Renewal) {
        // The predecessor of the first number received is unknown, so any lower number may be arbitrarily old.
        let known = self.renewals.entry(session).or_insert(Renewals {
            newest: renewal,
            previous: renewal,
        });
        if renewal > known.newest {
            (known.newest, known.previous) = (renewal, known.newest);
        } else if renewal < known.newest {
            known.previous = known.previous.max(renewal);
        }
    }

    /// Whether a request with this number was sent before the session's last two renewals.
    pub(super) fn is_outdated(&self, session: SessionId, renewal: Renewal) -> bool {
        let known = self.renewals.get(&session);
        known.is_some_and(|known| renewal < known.previous)
    }

    pub(super) fn mark_ending(&mut self, session: SessionId) {
        self.ending.insert(session);
    }

    pub(super) fn is_ending(&self, session: SessionId) -> bool {
        self.ending.contains(&session)
    }
}
