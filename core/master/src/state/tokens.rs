//! The master's token table: which key may mount which volume, and the sessions that it has opened.

use alloc::collections::BTreeSet;
use alloc::string::ToString as _;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{CompactCollect as _, CompactSort as _};
use polyfs_schema::ids::SessionId;
use polyfs_schema::messages::{Action, Name};
use polyfs_schema::planted;
use polyfs_schema::security::{NewToken, PublicKey, Rights, TokenEntry, TokenLine, TokenRecord};
use polyfs_schema::time::Timestamp;

use super::MasterState;
use super::writers::Applicant;
use crate::entry::{Entry, Reply};
use crate::legacy::Rule;

/// The most tokens in a cluster, including recently revoked ones. Their list must fit into one frame.
pub const TOKENS_MAX: usize = 2048;
/// Keeps one token from filling the session table.
const SESSIONS_PER_TOKEN_MAX: usize = 1024;
/// A revoked token is kept this long, so that a delayed duplicate of its creation cannot revive it.
const REVOKED_RETENTION: Duration = Duration::from_secs(3600);

pub(super) fn apply(state: &mut MasterState, entry: TokenEntry) -> Reply {
    match entry {
        _ if !Rule::Tokens.holds_at(state.level) => Reply::NotFound,
        TokenEntry::Create { token, at } => create(state, &token, at),
        TokenEntry::Revoke { token, at } => revoke(state, token, at),
        TokenEntry::OpenSession {
            token,
            volume,
            read_only,
            nonce,
        } => open_session(
            state,
            token,
            &Applicant::plain(Some(token), &volume, nonce),
            read_only,
        ),
    }
}

fn create(state: &mut MasterState, new: &NewToken, at: Timestamp) -> Reply {
    let Some(volume) = state.volumes.get(&new.volume).map(|volume| volume.id) else {
        return Reply::NotFound;
    };
    if state.tokens.contains_key(&new.key) {
        return Reply::Done;
    }
    if Rule::ClockCorrection.holds_at(state.level) {
        for token in state.tokens.values_mut() {
            token.revoked = token.revoked.map(|it| it.capped_at(at));
        }
    }
    let is_recent = |revoked: Timestamp| at < revoked + REVOKED_RETENTION;
    state
        .tokens
        .retain(|_, token| token.revoked.is_none_or(is_recent));
    if state.tokens.len() >= TOKENS_MAX {
        return Reply::TooLarge;
    }
    let read_only = new.read_only;
    let record = TokenRecord {
        rights: Rights { volume, read_only },
        issuer: new.issuer,
        created: at,
        revoked: None,
        sessions: BTreeSet::new(),
    };
    state.tokens.insert(new.key, record);
    let (token, volume) = (Name(new.key.to_string()), Name(new.volume.clone()));
    state.record_admin_event(&Action::TokenCreated { token, volume });
    Reply::Done
}

fn revoke(state: &mut MasterState, key: PublicKey, at: Timestamp) -> Reply {
    let Some(token) = state.tokens.get_mut(&key) else {
        return Reply::NotFound;
    };
    if token.revoked.is_none() {
        token.revoked = Some(at);
        for session in token.sessions.clone() {
            state.apply_entry(Entry::EndSession { session });
            state.apply_entry(Entry::SetOccupant(session, None));
        }
        let token = Name(key.to_string());
        state.record_admin_event(&Action::TokenRevoked { token });
    }
    Reply::Done
}

pub(super) fn open_session(
    state: &mut MasterState,
    key: PublicKey,
    applicant: &Applicant<'_>,
    read_only: bool,
) -> Reply {
    let id = state.volumes.get(applicant.volume).map(|volume| volume.id);
    let Some(rights) = rights(state, key, None).filter(|rights| Some(rights.volume) == id) else {
        return Reply::NotFound;
    };
    let mut owned: BTreeSet<SessionId> = sessions(state, key).compact_collect();
    if owned.len() >= SESSIONS_PER_TOKEN_MAX {
        return Reply::TooLarge;
    }
    let newest = state.header.last_session;
    let reply = state.create_session(applicant, read_only || rights.read_only);
    if let Reply::Session(session, _) = reply {
        // The nonce of another mount's session must not hand that session over.
        if session <= newest && !owned.contains(&session) {
            return Reply::NotFound;
        }
        owned.insert(session);
        state
            .tokens
            .entry(key)
            .and_modify(|token| token.sessions = owned);
    }
    reply
}

