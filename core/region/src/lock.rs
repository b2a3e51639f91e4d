//! Stores an inode's file locks, and the session to which they are delegated (P8).
//!
//! This module decides when locks may be delegated. The schema's `locks` finds conflicts, the leader sends recalls, and a
//! client waits for a lock by retrying (P6), when the leader notifies it or after a pause.
//!
//! ```text
//!            SetLock requests a delegation and succeeds, and no other session has a lock
//!  managed here ─────────────────────────────────────────────────────▶ delegated: the stored locks are frozen
//!      ◀──────────────────────────────────────────────────────────────
//!       ReturnLocks, with the current locks; the session ends; the inode is freed
//! ```

use alloc::vec::Vec;

use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::limits::{LOCKS_CONTENDED, LOCKS_MAX};
use polyfs_schema::locks::{Delegation, HeldLock};
use polyfs_schema::place::Ino;
use polyfs_schema::records::key::{self, Kind};
pub(crate) use polyfs_schema::records::{LockRecord as Record, Owner};
use polyfs_schema::request::{Answer, MetaReply};
use polyfs_schema::stored::Stored;
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::{LockOwner, LockRange};

use super::courtesy::Log;
use super::inode;
use crate::legacy::Rule;
pub(crate) use polyfs_schema::records::LockOutcome as Outcome;

/// An inode's locks.
pub(super) fn get(state: &dyn KvRead, ino: Ino) -> Result<Record, KvError> {
    match state.get(&key::of_inode(Kind::Locks, ino))? {
        Some(bytes) => Ok(Stored::from_stored(&bytes)?),
        None => Ok(Record::default()),
    }
}

fn put(state: &mut dyn Kv, key: &[u8], record: &Record) -> Result<(), KvError> {
    if record.is_empty() {
        state.delete(key)
    } else {
        state.put(key, &record.to_stored())
    }
}

/// Changes a record, and writes it if it differs.
fn change<T>(
    state: &mut dyn Kv,
    ino: Ino,
    change: impl FnOnce(&mut Record) -> T,
) -> Result<T, KvError> {
    let before = get(state, ino)?;
    let mut after = before.clone();
    let result = change(&mut after);
    if after != before {
        put(state, &key::of_inode(Kind::Locks, ino), &after)?;
    }
    Ok(result)
}

/// The delegation of an inode's locks, if any.
pub(super) fn delegation(state: &dyn KvRead, ino: Ino) -> Result<Option<Delegation>, KvError> {
    Ok(get(state, ino)?.delegated)
}

/// The delegation, if another session has it.
pub(super) fn elsewhere(
    state: &dyn KvRead,
    ino: Ino,
    session: SessionId,
) -> Result<Option<Delegation>, KvError> {
    Ok(get(state, ino)?.elsewhere(session))
}

/// The inodes whose locks are delegated to this session.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn delegated_to(state: &dyn KvRead, session: SessionId) -> Result<Vec<Ino>, KvError> {
    let (from, to) = key::all_of(Kind::Locks);
    let mut inos = Vec::new();
    for (key, value) in state.scan(&from, &to, usize::MAX)? {
        let record = Record::from_stored(&value)?;
        if record.delegated.is_some_and(|to| to.session == session) {
            inos.extend(key::number(&key, 0).map(Ino));
        }
    }
    Ok(inos)
}

/// A lock that conflicts with `wanted`, if any.
pub(super) fn test(
    state: &dyn KvRead,
    ino: Ino,
    owner: Owner,
    wanted: LockRange,
) -> Result<Outcome, KvError> {
    Ok(get(state, ino)?.test(owner, wanted))
}

/// Takes a lock, replacing the owner's locks in that range.
pub(super) fn set(
    state: &mut dyn Kv,
    ino: Ino,
    owner: Owner,
    (wanted, delegate): (LockRange, Option<u64>),
    now: Timestamp,
) -> Result<Outcome, KvError> {
    let Some(inode) = inode::get(state, ino)? else {
        return Ok(Outcome::Replied(Err(FsError::NotFound)));
    };
    let corrects_times = Rule::ClockCorrection.holds(state)?;
    let mut log = Log::read(state, ino, &inode)?;
    let outcome = change(state, ino, |record| {
        record
            .contended
            .take_if(|until| corrects_times && until.is_far_after(now + LOCKS_CONTENDED));
        grant(record, &mut log, owner, (wanted, delegate), now)
    })?;
    log.write(state)?;
    Ok(outcome)
}

