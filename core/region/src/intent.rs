//! Intents: the changes that an unfinished transaction has prepared (P7).
//!
//! This module stores them and finds conflicts. `txn` applies or discards them.

use alloc::vec::Vec;

use polyfs_collections::SortedSet;
use polyfs_schema::attr::FileKind;
use polyfs_schema::footprint::{EntryKey, StepKey};
use polyfs_schema::kv::{Kv, KvError, KvRead, Pair};
use polyfs_schema::place::{Bucket, Ino, NameHash, Places, Salt};
use polyfs_schema::planted;
pub(super) use polyfs_schema::records::Intent;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{MetaOp, MetaReply};
use polyfs_schema::stored::Stored;
use polyfs_schema::time::Timestamp;
use polyfs_schema::txn::{Step, TxnId};

use super::record;

/// The key that a step's intent guards, in a region that holds `places`.
fn guarded(step: &Step, places: Places, txn: &TxnId) -> Vec<u8> {
    match step.key() {
        StepKey::Entry(at) => name_key(at.dir, at.salt, at.name),
        StepKey::Inode(ino) | StepKey::NewInode(ino) => key::of_inode(Kind::Inode, ino),
        StepKey::NewXattrs(ino) => key::of_inode(Kind::Xattr, ino),
        StepKey::Fragments(dir) => key::fragment(dir, places),
        StepKey::RenameLock(volume) => {
            let place = polyfs_schema::txn::rename_lock_place(volume);
            key::of_inode(Kind::Locks, Ino::new(place, 0))
        }
        // Changes of a subdirectory count commute, so each slot has its own intent.
        StepKey::Subdirs(dir) => {
            let mut guarded = key::of_inode(Kind::Inode, dir);
            guarded.extend_from_slice(&txn.session.0.to_be_bytes());
            guarded.push(txn.slot.slot);
            guarded
        }
    }
}

fn name_key(dir: Ino, salt: Salt, name: &[u8]) -> Vec<u8> {
    let mut guarded = key::entry(dir, NameHash::of(salt, name).cookie(0));
    guarded.extend_from_slice(name);
    guarded
}

fn decode(pairs: Vec<Pair>) -> Result<Vec<(Vec<u8>, Intent)>, KvError> {
    let mut intents = Vec::with_capacity(pairs.len());
    for (key, value) in pairs {
        let intent = Stored::from_stored(&value)?;
        intents.push((key, intent));
    }
    Ok(intents)
}

/// The intents on an inode itself.
fn on_inode(state: &dyn KvRead, ino: Ino) -> Result<Vec<Intent>, KvError> {
    let guarded = key::of_inode(Kind::Inode, ino);
    let mut prefix = key::intent(&guarded);
    prefix.pop();
    let (from, to) = key::prefix(&prefix);
    let all = decode(state.scan(&from, &to, usize::MAX)?)?;
    let of_inode = |key: &[u8]| key.last() == Some(&(Kind::Inode as u8));
    Ok(all
        .into_iter()
        .filter(|(key, _)| of_inode(key))
        .map(|(_, intent)| intent)
        .collect())
}

/// Whether an intent may change a directory's parent.
pub(super) fn moves(state: &dyn KvRead, ino: Ino) -> Result<bool, KvError> {
    let moves = |intent: &Intent| {
        matches!(
            intent.step,
            Step::Moved {
                parent: Some(_),
                ..
            }
        )
    };
    Ok(on_inode(state, ino)?.iter().any(moves))
}

/// The intents on names of a directory in these places.
fn on_names(state: &dyn KvRead, places: Places, dir: Ino) -> Result<Vec<Intent>, KvError> {
    let Some(here) = places.overlap(dir.bucket().places()) else {
        return Ok(Vec::new());
    };
    let (from, to) = key::kind_in(Kind::Intent, here);
    let all = decode(state.scan(&from, &to, usize::MAX)?)?;
    let names =
        |key: &[u8]| key.last() == Some(&(Kind::Entry as u8)) && key::number(key, 0) == Some(dir.0);
    Ok(all
        .into_iter()
        .filter(|(key, _)| names(key))
        .map(|(_, intent)| intent)
        .collect())
}

fn exactly(state: &dyn KvRead, guarded: &[u8]) -> Result<Option<Intent>, KvError> {
    record::read(state, "intent", &key::intent(guarded))
}