/// The rights of a valid token. With `session`, only if the token opened it and it has not ended.
#[must_use]
pub fn rights(state: &MasterState, key: PublicKey, session: Option<SessionId>) -> Option<Rights> {
    let token = state.tokens.get(&key)?;
    let is_valid = token.revoked.is_none() || planted!("revoked_token_mounts");
    let is_own = |id: SessionId| {
        token.sessions.contains(&id) && state.sessions.get(&id).is_some_and(|it| !it.ended)
    };
    (is_valid && session.is_none_or(is_own)).then_some(token.rights)
}

/// The current name of a valid token's volume, unless that is removed.
#[must_use]
pub fn volume_name(state: &MasterState, key: PublicKey) -> Option<&str> {
    let id = rights(state, key, None)?.volume;
    let (name, _) = state.volumes.iter().find(|(_, it)| it.id == id)?;
    Some(name)
}

/// The token's sessions whose end not every region has recorded yet.
pub fn sessions(state: &MasterState, key: PublicKey) -> impl Iterator<Item = SessionId> {
    let opened = state
        .tokens
        .get(&key)
        .into_iter()
        .flat_map(|token| &token.sessions);
    opened.copied().filter(|id| state.sessions.contains_key(id))
}

/// All tokens, the oldest first.
#[must_use]
pub fn list(state: &MasterState) -> Vec<TokenLine> {
    let line = |(key, token): (&PublicKey, &TokenRecord)| {
        let mut volumes = state.volumes.iter();
        let volume = volumes.find(|(_, volume)| volume.id == token.rights.volume);
        TokenLine {
            key: *key,
            volume: volume.map(|(name, _)| name.clone()),
            read_only: token.rights.read_only,
            issuer: token.issuer,
            created: token.created,
            revoked: token.revoked.is_some(),
            mounts: sessions(state, *key).count() as u64,
        }
    };
    let mut lines: Vec<_> = state.tokens.iter().map(line).collect();
    lines.compact_sort_by_key(|line| line.created);
    lines
}

#[cfg(test)]
mod tests {
    use super::super::tests::bootstrapped;
    use super::*;

    const KEY: PublicKey = PublicKey([1; 32]);
    const OTHER: PublicKey = PublicKey([2; 32]);

    fn issue(state: &mut MasterState, key: PublicKey) {
        let token = NewToken {
            key,
            issuer: PublicKey([0; 32]),
            volume: "default".into(),
            read_only: true,
        };
        assert_eq!(create(state, &token, Timestamp::default()), Reply::Done);
    }

    fn open(state: &mut MasterState, key: PublicKey, nonce: u64) -> Option<SessionId> {
        let applicant = Applicant::plain(Some(key), "default", nonce);
        let Reply::Session(session, _) = open_session(state, key, &applicant, false) else {
            return None;
        };
        Some(session)
    }

    #[test]
    fn a_session_belongs_to_the_token_that_opened_it() {
        let state = &mut bootstrapped();
        assert_eq!(open(state, KEY, 1), None);
        issue(state, KEY);
        issue(state, OTHER);
        let session = open(state, KEY, 1);
        assert!(state.sessions[&session.unwrap()].read_only);
        assert_eq!(open(state, KEY, 1), session);
        assert_eq!(open(state, OTHER, 1), None);
        assert!(rights(state, KEY, session).is_some());
        assert_eq!(rights(state, OTHER, session), None);
        assert_eq!(rights(state, KEY, Some(SessionId::CLUSTER)), None);
        assert_eq!(
            MasterState::from_pieces(state.pieces()).as_ref(),
            Some(&*state)
        );
    }

    #[test]
    fn revocation_ends_sessions_and_outlasts_a_duplicate_creation() {
        let state = &mut bootstrapped();
        issue(state, KEY);
        let session = open(state, KEY, 1).unwrap();
        revoke(state, KEY, Timestamp::default());
        issue(state, OTHER);
        issue(state, KEY);
        assert!(state.sessions[&session].ended);
        assert_eq!(open(state, KEY, 2), None);
        assert_eq!(sessions(state, KEY).count(), 1);
        state.apply(Entry::ForgetSession { session });
        assert_eq!(sessions(state, KEY).count(), 0);
    }

    #[test]
    fn a_token_does_not_open_a_later_volume_of_the_same_name() {
        let state = &mut bootstrapped();
        issue(state, KEY);
        state.volumes.get_mut("default").unwrap().id.0 += 1;
        assert_eq!(open(state, KEY, 1), None);
    }

    #[test]
    fn a_revocation_by_a_wrong_clock_counts_from_the_next_creation() {
        let (state, now) = (&mut bootstrapped(), Timestamp::default());
        issue(state, KEY);
        revoke(state, KEY, now + REVOKED_RETENTION * 9000);
        issue(state, OTHER);
        assert_eq!(state.tokens[&KEY].revoked, Some(now));
    }
}
