//! A node's cache of which token owns which session, and the calls that wait for the master to confirm that.
//!
//! Entries need no expiry: ownership never changes, and regions and the master refuse a session that has ended.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::SessionId;
use polyfs_schema::security::{PublicKey, Rights};

const CACHED_MAX: usize = 16_384;
/// Limits on the waiting calls of one token.
const WAITING_CALLS_MAX: usize = 256;
const WAITING_BYTES_MAX: usize = 32 << 20;

/// The outcome of [`SessionOwners::admit`].
#[derive(Debug, PartialEq, Eq)]
pub enum Admission<T> {
    /// The token owns the session.
    Confirmed(Rights, T),
    /// The call is queued. Ask the master, then call [`SessionOwners::resolve`].
    AskMaster,
    /// The call is queued behind an earlier one.
    Queued,
    /// Too much is queued for this token.
    Overloaded(T),
}

#[derive(Debug)]
struct Waiting<T> {
    session: SessionId,
    bytes: usize,
    call: T,
}

/// The cache. `T` is the driver's representation of a call.
#[derive(Debug)]
pub struct SessionOwners<T> {
    confirmed: SortedMap<(SessionId, PublicKey), Rights>,
    waiting: BTreeMap<PublicKey, Vec<Waiting<T>>>,
}

impl<T> Default for SessionOwners<T> {
    fn default() -> Self {
        Self {
            confirmed: SortedMap::new(),
            waiting: BTreeMap::new(),
        }
    }
}

impl<T> SessionOwners<T> {
    /// Takes a call with a payload of `bytes` that `token` makes in `session`.
    pub fn admit(
        &mut self,
        token: PublicKey,
        session: SessionId,
        bytes: usize,
        call: T,
    ) -> Admission<T> {
        if let Some(rights) = self.confirmed.get(&(session, token)) {
            return Admission::Confirmed(*rights, call);
        }
        let queue = self.waiting.entry(token).or_default();
        let queued: usize = queue.iter().map(|waiting| waiting.bytes).sum();
        if queue.len() >= WAITING_CALLS_MAX || queued >= WAITING_BYTES_MAX {
            return Admission::Overloaded(call);
        }
        let is_first = queue.iter().all(|waiting| waiting.session != session);
        queue.push(Waiting {
            session,
            bytes,
            call,
        });
        if is_first {
            Admission::AskMaster
        } else {
            Admission::Queued
        }
    }

    /// Records the rights that the master confirmed, if any. Returns the waiting calls in their order of arrival.
    pub fn resolve(
        &mut self,
        token: PublicKey,
        session: SessionId,
        rights: Option<Rights>,
    ) -> Vec<T> {
        if let Some(rights) = rights {
            if self.confirmed.len() >= CACHED_MAX {
                self.confirmed.pop_first();
            }
            self.confirmed.insert((session, token), rights);
        }
        let queue = self.waiting.remove(&token).unwrap_or_default().into_iter();
        let (ready, rest): (Vec<_>, Vec<_>) = queue.partition(|waiting| waiting.session == session);
        if !rest.is_empty() {
            self.waiting.insert(token, rest);
        }
        ready.into_iter().map(|waiting| waiting.call).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use polyfs_schema::ids::VolumeId;

    #[test]
    fn calls_wait_in_order_and_within_a_limit_per_token() {
        let (token, other, session) = (PublicKey([1; 32]), PublicKey([2; 32]), SessionId(7));
        let rights = Rights {
            volume: VolumeId(2),
            read_only: false,
        };
        let mut owners = SessionOwners::default();
        assert_eq!(owners.admit(token, session, 0, 1), Admission::AskMaster);
        assert_eq!(
            owners.admit(token, session, WAITING_BYTES_MAX, 2),
            Admission::Queued
        );
        assert_eq!(
            owners.admit(token, SessionId(8), 0, 3),
            Admission::Overloaded(3)
        );
        assert_eq!(owners.admit(other, session, 0, 4), Admission::AskMaster);
        assert_eq!(owners.resolve(token, session, Some(rights)), [1, 2]);
        assert_eq!(owners.resolve(other, session, None), [4]);
        assert_eq!(
            owners.admit(token, session, 0, 5),
            Admission::Confirmed(rights, 5)
        );
        assert_eq!(owners.admit(other, session, 0, 6), Admission::AskMaster);
    }
}