/// The transaction whose intent blocks reading an inode.
///
/// Here and below, the transactions in `past` are ignored.
pub(super) fn blocks_inode(
    state: &dyn KvRead,
    ino: Ino,
    past: &[TxnId],
) -> Result<Option<TxnId>, KvError> {
    Ok(first_except(&on_inode(state, ino)?, past))
}

fn first_except(intents: &[Intent], past: &[TxnId]) -> Option<TxnId> {
    let mut names = intents.iter().map(|intent| intent.txn);
    names.find(|txn| !past.contains(txn))
}

/// The transaction whose intent blocks reading a name.
pub(super) fn blocks_name(
    state: &dyn KvRead,
    dir: Ino,
    salt: Salt,
    name: &[u8],
    past: &[TxnId],
) -> Result<Option<TxnId>, KvError> {
    let intent = exactly(state, &name_key(dir, salt, name))?;
    Ok(intent
        .map(|intent| intent.txn)
        .filter(|txn| !past.contains(txn)))
}

/// The transaction whose intent blocks listing a directory.
pub(super) fn blocks_listing(
    state: &dyn KvRead,
    places: Places,
    dir: Ino,
    past: &[TxnId],
) -> Result<Option<TxnId>, KvError> {
    Ok(first_except(&on_names(state, places, dir)?, past))
}

/// The transaction whose intent blocks reading a directory's local fragment.
pub(super) fn blocks_fragment(
    state: &dyn KvRead,
    places: Places,
    dir: Ino,
    past: &[TxnId],
) -> Result<Option<TxnId>, KvError> {
    let mut intents = on_names(state, places, dir)?;
    intents.extend(exactly(state, &key::fragment(dir, places))?);
    Ok(first_except(&intents, past))
}

/// The transaction whose intent blocks the response to a namespace operation that changes nothing. That response depends on
/// its names, whose change may already be committed (P7).
pub(super) fn blocks_answer(
    state: &dyn KvRead,
    op: &MetaOp,
    reply: &MetaReply,
) -> Result<Option<TxnId>, KvError> {
    for at in op.footprint().entries {
        if let Some(txn) = blocks_name(state, at.dir, at.salt, at.name, &[])? {
            return Ok(Some(txn));
        }
    }
    let MetaReply::Made { attr, .. } = reply else {
        return Ok(None);
    };
    blocks_inode(state, attr.ino, &[])
}

