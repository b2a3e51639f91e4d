//! What a step needs and what it does (P7).
//!
//! Owns the precondition and the effect of each [`Step`], one function each. The order of checks against other
//! transactions and the intents belong to `intent` and `txn`.

use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::key::{self, Kind};
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::limits::LINKS_MAX;
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::planted;
use polyfs_schema::txn::Step;

use super::acl;
use super::attributes;
pub(super) use super::clock::Here;
use super::entry::{self, Entry, Fragment};
use super::inode::{self, Inode};
use super::orphan;
use super::record;
use super::volume::boundary;

/// What stands against a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Against {
    /// The operation fails with this.
    Error(FsError),
    /// What the client had seen is no longer so.
    Changed,
}

/// What stands against a step in this state, if anything.
pub(super) fn check(
    state: &dyn KvRead,
    places: Places,
    step: &Step,
) -> Result<Option<Against>, KvError> {
    Ok(match step {
        Step::Insert {
            dir, salt, name, ..
        } => {
            if entry::fragment(state, places, *dir)?.is_none() {
                Some(Against::Error(FsError::NotFound))
            } else if entry::find(state, *dir, *salt, name)?.is_some() {
                Some(Against::Changed)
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
        // Its first fragment would be its only one (P4): the client draws another home.
        Step::Create { ino, new, .. }
            if new.kind == FileKind::Directory && !places.covers(ino.bucket().places()) =>
        {
            Some(Against::Changed)
        }
        Step::Create { ino, .. } => {
            let taken = inode::get(state, *ino)?.is_some();
            taken.then_some(Against::Error(FsError::Stale))
        }
        Step::InVolume { ino, volume, .. } => boundary::volume_of(state, *ino)?
            .is_some_and(|found| found != *volume)
            .then_some(Against::Error(FsError::CrossVolume)),
        Step::AddLink { ino } => match inode::get(state, *ino)? {
            None => Some(Against::Error(FsError::NotFound)),
            Some(inode) if inode.nlink == 0 && !orphan::is_linkable(*ino, &inode) => {
                Some(Against::Error(FsError::NotFound))
            }
            Some(inode) if inode.kind == FileKind::Directory => {
                Some(Against::Error(FsError::NotPermitted))
            }
            Some(inode) if inode.nlink >= LINKS_MAX => Some(Against::Error(FsError::TooManyLinks)),
            Some(_) => None,
        },
        Step::DropLink { ino } | Step::Moved { ino, .. } => inode::get(state, *ino)?
            .is_none()
            .then_some(Against::Changed),
        Step::Subdirs { dir, .. } | Step::DropDir { dir } => {
            let alive = inode::get(state, *dir)?.is_some_and(|inode| inode.nlink > 0);
            (!alive).then_some(Against::Error(FsError::NotFound))
        }
        Step::Kill { dir } => match entry::fragment(state, places, *dir)? {
            None => Some(Against::Error(FsError::NotFound)),
            Some(fragment) if fragment.entries > 0 => Some(Against::Error(FsError::NotEmpty)),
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
                None => Against::Error(FsError::NotFound),
                Some(_) if found == *named || planted!("failure_by_hearsay") => {
                    Against::Error(*error)
                }
                Some(_) => Against::Changed,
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
) -> Result<Option<Against>, KvError> {
    let found = entry::find(state, dir, salt, name)?;
    let same = found.is_some_and(|(_, entry)| entry.child == child);
    Ok((!same).then_some(Against::Changed))
}

/// Carries a step out. Its precondition holds.
pub(super) fn effect(state: &mut dyn Kv, here: Here, step: &Step) -> Result<(), KvError> {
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
            changed_names(state, here, *dir, |fragment| fragment.entries += 1)
        }
        Step::Remove {
            dir, salt, name, ..
        } => {
            if let Some((cookie, _)) = entry::find(state, *dir, *salt, name)? {
                state.delete(&key::entry(*dir, cookie))?;
            }
            changed_names(state, here, *dir, |fragment| {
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
            changed_names(state, here, *dir, |_| {})
        }
        Step::Create {
            ino,
            new,
            salt,
            parent,
            volume,
        } => {
            let inode = inode::made(state, new, *salt, (*parent, *volume), here.time)?;
            inode::put(state, *ino, &inode)?;
            inode::claim_number(state, *ino)?;
            if new.kind == FileKind::Directory {
                entry::put_fragment(state, here.places, *ino, &Fragment::of(&inode))?;
            }
            if new.kind == FileKind::Symlink {
                state.put(&key::of_inode(Kind::Inline, *ino), &new.target)?;
            }
            Ok(())
        }
        Step::AddLink { ino } => orphan::link(state, here, *ino),
        Step::DropLink { ino } => {
            change(state, here, *ino, |inode| {
                inode.nlink = inode.nlink.saturating_sub(1)
            })?;
            orphan::if_unnamed(state, *ino)
        }
        Step::Subdirs { dir, delta } => change(state, here, *dir, |inode| {
            inode.nlink = inode.nlink.saturating_add_signed(*delta);
        }),
        Step::Moved { ino, parent } => change(state, here, *ino, |inode| {
            inode.parent = parent.unwrap_or(inode.parent);
        }),
        Step::Kill { dir } => state.delete(&key::fragment(*dir, here.places)),
        Step::DropDir { dir } => {
            change(state, here, *dir, |inode| inode.nlink = 0)?;
            orphan::if_unnamed(state, *dir)
        }
        Step::RenameLock { .. } | Step::Refuse { .. } | Step::InVolume { .. } => Ok(()),
        Step::SetAttr { dir, set } => attributes::set(state, here, *dir, set).map(drop),
        Step::InheritAcl { ino, acl } => acl::inherit(state, here.places, *ino, acl),
        Step::DefaultAcl { dir, acl } => acl::set_default(state, here.places, *dir, acl.as_ref()),
        Step::Inherit { dir, gid, mtime } => attributes::inherit(state, here, *dir, *gid, *mtime),
    }
}

fn change(
    state: &mut dyn Kv,
    here: Here,
    ino: Ino,
    change: impl FnOnce(&mut Inode),
) -> Result<(), KvError> {
    let mut inode = inode::expect(state, ino)?;
    change(&mut inode);
    inode.touch(here.time);
    inode::put(state, ino, &inode)
}

/// The names in a directory changed: its times do too.
fn changed_names(
    state: &mut dyn Kv,
    here: Here,
    dir: Ino,
    change: impl FnOnce(&mut Fragment),
) -> Result<(), KvError> {
    let fragment = entry::fragment(state, here.places, dir)?;
    let Some(mut fragment) = fragment else {
        return Err(KvError::Corrupt(alloc::format!(
            "directory {dir:?} has lost its fragment"
        )));
    };
    change(&mut fragment);
    (fragment.mtime, fragment.ctime) = (here.time, here.time);
    entry::put_fragment(state, here.places, dir, &fragment)
}
