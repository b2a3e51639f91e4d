//! Orphans: unlinked inodes that are kept for the sessions that may have them open (P9).
//!
//! An orphan is freed when no such session is left.

use alloc::vec::Vec;

use polyfs_schema::attr::FileKind;
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::stored::Stored;
use polyfs_schema::txn::Step;

use super::clock::EntryContext;
use super::inode::{self, Inode};
use super::record;
use super::{blocks, garbage, intent, lock, reservation, runs, session, xattr};

/// If the inode has no links, keeps it for the live sessions that may have it open, or frees it if there are none.
pub(super) fn keep_if_unlinked(state: &mut dyn Kv, ino: Ino) -> Result<(), KvError> {
    let inode = inode::expect(state, ino)?;
    if inode.nlink > 0 {
        return Ok(());
    }
    let alive = session::alive_in(state, inode.volume)?;
    put(state, ino, &alive)
}

/// Whether it is a temporary file that may get its first link. Until then it is its own parent, a field that regular
/// files do not otherwise use.
pub(super) fn is_linkable(ino: Ino, inode: &Inode) -> bool {
    inode.kind == FileKind::Regular && inode.parent == ino
}

/// Adds a link. The first one makes a temporary file permanent.
pub(super) fn link(state: &mut dyn Kv, cx: EntryContext, ino: Ino) -> Result<(), KvError> {
    let mut inode = inode::expect(state, ino)?;
    if is_linkable(ino, &inode) {
        inode.parent = Ino(0);
        state.delete(&key::of_inode(Kind::Orphan, ino))?;
    }
    inode.nlink += 1;
    cx.touch(state, &mut inode)?;
    inode::put(state, ino, &inode)
}

/// A prepared link may already be committed in another region, so it keeps a temporary file alive.
fn is_being_linked(state: &dyn KvRead, ino: Ino) -> Result<bool, KvError> {
    Ok(
        inode::get(state, ino)?.is_some_and(|inode| is_linkable(ino, &inode))
            && intent::blocks_inode(state, ino, &[])?.is_some(),
    )
}

/// Frees the temporary files that only these aborted steps kept alive.
pub(super) fn after_abort(state: &mut dyn Kv, steps: &[Step]) -> Result<(), KvError> {
    for ino in steps.iter().filter_map(|step| step.key().ino()) {
        let sessions =
            record::read::<Vec<SessionId>>(state, "orphan", &key::of_inode(Kind::Orphan, ino))?;
        if let Some(sessions) = sessions.filter(Vec::is_empty) {
            put(state, ino, &sessions)?;
        }
    }
    Ok(())
}

pub(super) fn put(state: &mut dyn Kv, ino: Ino, sessions: &Vec<SessionId>) -> Result<(), KvError> {
    let key = key::of_inode(Kind::Orphan, ino);
    if sessions.is_empty() && !is_being_linked(state, ino)? {
        state.delete(&key)?;
        return free(state, ino);
    }
    record::write(state, &key, sessions)
}

/// Records that a session does not have an orphan open.
pub(super) fn note_closed(state: &mut dyn Kv, ino: Ino, session: SessionId) -> Result<(), KvError> {
    let key = key::of_inode(Kind::Orphan, ino);
    let Some(mut sessions) = record::read::<Vec<SessionId>>(state, "orphan", &key)? else {
        return Ok(());
    };
    sessions.retain(|holder| *holder != session);
    put(state, ino, &sessions)
}

/// Whether the inode is kept only for other sessions, because this one has reported that it does not have it open.
pub(super) fn is_closed_by(
    state: &dyn KvRead,
    ino: Ino,
    session: SessionId,
) -> Result<bool, KvError> {
    let key = key::of_inode(Kind::Orphan, ino);
    let holders = record::read::<Vec<SessionId>>(state, "orphan", &key)?;
    Ok(holders.is_some_and(|holders| !holders.contains(&session)) && !is_being_linked(state, ino)?)
}

/// Removes an ended session from all orphans.
pub(super) fn drop_session(state: &mut dyn Kv, session: SessionId) -> Result<(), KvError> {
    for (ino, sessions) in list(state, usize::MAX)? {
        if sessions.contains(&session) && !planted!("dead_keep_orphans") {
            note_closed(state, ino, session)?;
        }
    }
    Ok(())
}

/// The first `limit` orphans, each with the sessions that may have it open.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn list(state: &dyn KvRead, limit: usize) -> Result<Vec<(Ino, Vec<SessionId>)>, KvError> {
    list_after(state, None, limit)
}

/// As [`list`], in key order, starting behind `after`.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn list_after(
    state: &dyn KvRead,
    after: Option<Ino>,
    limit: usize,
) -> Result<Vec<(Ino, Vec<SessionId>)>, KvError> {
    let (mut from, to) = key::all_of(Kind::Orphan);
    if let Some(ino) = after {
        from = key::of_inode(Kind::Orphan, ino);
        from.push(0);
    }
    let mut orphans = Vec::new();
    for (key, value) in state.scan(&from, &to, limit)? {
        let ino = key::number(&key, 0);
        let ino = ino.ok_or_else(|| KvError::Corrupt("truncated orphan key".into()))?;
        let sessions = Stored::from_stored(&value)?;
        orphans.push((Ino(ino), sessions));
    }
    Ok(orphans)
}

/// Deletes all records of an inode that is neither linked nor open. Its chunks become garbage.
pub(super) fn free(state: &mut dyn Kv, ino: Ino) -> Result<(), KvError> {
    let freed = runs::rewrite(state, ino, 0, u64::MAX, |_| None)?;
    super::clone::bases::drop_all(state, ino)?;
    if !freed.is_empty() {
        super::tail_clears::drop_range(state, ino, 0..u64::MAX)?;
        super::open_tail::delete(state, ino)?;
    }
    if !planted!("freed_chunks_forgotten") {
        garbage::add(state, ino, &freed)?;
    }
    if let Some(mut inode) = inode::get(state, ino)? {
        reservation::revoke(state, ino, &mut inode)?;
    }
    xattr::drop_all(state, ino)?;
    lock::drop_all(state, ino)?;
    blocks::drop_all(state, ino)?;
    super::inline::delete(state, ino)?;
    inode::delete(state, ino)
}
