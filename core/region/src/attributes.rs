//! chmod, chown, utimens (P9).

use alloc::vec::Vec;

use polyfs_schema::attr::{FileKind, MODE_ALL, MODE_SGID, SetAttr, SetTime};
use polyfs_schema::error::FsError;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::planted;
use polyfs_schema::request::{Answer, MetaReply};
use polyfs_schema::time::Timestamp;
use polyfs_schema::txn::Step;

use super::clock::{self, EntryContext};
use super::entry::{self, Fragment};
use super::inode::{self, Inode};
use super::xattr;
use crate::legacy::Rule;

/// Changes attributes.
pub(super) fn set(
    state: &mut dyn Kv,
    cx: EntryContext,
    ino: Ino,
    set: &SetAttr,
) -> Result<Answer, KvError> {
    let Some(mut inode) = inode::get(state, ino)? else {
        return Ok(Answer::Meta(Err(FsError::NotFound)));
    };
    let gid = inode.gid;
    change(&mut inode, cx.time, set);
    if set.gid == Some(SetAttr::SAME_GROUP)
        && inode.kind != FileKind::Directory
        && Rule::SameGroup.holds(state)?
    {
        inode.gid = gid;
    }
    if set.uid.is_some() || set.gid.is_some() {
        xattr::drop_capability(state, ino)?;
    }
    cx.touch(state, &mut inode)?;
    inode::put(state, ino, &inode)?;
    if inode.kind == FileKind::Directory
        && let Some(mut fragment) = entry::fragment(state, cx.places, ino)?
    {
        fragment.inherit(&inode);
        if clock::is_misdated(state, fragment.ctime, cx.time)? {
            fragment.ctime = cx.time;
        }
        // The new time must be visible even if the fragment's own times are later.
        if let Some(mtime) = set.mtime {
            fragment.mtime = at(mtime, cx.time);
        }
        entry::put_fragment(state, cx.places, ino, &fragment)?;
    }
    let attr = inode::attr(state, cx.places, ino, &inode)?;
    Ok(Answer::Meta(Ok(MetaReply::Inode { attr, grant: None })))
}

/// The steps of a change that affects fragments in other regions. Empty if the change is local.
pub(super) fn steps(
    state: &dyn KvRead,
    places: Places,
    dir: Ino,
    set: &SetAttr,
) -> Result<Vec<Step>, KvError> {
    if places.covers(dir.bucket().places()) || planted!("set_in_one_fragment") {
        return Ok(Vec::new());
    }
    let lives = |inode: &Inode| inode.kind == FileKind::Directory && inode.nlink > 0;
    let Some(mut inode) = inode::get(state, dir)?.filter(lives) else {
        return Ok(Vec::new());
    };
    let before = Fragment::of(&inode).gid;
    change(&mut inode, Timestamp::default(), set);
    let (gid, mtime) = (Fragment::of(&inode).gid, set.mtime);
    if gid == before && mtime.is_none() {
        return Ok(Vec::new());
    }
    let set = set.clone();
    Ok(alloc::vec![
        Step::SetAttr { dir, set },
        Step::Inherit { dir, gid, mtime }
    ])
}

/// Executes [`Step::Inherit`].
pub(super) fn inherit(
    state: &mut dyn Kv,
    cx: EntryContext,
    dir: Ino,
    gid: Option<u32>,
    mtime: Option<SetTime>,
) -> Result<(), KvError> {
    let Some(mut fragment) = entry::fragment(state, cx.places, dir)? else {
        return Ok(());
    };
    fragment.gid = gid;
    if let Some(mtime) = mtime {
        (fragment.mtime, fragment.ctime) = (at(mtime, cx.time), cx.time);
    }
    entry::put_fragment(state, cx.places, dir, &fragment)
}

fn change(inode: &mut Inode, time: Timestamp, set: &SetAttr) {
    if set.uid.is_some() || set.gid.is_some() {
        inode.uid = set.uid.unwrap_or(inode.uid);
        inode.gid = set.gid.unwrap_or(inode.gid);
        inode.drop_set_id();
    }
    if let Some(mode) = set.mode {
        inode.mode = (inode.mode & !MODE_ALL) | (mode & MODE_ALL);
    }
    if set.clear_sgid {
        inode.mode &= !MODE_SGID;
    }
    if let Some(atime) = set.atime {
        inode.atime = at(atime, time);
    }
    if let Some(mtime) = set.mtime {
        inode.mtime = at(mtime, time);
    }
}

fn at(wanted: SetTime, now: Timestamp) -> Timestamp {
    match wanted {
        SetTime::Now => now,
        SetTime::To(time) => time,
    }
}
