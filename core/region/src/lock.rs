//! The locks of an inode as a region keeps them, and to which session they are delegated (P8).
//!
//! Owns the record of each inode and when its locks may be a mount's to give. Who is in whose way is `locks`' business;
//! recalls are the leader's. Waiting for a lock is the mount's: it asks again (P6).
//!
//! ```text
//!            SetLock with a wish: granted, and nobody else has a lock
//!  kept here ────────────────────────────────────────────────────────▶ delegated: what is kept is as it was then
//!      ◀──────────────────────────────────────────────────────────────
//!       ReturnLocks, with what is held now; the session ends; the inode goes
//! ```

use alloc::vec::Vec;

use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::key::{self, Kind};
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::locks::{Delegation, HeldLock};
use polyfs_schema::place::Ino;
pub(crate) use polyfs_schema::records::{LockRecord as Record, Owner};
use polyfs_schema::request::Answer;
use polyfs_schema::stored::Stored;
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::{LockOwner, LockRange};

use super::inode;
pub(crate) use polyfs_schema::records::LockOutcome as Outcome;

fn get(state: &dyn KvRead, ino: Ino) -> Result<Record, KvError> {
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

/// Changes a record; writes it if it is another one after that.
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

/// Who has an inode's locks to give, if not this region.
pub(super) fn delegation(state: &dyn KvRead, ino: Ino) -> Result<Option<Delegation>, KvError> {
    Ok(get(state, ino)?.delegated)
}

/// The same, if that is somebody else than this session.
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
/// As [`KvError`].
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

/// A lock that is in the way of `wanted`, if any.
pub(super) fn test(
    state: &dyn KvRead,
    ino: Ino,
    owner: Owner,
    wanted: LockRange,
) -> Result<Outcome, KvError> {
    Ok(get(state, ino)?.test(owner, wanted))
}

/// Takes a lock; what the owner held in the range is replaced.
pub(super) fn set(
    state: &mut dyn Kv,
    ino: Ino,
    owner: Owner,
    (wanted, wish): (LockRange, Option<u64>),
    now: Timestamp,
) -> Result<Outcome, KvError> {
    if inode::get(state, ino)?.is_none() {
        return Ok(Outcome::Replied(Err(FsError::NotFound)));
    }
    change(state, ino, |record| record.set(owner, wanted, wish, now))
}

/// Gives up an owner's locks in a range.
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

/// A session gives an inode's locks back.
pub(super) fn give_back(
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

/// A session is over: its locks go, and what was delegated to it.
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

/// An inode goes: its locks too.
pub(super) fn drop_all(state: &mut dyn Kv, ino: Ino) -> Result<(), KvError> {
    state.delete(&key::of_inode(Kind::Locks, ino))
}
