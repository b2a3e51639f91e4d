//! Storing and inheriting POSIX ACLs.
//!
//! Both ACLs are extended attributes. A directory's fragments hold a copy of its default ACL, so a create inherits it in
//! its own log entry, also when the directory spans regions.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::acl::{Acl, AclKind};
use polyfs_schema::attr::{FileKind, NewInode, SetAttr};
use polyfs_schema::command::Applied;
use polyfs_schema::error::FsError;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::records::key;
use polyfs_schema::request::{Answer, MetaReply};
use polyfs_schema::txn::Step;

use super::clock::EntryContext;
use super::inode::{self, Inode};
use super::{entry, intent, xattr};
use crate::legacy::Rule;

/// The ACL that an extended attribute holds.
pub(super) fn kind(state: &dyn KvRead, name: &[u8]) -> Result<Option<AclKind>, KvError> {
    match AclKind::of_xattr(name) {
        Some(kind) if Rule::Acls.holds(state)? => Ok(Some(kind)),
        Some(_) | None => Ok(None),
    }
}

/// An extended attribute of an existing inode, as programs see it.
pub(super) fn read_xattr(
    state: &dyn KvRead,
    ino: Ino,
    name: &[u8],
) -> Result<Option<Bytes>, KvError> {
    let value = xattr::get(state, ino, name)?;
    if name == AclKind::Access.xattr()
        && let Some(acl) = value.as_deref().and_then(Acl::parse)
    {
        return Ok(Some(acl.with_mode(inode::expect(state, ino)?.mode)));
    }
    Ok(value)
}

/// Sets or removes an ACL. Removing one that is absent succeeds.
pub(super) fn set(
    state: &mut dyn Kv,
    cx: EntryContext,
    ino: Ino,
    kind: AclKind,
    value: Option<&Bytes>,
) -> Result<Applied, KvError> {
    let answer = |result| Ok(Applied::Answer(Answer::Meta(result)));
    if let Some(txn) = intent::blocks_inode(state, ino, &[])? {
        return Ok(Applied::Blocked(txn));
    }
    let Some(mut inode) = inode::get(state, ino)? else {
        return answer(Err(FsError::NotFound));
    };
    let acl = value.and_then(|bytes| Acl::parse(bytes));
    match (kind, inode.kind) {
        _ if value.is_some() && acl.is_none() => return answer(Err(FsError::Invalid)),
        (_, FileKind::Symlink) => return answer(Err(FsError::Unsupported)),
        (AclKind::Access, _) => {
            if let Some(acl) = &acl {
                inode.mode = (inode.mode & !0o777) | acl.permissions();
            }
            let is_extended = acl.is_some_and(|acl| acl.is_extended());
            store(state, ino, &mut inode, kind, value.filter(|_| is_extended))?;
        }
        _ if value.is_none() && inode.mode & kind.flag() == 0 => {
            return answer(Ok(MetaReply::Done));
        }
        (AclKind::Default, FileKind::Directory) => {
            if !cx.places.covers(ino.bucket().places()) {
                return Ok(Applied::Distributed(steps(ino, value)));
            }
            store(state, ino, &mut inode, kind, value)?;
            copy_to_fragment(state, cx.places, ino, value)?;
        }
        (AclKind::Default, _) => return answer(Err(FsError::Access)),
    }
    cx.touch(state, &mut inode)?;
    inode::put(state, ino, &inode)?;
    answer(Ok(MetaReply::Done))
}

/// The transaction that sets the default ACL of a directory which spans regions. Its first step guards the inode.
pub(super) fn steps(dir: Ino, acl: Option<&Bytes>) -> Vec<Step> {
    let (set, acl) = (SetAttr::default(), acl.cloned());
    alloc::vec![Step::SetAttr { dir, set }, Step::DefaultAcl { dir, acl }]
}

/// The effect of [`Step::DefaultAcl`].
pub(super) fn set_default(
    state: &mut dyn Kv,
    places: Places,
    dir: Ino,
    acl: Option<&Bytes>,
) -> Result<(), KvError> {
    if places.contains(dir.place())
        && let Some(mut inode) = inode::get(state, dir)?
    {
        store(state, dir, &mut inode, AclKind::Default, acl)?;
        inode::put(state, dir, &inode)?;
    }
    copy_to_fragment(state, places, dir, acl)
}

/// Limits a new inode's mode by its directory's default ACL or, without one, by the umask. Returns the ACL to store.
pub(super) fn limit_mode(new: &mut NewInode, default: Option<&Bytes>, umask: u16) -> Option<Bytes> {
    if new.kind == FileKind::Symlink {
        return None;
    }
    let Some(acl) = default.and_then(|bytes| Acl::parse(bytes)) else {
        new.mode &= !(umask & 0o777);
        return None;
    };
    new.mode &= 0o7000 | acl.permissions();
    if acl.is_extended() {
        new.mode |= AclKind::Access.flag();
    }
    if new.kind == FileKind::Directory {
        new.mode |= AclKind::Default.flag();
    }
    default.cloned()
}

/// The effect of [`Step::InheritAcl`]: stores the ACLs that [`limit_mode`] has flagged.
pub(super) fn inherit(
    state: &mut dyn Kv,
    places: Places,
    ino: Ino,
    acl: &Bytes,
) -> Result<(), KvError> {
    let mode = inode::get(state, ino)?.map_or(0, |inode| inode.mode);
    if mode & AclKind::Access.flag() != 0 {
        state.put(&key::xattr(ino, AclKind::Access.xattr()), acl)?;
    }
    if mode & AclKind::Default.flag() != 0 {
        set_default(state, places, ino, Some(acl))?;
    }
    Ok(())
}

fn store(
    state: &mut dyn Kv,
    ino: Ino,
    inode: &mut Inode,
    kind: AclKind,
    acl: Option<&Bytes>,
) -> Result<(), KvError> {
    let key = key::xattr(ino, kind.xattr());
    if let Some(acl) = acl {
        inode.mode |= kind.flag();
        state.put(&key, acl)
    } else {
        inode.mode &= !kind.flag();
        state.delete(&key)
    }
}

fn copy_to_fragment(
    state: &mut dyn Kv,
    places: Places,
    dir: Ino,
    acl: Option<&Bytes>,
) -> Result<(), KvError> {
    let Some(mut fragment) = entry::fragment(state, places, dir)? else {
        return Ok(());
    };
    fragment.default_acl = acl.cloned();
    entry::put_fragment(state, places, dir, &fragment)
}
