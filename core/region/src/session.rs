//! A region's records of sessions: which it has seen, which have ended, and which may hold leases (P8).
//!
//! The end of a session is recorded forever, because its proposals may arrive late. A region in use learns of every end and
//! IDs are consecutive, so adjacent ended sessions share one record, under the last ID. There are therefore about as many
//! records as live sessions.

use alloc::string::ToString as _;
use alloc::vec::Vec;

use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::kv::{Kv, KvError, KvRead};
pub(super) use polyfs_schema::records::Life;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::stored::Stored;

use super::record;
use super::{dir_lease, fences, lock, open_tail, orphan};

/// What a region knows of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    /// The region has no record of it.
    New,
    Seen,
    Over,
}

/// Whether this region has recorded the end of a session.
///
/// # Errors
/// If the state cannot be read.
pub fn is_over(state: &dyn KvRead, session: SessionId) -> Result<bool, KvError> {
    Ok(status(state, session)? == Status::Over)
}

/// Whether the master may forget a session as far as this region is concerned: its end is recorded, and the sizes of its
/// appends are recovered. Snapshots wait for that (P17).
///
/// # Errors
/// If the state cannot be read.
pub fn may_forget(state: &dyn KvRead, session: SessionId) -> Result<bool, KvError> {
    if !is_over(state, session)? {
        return Ok(false);
    }
    let tails = open_tail::list(state)?;
    Ok(tails.iter().all(|it| it.session != session))
}

/// A session's status in this region. For a live session that was seen, this takes one read.
pub(super) fn status(state: &dyn KvRead, session: SessionId) -> Result<Status, KvError> {
    Ok(match life(state, session)? {
        Some(Life::Seen | Life::SeenIn(_)) => Status::Seen,
        Some(Life::Over | Life::OverFrom(_)) => Status::Over,
        None => match next(state, session)? {
            Some((_, Life::OverFrom(first))) if first <= session => Status::Over,
            Some(_) | None => Status::New,
        },
    })
}

fn life(state: &dyn KvRead, session: SessionId) -> Result<Option<Life>, KvError> {
    record::read(state, "session", &key::session(session))
}

/// The first session record at or after `from`.
fn next(state: &dyn KvRead, from: SessionId) -> Result<Option<(SessionId, Life)>, KvError> {
    let (_, to) = key::all_of(Kind::Session);
    let found = state.scan(&key::session(from), &to, 1)?;
    let Some((key, value)) = found.first() else {
        return Ok(None);
    };
    let life = Stored::from_stored(value)?;
    Ok(Some((id_in(key)?, life)))
}

/// Records that a [`Status::New`] session is active here: it may keep open the files that it unlinks.
pub(super) fn note_seen(state: &mut dyn Kv, session: SessionId) -> Result<(), KvError> {
    record::write(state, &key::session(session), &Life::Seen)
}

/// Records that a session which was seen opens only files of this volume.
pub(super) fn note_volume(
    state: &mut dyn Kv,
    session: SessionId,
    volume: VolumeId,
) -> Result<(), KvError> {
    match life(state, session)? {
        Some(Life::Seen) => record::write(state, &key::session(session), &Life::SeenIn(volume)),
        Some(Life::SeenIn(_) | Life::Over | Life::OverFrom(_)) | None => Ok(()),
    }
}

/// The volume that a live session has reported.
pub(super) fn volume(state: &dyn KvRead, session: SessionId) -> Result<Option<VolumeId>, KvError> {
    Ok(match life(state, session)? {
        Some(Life::SeenIn(volume)) => Some(volume),
        Some(Life::Seen | Life::Over | Life::OverFrom(_)) | None => None,
    })
}

/// Records that the leader may grant leases to a session.
pub(super) fn admit(state: &mut dyn Kv, session: SessionId) -> Result<(), KvError> {
    if status(state, session)? == Status::New {
        note_seen(state, session)?;
    }
    record::write(state, &key::admitted(session), &())
}

/// The sessions that were seen and have not ended.
pub(super) fn alive(state: &dyn KvRead) -> Result<Vec<SessionId>, KvError> {
    select_alive(state, &|_| true)
}

/// Those of [`alive`] that may open a file of this volume.
pub(super) fn alive_in(state: &dyn KvRead, volume: VolumeId) -> Result<Vec<SessionId>, KvError> {
    select_alive(state, &|own| own == volume)
}

/// The live sessions whose volume is unknown or selected.
fn select_alive(
    state: &dyn KvRead,
    is_selected: &dyn Fn(VolumeId) -> bool,
) -> Result<Vec<SessionId>, KvError> {
    let (from, to) = key::all_of(Kind::Session);
    let mut alive = Vec::new();
    for (key, value) in state.scan(&from, &to, usize::MAX)? {
        let is_listed = match Life::from_stored(&value)? {
            Life::Seen => true,
            Life::SeenIn(volume) => is_selected(volume),
            Life::Over | Life::OverFrom(_) => false,
        };
        if is_listed {
            alive.push(id_in(&key)?);
        }
    }
    Ok(alive)
}

pub(super) fn id_in(key: &[u8]) -> Result<SessionId, KvError> {
    let bytes = key.get(1..9).and_then(|bytes| bytes.try_into().ok());
    let bytes = bytes.ok_or_else(|| KvError::Corrupt("truncated session key".to_string()))?;
    Ok(SessionId(u64::from_be_bytes(bytes)))
}

/// Ends a session: drops its locks, slots and open files, and refuses its earlier proposals from now on. If it is
/// `unheard`, it never reasserted, so its leases are unknown. Later leaders will not know of the session at all, so the
/// state records the doubt.
pub(super) fn end(state: &mut dyn Kv, session: SessionId, unheard: bool) -> Result<(), KvError> {
    if unheard && !is_over(state, session)? {
        fences::doubt_all(state)?;
    }
    note_over(state, session)?;
    state.delete(&key::admitted(session))?;
    for slot in 0..polyfs_schema::limits::SLOTS_PER_SESSION {
        state.delete(&key::slot(session, slot))?;
        state.delete(&key::carried_out(session, slot))?;
    }
    lock::drop_session(state, session)?;
    dir_lease::drop_session(state, session)?;
    orphan::drop_session(state, session)
}

/// Records that a session has ended, merged with the records of adjacent ended sessions.
fn note_over(state: &mut dyn Kv, session: SessionId) -> Result<(), KvError> {
    if is_over(state, session)? {
        return Ok(());
    }
    let before = session.0.checked_sub(1).map(SessionId);
    let first = match before {
        Some(before) => {
            let first = match life(state, before)? {
                Some(Life::Over) => before,
                Some(Life::OverFrom(first)) => first,
                Some(Life::Seen | Life::SeenIn(_)) | None => session,
            };
            if first != session {
                state.delete(&key::session(before))?;
            }
            first
        }
        None => session,
    };
    let after = SessionId(session.0 + 1);
    let last = match next(state, after)? {
        Some((found, Life::Over)) if found == after => found,
        Some((found, Life::OverFrom(from))) if from == after => found,
        Some(_) | None => session,
    };
    if last != session {
        state.delete(&key::session(session))?;
    }
    let life = if first == last {
        Life::Over
    } else {
        Life::OverFrom(first)
    };
    record::write(state, &key::session(last), &life)
}

#[cfg(test)]
mod tests;
