//! The precondition and the effect of each [`Step`] (P7).
//!
//! `intent` and `txn` check for conflicts with other transactions, and store intents.

use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::limits::LINKS_MAX;
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::planted;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::txn::Step;

use super::acl;
use super::attributes;
use super::clock;
pub(super) use super::clock::EntryContext;
use super::entry::{self, Entry, Fragment};
use super::inode::{self, Inode};
use super::orphan;
use super::record;
use super::volume_boundary;
use crate::numbers;

/// Why a step's precondition fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rejection {
    /// The operation fails with this error.
    Error(FsError),
    /// What the client saw is outdated.
    Changed,
}

/// Checks a step's precondition.
pub(super) fn check(
    state: &dyn KvRead,
    places: Places,
    step: &Step,
) -> Result<Option<Rejection>, KvError> {
    Ok(match step {
        Step::Insert {
            dir, salt, name, ..
        } => {
            if entry::fragment(state, places, *dir)?.is_none() {
                Some(Rejection::Error(FsError::NotFound))
            } else if entry::find(state, *dir, *salt, name)?.is_some() {
                Some(Rejection::Changed)
            } else {
                None
            }
        }
        Step::Remove {
            dir,
            salt,
            name,
            child,
        } => names(state, *dir, *salt, name, *child)?,
        Step::Replace {
            dir,
            salt,
            name,
            old,
            ..
        } => names(state, *dir, *salt, name, *old)?,
        // A new directory starts with a single fragment (P4), so the client must choose another bucket.
        Step::Create { ino, new, .. }
            if new.kind == FileKind::Directory && !places.covers(ino.bucket().places()) =>
        {
            Some(Rejection::Changed)
        }
        Step::Create { ino, .. } => {
            let taken = inode::get(state, *ino)?.is_some();
            taken.then_some(Rejection::Error(FsError::Stale))
        }
        Step::InVolume { ino, volume, .. } => volume_boundary::volume_of(state, *ino)?
            .is_some_and(|found| found != *volume)
            .then_some(Rejection::Error(FsError::CrossVolume)),
        Step::AddLink { ino } => match inode::get(state, *ino)? {
            None => Some(Rejection::Error(FsError::NotFound)),
            Some(inode) if inode.nlink == 0 && !orphan::is_linkable(*ino, &inode) => {
                Some(Rejection::Error(FsError::NotFound))
            }
            Some(inode) if inode.kind == FileKind::Directory => {
                Some(Rejection::Error(FsError::NotPermitted))
            }
            Some(inode) if inode.nlink >= LINKS_MAX => {
                Some(Rejection::Error(FsError::TooManyLinks))
            }
            Some(_) => None,
        },
        Step::DropLink { ino } | Step::Moved { ino, .. } => inode::get(state, *ino)?
            .is_none()
            .then_some(Rejection::Changed),
        Step::Subdirs { dir, .. } | Step::DropDir { dir } => {
            let alive = inode::get(state, *dir)?.is_some_and(|inode| inode.nlink > 0);
            (!alive).then_some(Rejection::Error(FsError::NotFound))
        }
        Step::Kill { dir } => match entry::fragment(state, places, *dir)? {
            None => Some(Rejection::Error(FsError::NotFound)),
            Some(fragment) if fragment.entries > 0 => Some(Rejection::Error(FsError::NotEmpty)),
            Some(_) => None,
        },
        Step::Refuse {
            dir,
            salt,
            name,
            named,
            error,
        } => {
            let found = entry::find(state, *dir, *salt, name)?.map(|(_, entry)| entry.child);
            Some(match entry::fragment(state, places, *dir)? {
                None => Rejection::Error(FsError::NotFound),
                Some(_) if found == *named || planted!("failure_by_hearsay") => {
                    Rejection::Error(*error)
                }
                Some(_) => Rejection::Changed,
            })
        }
        Step::RenameLock { .. }
        | Step::SetAttr { .. }
        | Step::Inherit { .. }
        | Step::InheritAcl { .. }
        | Step::DefaultAcl { .. } => None,
    })
}

fn names(
    state: &dyn KvRead,
    dir: Ino,
    salt: polyfs_schema::place::Salt,
    name: &[u8],
    child: Ino,
) -> Result<Option<Rejection>, KvError> {
    let found = entry::find(state, dir, salt, name)?;
    let same = found.is_some_and(|(_, entry)| entry.child == child);
    Ok((!same).then_some(Rejection::Changed))
}