/// Takes a lock in a record, and logs it for the sessions that may reclaim theirs.
fn grant(
    record: &mut Record,
    log: &mut Log,
    owner: Owner,
    (wanted, delegate): (LockRange, Option<u64>),
    now: Timestamp,
) -> Outcome {
    let delegate = delegate.filter(|_| log.allows_delegation(now));
    let outcome = record.set(owner, wanted, delegate, now);
    if outcome == Outcome::Replied(Ok(MetaReply::Done)) {
        log.note_lock(wanted);
    } else if matches!(outcome, Outcome::Replied(Ok(MetaReply::LocksGiven { .. }))) {
        log.note_delegation();
    }
    outcome
}

/// Gives `session` all the locks that its mount held under one of the `previous` sessions, or none (P21).
pub(super) fn reclaim(
    state: &mut dyn Kv,
    ino: Ino,
    (session, previous): (SessionId, &[SessionId]),
    (locks, delegate): (&[HeldLock<LockOwner>], Option<u64>),
    now: Timestamp,
) -> Result<Result<MetaReply, FsError>, KvError> {
    let Some(inode) = inode::get(state, ino)? else {
        return Ok(Err(FsError::NotFound));
    };
    let mut record = get(state, ino)?;
    if previous.iter().any(|it| record.is_used_by(*it)) {
        return Ok(Err(FsError::WouldBlock));
    }
    let mut log = Log::read(state, ino, &inode)?;
    let ranges = Vec::from_iter(locks.iter().map(|it| it.range));
    let redeemed = match locks.len() {
        ..=LOCKS_MAX => log.redeem(previous, &ranges),
        _ => Err(FsError::Stale),
    };
    if let Err(error) = redeemed {
        return log.write(state).and(Ok(Err(error)));
    }
    let mut reply = MetaReply::Done;
    for (index, lock) in locks.iter().enumerate() {
        let wanted = (lock.range, delegate.filter(|_| index + 1 == locks.len()));
        match grant(&mut record, &mut log, (session, lock.owner), wanted, now) {
            Outcome::Replied(Ok(granted)) => reply = granted,
            Outcome::Replied(Err(_)) | Outcome::Elsewhere(_) => return Ok(Err(FsError::Stale)),
        }
    }
    put(state, &key::of_inode(Kind::Locks, ino), &record)?;
    log.write(state).and(Ok(Ok(reply)))
}

/// Releases an owner's locks in a range.
pub(super) fn unlock(
    state: &mut dyn Kv,
    ino: Ino,
    owner: Owner,
    range: (u64, u64),
    now: Timestamp,
) -> Result<Answer, KvError> {
    let reply = change(state, ino, |record| record.unlock(owner, range, now))?;
    Ok(Answer::Meta(Ok(reply)))
}

/// A session returns its delegation.
pub(super) fn return_delegation(
    state: &mut dyn Kv,
    ino: Ino,
    to: Delegation,
    (locks, recalled): (Option<&[HeldLock<LockOwner>]>, bool),
    now: Timestamp,
) -> Result<(), KvError> {
    change(state, ino, |record| {
        record.give_back(to, locks, recalled, now)
    })
}

/// Lets the mount of a session that is about to end reclaim its locks (P21).
pub(super) fn note_end(
    state: &mut dyn Kv,
    session: SessionId,
    now: Timestamp,
) -> Result<(), KvError> {
    if !Rule::Courtesy.holds(state)? {
        return Ok(());
    }
    let (from, to) = key::all_of(Kind::Locks);
    for (key, value) in state.scan(&from, &to, usize::MAX)? {
        if Record::from_stored(&value)?.is_used_by(session)
            && let Some(ino) = key::number(&key, 0).map(Ino)
            && let Some(inode) = inode::get(state, ino)?
        {
            let mut log = Log::read(state, ino, &inode)?;
            log.note_end(session, now);
            log.write(state)?;
        }
    }
    Ok(())
}

/// Releases the locks and delegations of an ended session.
pub(super) fn drop_session(state: &mut dyn Kv, session: SessionId) -> Result<(), KvError> {
    let (from, to) = key::all_of(Kind::Locks);
    for (key, value) in state.scan(&from, &to, usize::MAX)? {
        let before = Record::from_stored(&value)?;
        let mut after = before.clone();
        after.drop_session(session);
        if after != before {
            put(state, &key, &after)?;
        }
    }
    Ok(())
}

/// Removes the locks of a freed inode.
pub(super) fn drop_all(state: &mut dyn Kv, ino: Ino) -> Result<(), KvError> {
    state.delete(&key::of_inode(Kind::Courtesy, ino))?;
    state.delete(&key::of_inode(Kind::Locks, ino))
}
