//! Sets the owner, mode, times and extended attributes of a new local inode.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

use polyfs_schema::acl::AclKind;
use polyfs_schema::time::Timestamp;
use rustix::fs::{self, AtFlags, Gid, Mode, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;

use super::path_at;
use crate::problems::RefusedAttributes;
use crate::{Loss, Metadata};

/// Linux has no extended attributes outside these.
const NAMESPACES: [&[u8]; 4] = [b"user.", b"trusted.", b"security.", b"system."];

/// An inode that was just created, in a directory that no other user can change.
#[derive(Clone, Copy)]
pub enum Inode<'a> {
    /// An open one.
    Open(BorrowedFd<'a>),
    /// One that must not be opened.
    Named(&'a OwnedFd, &'a [u8]),
}

impl Inode<'_> {
    /// Sets all attributes that it can, and fails if one is refused. A symbolic link has no mode.
    pub(super) fn apply(self, metadata: &Metadata, has_mode: bool) -> io::Result<()> {
        self.try_all(metadata, has_mode).into_result()
    }

    /// Sets all attributes that it can, and fails if one is refused, except for an owner that only root could set. The
    /// first value tells whether that was the case. A symbolic link has no mode.
    pub fn apply_as_caller(self, metadata: &Metadata, has_mode: bool) -> (bool, io::Result<()>) {
        let mut refusals = self.try_all(metadata, has_mode);
        if refusals.owner_needs_root {
            // The owner was tried first.
            refusals.errors.remove(0);
        }
        (refusals.owner_needs_root, refusals.into_result())
    }

    /// chown clears set-ID bits and capabilities, so it comes first. User attributes need write permission, and chmod
    /// changes an ACL. A symbolic link has no mode: chmod would follow it.
    ///
    /// A refusal does not stop the other attributes.
    fn try_all(self, metadata: &Metadata, has_mode: bool) -> Refusals {
        let Metadata {
            uid, gid, mut mode, ..
        } = *metadata;
        let mut refusals = Refusals::default();
        if let Err(error) = self.set_owner(Some(uid), gid) {
            refusals.add(&format!("set the owner {uid}:{gid}"), error, !is_root());
            refusals.owner_needs_root = needs_root(error);
            // These bits would grant the caller's identity.
            mode &= self.set_owner(None, gid).map_or(!0o6000, |()| !0o4000);
        }
        let set_mode = |mode: u16, refusals: &mut Refusals| {
            let mode = Mode::from_raw_mode(mode.into());
            let result = match self {
                _ if !has_mode => Ok(()),
                Self::Open(fd) => fs::fchmod(fd, mode),
                Self::Named(dir, name) => fs::chmodat(dir, name, mode, AtFlags::empty()),
            };
            result.unwrap_or_else(|it| refusals.add("set the mode", it, needs_root(it)));
        };
        self.set_xattrs(metadata, None, &mut refusals);
        set_mode(mode, &mut refusals);
        if !self.set_xattrs(metadata, Some(AclKind::Access), &mut refusals) {
            // The group's bits were the ACL's mask, which may grant more than the group had.
            set_mode(mode & !0o070, &mut refusals);
        }
        self.set_xattrs(metadata, Some(AclKind::Default), &mut refusals);
        let times = Timestamps {
            last_access: timespec(metadata.atime),
            last_modification: timespec(metadata.mtime),
        };
        match self {
            Self::Open(fd) => fs::futimens(fd, &times),
            Self::Named(dir, name) => fs::utimensat(dir, name, &times, AtFlags::SYMLINK_NOFOLLOW),
        }
        .unwrap_or_else(|it| refusals.add("set the times", it, needs_root(it)));
        refusals
    }

    fn set_owner(self, uid: Option<u32>, gid: u32) -> Result<(), Errno> {
        // As for chown(2), the highest ID leaves the present one.
        let [uid, gid] = [uid, Some(gid)].map(|id| id.filter(|it| *it != u32::MAX));
        let (uid, gid) = (uid.map(Uid::from_raw), gid.map(Gid::from_raw));
        match self {
            Self::Open(fd) => fs::fchown(fd, uid, gid),
            Self::Named(dir, name) => fs::chownat(dir, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW),
        }
    }

    /// Sets one ACL, or all attributes but the ACLs. Returns whether none was refused.
    fn set_xattrs(
        self,
        metadata: &Metadata,
        acl: Option<AclKind>,
        refusals: &mut Refusals,
    ) -> bool {
        let (all, mut is_complete) = (metadata.xattrs.iter(), true);
        for (key, value) in all.filter(|(key, _)| AclKind::of_xattr(key) == acl) {
            let (key, flags) = (&key[..], XattrFlags::empty());
            let result = match self {
                Self::Open(fd) => fs::fsetxattr(fd, key, value, flags),
                Self::Named(dir, name) => fs::lsetxattr(path_at(dir, name), key, value, flags),
            };
            if let Err(error) = result {
                let is_foreign = !NAMESPACES.iter().any(|it| key.starts_with(it));
                let action = format!("set {}", String::from_utf8_lossy(key));
                refusals.add(&action, error, is_foreign || needs_root(error));
                is_complete = false;
            }
        }
        is_complete
    }
}

fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

fn needs_root(error: Errno) -> bool {
    matches!(error, Errno::PERM | Errno::ACCESS) && !is_root()
}

/// The attributes that one inode did not get.
#[derive(Default)]
struct Refusals {
    errors: Vec<io::Error>,
    has_unexpected: bool,
    owner_needs_root: bool,
    /// An error of the whole filesystem.
    failure: Option<io::Error>,
}

impl Refusals {
    fn add(&mut self, action: &str, error: Errno, is_expected: bool) {
        match error {
            Errno::IO | Errno::ROFS | Errno::STALE | Errno::NOTCONN | Errno::DQUOT => {
                self.failure = Some(failed(action, error))
            }
            _ => self.errors.push(failed(action, error)),
        }
        // ext4 also returns ENOSPC for attributes that exceed one block, so it concerns only this inode.
        self.has_unexpected |= !is_expected || error == Errno::NOSPC;
    }

    fn into_result(self) -> io::Result<()> {
        if let Some(failure) = self.failure {
            return Err(failure);
        }
        let Some(first) = self.errors.first() else {
            return Ok(());
        };
        let text = Vec::from_iter(self.errors.iter().map(ToString::to_string)).join("; ");
        let loss = match self.has_unexpected {
            true => Loss::Attributes,
            false => Loss::Unsettable,
        };
        Err(io::Error::new(
            first.kind(),
            RefusedAttributes { text, loss },
        ))
    }
}

fn timespec(time: Timestamp) -> Timespec {
    Timespec {
        tv_sec: time.seconds,
        tv_nsec: time.nanos.into(),
    }
}

pub(super) fn failed(action: &str, error: Errno) -> io::Error {
    let advice = if needs_root(error) {
        ", which needs root"
    } else {
        ""
    };
    let error = io::Error::from(error);
    io::Error::new(error.kind(), format!("failed to {action}{advice}: {error}"))
}