/// The transaction whose intent blocks reporting that a namespace operation fails. A change of what it found present or
/// missing may already be committed (P7).
pub(super) fn blocks_failure(
    state: &dyn KvRead,
    places: Places,
    op: &MetaOp,
) -> Result<Option<TxnId>, KvError> {
    for dir in op.footprint().dirs() {
        if places.overlap(dir.bucket().places()).is_none() {
            continue;
        }
        let fragment = exactly(state, &key::fragment(dir, places))?.map(|intent| intent.txn);
        let found = match fragment {
            Some(txn) => Some(txn),
            None => blocks_listing(state, places, dir, &[])?.or(blocks_inode(state, dir, &[])?),
        };
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// The transaction, other than `own`, whose intent blocks a step.
pub(super) fn blocks_step(
    state: &dyn KvRead,
    places: Places,
    step: &Step,
    own: Option<&TxnId>,
) -> Result<Option<TxnId>, KvError> {
    let foreign = |intent: &Intent| Some(&intent.txn) != own;
    let mut found: Vec<Intent> = Vec::new();
    match step.key() {
        StepKey::Entry(EntryKey { dir, salt, name }) => {
            found.extend(exactly(state, &name_key(dir, salt, name))?);
            // A directory that is being removed, or whose inherited group is changing, accepts no other change.
            found.extend(exactly(state, &key::fragment(dir, places))?);
            found.extend(creating(state, dir)?);
        }
        StepKey::Fragments(dir) => {
            found.extend(exactly(state, &key::fragment(dir, places))?);
            found.extend(creating(state, dir)?);
            found.extend(on_names(state, places, dir)?);
        }
        StepKey::Subdirs(dir) => {
            let all = on_inode(state, dir)?;
            found.extend(
                all.into_iter()
                    .filter(|held| !matches!(held.step, Step::Subdirs { .. })),
            );
            // An earlier transaction of this slot may have its response but be unfinished here, and its intent has the same
            // key.
            if let Some(own) = own {
                found.extend(exactly(state, &guarded(step, places, own))?);
            }
        }
        StepKey::Inode(ino) | StepKey::NewInode(ino) | StepKey::NewXattrs(ino) => {
            let all = on_inode(state, ino)?;
            let counting = |held: &Intent| {
                matches!(held.step, Step::Subdirs { .. }) && matches!(step, Step::Moved { .. })
            };
            found.extend(all.into_iter().filter(|held| !counting(held)));
        }
        StepKey::RenameLock(_) if planted!("rename_lock_shared") => {}
        StepKey::RenameLock(_) => {
            let any_txn = TxnId::nobody();
            found.extend(exactly(state, &guarded(step, places, &any_txn))?);
        }
    }
    Ok(found.into_iter().find(foreign).map(|intent| intent.txn))
}

/// The intent to create a directory. It may already be committed, so the directory's names must not be reported missing.
fn creating(state: &dyn KvRead, dir: Ino) -> Result<Option<Intent>, KvError> {
    let all = on_inode(state, dir)?;
    Ok(all
        .into_iter()
        .find(|held| matches!(held.step, Step::Create { .. })))
}

/// The volume of a directory that a transaction is creating.
pub(super) fn volume_of_pending(
    state: &dyn KvRead,
    dir: Ino,
) -> Result<Option<polyfs_schema::ids::VolumeId>, KvError> {
    Ok(match creating(state, dir)?.map(|intent| intent.step) {
        Some(Step::Create { volume, .. }) => Some(volume),
        _ => None,
    })
}

/// Whether an intent covers a directory in all of this region's cells of the bucket. A split through the bucket would leave
/// that intent on one side only.
pub(super) fn spans_bucket(
    state: &dyn KvRead,
    places: Places,
    bucket: Bucket,
) -> Result<bool, KvError> {
    let Some(here) = places.overlap(bucket.places()) else {
        return Ok(false);
    };
    let (from, to) = key::kind_in(Kind::Intent, here);
    let spans = |(key, intent): &(Vec<u8>, Intent)| {
        matches!(&intent.step, Step::Create { new, .. } if new.kind == FileKind::Directory)
            || key.last() == Some(&(Kind::Fragment as u8))
    };
    Ok(decode(state.scan(&from, &to, usize::MAX)?)?
        .iter()
        .any(spans))
}

/// A transaction with an intent in a bucket.
pub(super) fn blocks_bucket(state: &dyn KvRead, bucket: Bucket) -> Result<Option<TxnId>, KvError> {
    let (from, to) = key::kind_in(Kind::Intent, bucket.places());
    Ok(decode(state.scan(&from, &to, 1)?)?
        .pop()
        .map(|(_, intent)| intent.txn))
}

/// Stores an intent.
pub(super) fn put(
    state: &mut dyn Kv,
    places: Places,
    txn: &TxnId,
    step: &Step,
) -> Result<(), KvError> {
    let key = key::intent(&guarded(step, places, txn));
    record::write(
        state,
        &key,
        &Intent {
            txn: *txn,
            step: step.clone(),
        },
    )
}

/// Transactions that began before `time`, or by a wrong clock far after it, and have intents here, at most `limit`.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub(super) fn older_than(
    state: &dyn KvRead,
    time: Timestamp,
    limit: usize,
) -> Result<SortedSet<TxnId>, KvError> {
    let (from, to) = key::all_of(Kind::Intent);
    let intents = decode(state.scan(&from, &to, limit)?)?;
    let old = intents
        .into_iter()
        .map(|(_, intent)| intent.txn)
        .filter(|txn| txn.began < time || txn.began.is_far_after(time));
    Ok(old.collect())
}

/// Removes a transaction's intents in `places`, and returns their steps in key order.
pub(super) fn take(state: &mut dyn Kv, places: Places, txn: &TxnId) -> Result<Vec<Step>, KvError> {
    let (from, to) = key::kind_in(Kind::Intent, places);
    let mut steps = Vec::new();
    for (key, intent) in decode(state.scan(&from, &to, usize::MAX)?)? {
        if intent.txn == *txn {
            state.delete(&key)?;
            steps.push(intent.step);
        }
    }
    Ok(steps)
}
