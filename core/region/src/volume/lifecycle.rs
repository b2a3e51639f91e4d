//! Applies the operations that create a volume's root and purge its records.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::attr::{FileKind, MODE_ALL, NewInode};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::place::{Cookie, Ino, Places};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{Answer, MetaReply};
use polyfs_schema::volume::{RootSpec, VolumeAction};

use crate::clock::EntryContext;
use crate::clone::import;
use crate::entry::{self, Fragment};
use crate::legacy::Rule;
use crate::{inode, orphan, session, txn};

/// Records that one purge entry examines, and directory entries that it deletes. Other volumes wait behind it.
const BATCH: usize = 256;

pub(crate) fn apply(
    state: &mut dyn Kv,
    cx: EntryContext,
    action: &VolumeAction,
) -> Result<Answer, KvError> {
    let progress = |next: Option<Vec<u8>>| {
        Ok(next.map_or(MetaReply::Done, |key| MetaReply::Bytes(key.into())))
    };
    Ok(Answer::Meta(match action {
        VolumeAction::CreateRoot(volume, root) => {
            create_root(state, cx, *volume, root)?;
            Ok(MetaReply::Done)
        }
        VolumeAction::Import(volume, step) => import::apply(state, cx.places, *volume, step)?,
        VolumeAction::Seal(closed) => {
            import::close(state, closed)?;
            Ok(MetaReply::Done)
        }
        VolumeAction::Drain => is_drained(state, cx.places)?
            .then_some(MetaReply::Done)
            .ok_or(FsError::Busy),
        VolumeAction::PurgeNames(volumes, _) | VolumeAction::PurgeInodes(volumes, _)
            if volumes.contains(&VolumeId::DEFAULT) && !Rule::DefaultPurge.holds(state)? =>
        {
            Err(FsError::NotPermitted)
        }
        VolumeAction::PurgeNames(volumes, from) => {
            volumes
                .iter()
                .try_for_each(|it| crate::feed::log::stop(state, *it))?;
            progress(purge_names(state, cx.places, volumes, from)?)
        }
        VolumeAction::PurgeInodes(volumes, from) => {
            progress(purge_inodes(state, cx.places, volumes, from)?)
        }
        VolumeAction::RaiseEra(_) | VolumeAction::SweepOld(..) => {
            unreachable!("the caller applies these itself")
        }
        VolumeAction::RefuseOverQuota => Err(FsError::QuotaExceeded),
    }))
}

fn create_root(
    state: &mut dyn Kv,
    cx: EntryContext,
    volume: VolumeId,
    root: &RootSpec,
) -> Result<(), KvError> {
    let (ino, places) = (volume.root(), cx.places);
    if places.overlap(ino.bucket().places()).is_none()
        || entry::fragment(state, places, ino)?.is_some()
    {
        return Ok(());
    }
    let new = NewInode {
        kind: FileKind::Directory,
        mode: root.mode & MODE_ALL,
        uid: root.uid,
        gid: root.gid,
        rdev: 0,
        target: Bytes::new(),
    };
    let made = inode::create(state, &new, root.salt, (ino, volume), cx.time)?;
    if places.contains(ino.place()) {
        inode::put(state, ino, &made)?;
    }
    entry::put_fragment(state, places, ino, &Fragment::of(&made))
}

/// A coordinator keeps its record until every participant has applied the commit.
fn is_drained(state: &dyn KvRead, places: Places) -> Result<bool, KvError> {
    for record in txn::records(state, places)? {
        if session::is_over(state, record.txn.session)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The inodes of the next records of a kind, and the key to continue from.
fn batch(
    state: &dyn KvRead,
    kind: Kind,
    places: Places,
    from: &[u8],
) -> Result<(Vec<Ino>, Option<Vec<u8>>), KvError> {
    let (start, end) = key::kind_in(kind, places);
    // After a split, the cursor may lie in a later region.
    if from >= &end[..] {
        return Ok((Vec::new(), None));
    }
    let mut records = state.scan(from.max(&start), &end, BATCH + 1)?;
    let next = (records.len() > BATCH).then(|| records.remove(BATCH).0);
    let inos = records
        .iter()
        .filter_map(|(key, _)| key::number(key, 0).map(Ino));
    Ok((inos.collect(), next))
}

fn purge_names(
    state: &mut dyn Kv,
    places: Places,
    volumes: &BTreeSet<VolumeId>,
    from: &[u8],
) -> Result<Option<Vec<u8>>, KvError> {
    let (dirs, next) = batch(state, Kind::Fragment, places, from)?;
    let mut budget = BATCH;
    for dir in dirs {
        let fragment = entry::fragment(state, places, dir)?;
        let Some(mut fragment) = fragment.filter(|it| volumes.contains(&it.volume)) else {
            continue;
        };
        for (cookie, _) in entry::list(state, places, dir, Cookie::START, budget)? {
            state.delete(&key::entry(dir, cookie))?;
            fragment.entries = fragment.entries.saturating_sub(1);
            budget -= 1;
        }
        if budget == 0 {
            entry::put_fragment(state, places, dir, &fragment)?;
            return Ok(Some(key::fragment(dir, places)));
        }
        state.delete(&key::fragment(dir, places))?;
    }
    Ok(next)
}

fn purge_inodes(
    state: &mut dyn Kv,
    places: Places,
    volumes: &BTreeSet<VolumeId>,
    from: &[u8],
) -> Result<Option<Vec<u8>>, KvError> {
    let (inos, next) = batch(state, Kind::Inode, places, from)?;
    for ino in inos {
        if volumes.contains(&inode::expect(state, ino)?.volume) {
            state.delete(&key::of_inode(Kind::Orphan, ino))?;
            orphan::free(state, ino)?;
        }
    }
    Ok(next)
}