/// Executes a step whose precondition holds.
pub(super) fn effect(state: &mut dyn Kv, cx: EntryContext, step: &Step) -> Result<(), KvError> {
    match step {
        Step::Insert {
            dir,
            salt,
            name,
            child,
            kind,
        } => {
            let entry = Entry {
                name: name.clone(),
                child: *child,
                kind: *kind,
            };
            // 128 names of one 56-bit hash under a secret salt do not happen by chance.
            if !entry::insert(state, *dir, *salt, &entry)? {
                return Err(KvError::Failed(
                    "128 names of one hash in a directory".into(),
                ));
            }
            changed_names(state, cx, *dir, |fragment| fragment.entries += 1)
        }
        Step::Remove {
            dir, salt, name, ..
        } => {
            if let Some((cookie, _)) = entry::find(state, *dir, *salt, name)? {
                state.delete(&key::entry(*dir, cookie))?;
            }
            changed_names(state, cx, *dir, |fragment| {
                fragment.entries = fragment.entries.saturating_sub(1);
            })
        }
        Step::Replace {
            dir,
            salt,
            name,
            child,
            kind,
            ..
        } => {
            if let Some((cookie, mut entry)) = entry::find(state, *dir, *salt, name)? {
                (entry.child, entry.kind) = (*child, *kind);
                record::write(state, &key::entry(*dir, cookie), &entry)?;
            }
            changed_names(state, cx, *dir, |_| {})
        }
        Step::Create {
            ino,
            new,
            salt,
            parent,
            volume,
        } => {
            let inode = inode::create(state, new, *salt, (*parent, *volume), cx.time)?;
            inode::put(state, *ino, &inode)?;
            numbers::claim(state, *ino)?;
            if new.kind == FileKind::Directory {
                entry::put_fragment(state, cx.places, *ino, &Fragment::of(&inode))?;
            }
            if new.kind == FileKind::Symlink {
                state.put(&key::of_inode(Kind::Inline, *ino), &new.target)?;
            }
            Ok(())
        }
        Step::AddLink { ino } => orphan::link(state, cx, *ino),
        Step::DropLink { ino } => {
            change(state, cx, *ino, |inode| {
                inode.nlink = inode.nlink.saturating_sub(1)
            })?;
            orphan::keep_if_unlinked(state, *ino)
        }
        Step::Subdirs { dir, delta } => change(state, cx, *dir, |inode| {
            inode.nlink = inode.nlink.saturating_add_signed(*delta);
        }),
        Step::Moved { ino, parent } => change(state, cx, *ino, |inode| {
            inode.parent = parent.unwrap_or(inode.parent);
        }),
        Step::Kill { dir } => state.delete(&key::fragment(*dir, cx.places)),
        Step::DropDir { dir } => {
            change(state, cx, *dir, |inode| inode.nlink = 0)?;
            orphan::keep_if_unlinked(state, *dir)
        }
        Step::RenameLock { .. } | Step::Refuse { .. } | Step::InVolume { .. } => Ok(()),
        Step::SetAttr { dir, set } => attributes::set(state, cx, *dir, set).map(drop),
        Step::InheritAcl { ino, acl } => acl::inherit(state, cx.places, *ino, acl),
        Step::DefaultAcl { dir, acl } => acl::set_default(state, cx.places, *dir, acl.as_ref()),
        Step::Inherit { dir, gid, mtime } => attributes::inherit(state, cx, *dir, *gid, *mtime),
    }
}

fn change(
    state: &mut dyn Kv,
    cx: EntryContext,
    ino: Ino,
    change: impl FnOnce(&mut Inode),
) -> Result<(), KvError> {
    let mut inode = inode::expect(state, ino)?;
    change(&mut inode);
    cx.touch(state, &mut inode)?;
    inode::put(state, ino, &inode)
}

/// Updates a directory's fragment, and its times, after a change of its entries.
fn changed_names(
    state: &mut dyn Kv,
    cx: EntryContext,
    dir: Ino,
    change: impl FnOnce(&mut Fragment),
) -> Result<(), KvError> {
    let fragment = entry::fragment(state, cx.places, dir)?;
    let Some(mut fragment) = fragment else {
        return Err(KvError::Corrupt(alloc::format!(
            "directory {dir:?} has lost its fragment"
        )));
    };
    // A directory shows the later of its inode's ctime and its fragment's.
    if clock::is_misdated(state, fragment.ctime, cx.time)?
        && cx.places.contains(dir.place())
        && let Some(mut inode) = inode::get(state, dir)?
    {
        inode.ctime = inode.ctime.capped_at(cx.time);
        inode::put(state, dir, &inode)?;
    }
    change(&mut fragment);
    (fragment.mtime, fragment.ctime) = (cx.time, cx.time);
    entry::put_fragment(state, cx.places, dir, &fragment)
}
