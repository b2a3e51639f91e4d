//! Modes, owners, ACLs and extended attributes: which changes travel, and how a side takes them without widening access.

use std::io::{self, ErrorKind};

use crate::{
    Attributes, Entry, Kind, Remote, Side, TreePath, Xattrs,
    acl::{self, Acl},
    base::{Digests, Observed},
    pass::{Pass, changed},
};

/// These vouch for a file's content, so a replacement does not keep them.
const BOUND_TO_CONTENT: [&[u8]; 3] = [b"security.capability", b"security.ima", b"security.evm"];

fn is_acl(name: &[u8]) -> bool {
    name == acl::ACCESS || name == acl::DEFAULT
}

/// Whether an attribute other than an ACL travels. Labels and capabilities belong to one machine.
fn is_portable(name: &[u8]) -> bool {
    name.starts_with(b"user.") || name.starts_with(b"trusted.")
}

fn is_carried(name: &[u8]) -> bool {
    is_acl(name) || is_portable(name)
}

/// All metadata of a path that a mirror keeps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Access {
    pub attributes: Attributes,
    pub xattrs: Xattrs,
}

impl Access {
    pub(crate) fn read(remote: &dyn Remote, path: &TreePath, entry: &Entry) -> io::Result<Self> {
        let xattrs = match entry.kind {
            Kind::File | Kind::Directory => remote.xattrs(path)?,
            Kind::Symlink | Kind::Special => Xattrs::new(),
        };
        Ok(Self {
            attributes: entry.attributes,
            xattrs,
        })
    }

    /// The access ACL, without the entries that the mode holds.
    fn acl(&self) -> Option<Acl> {
        Some(Acl::parse(self.xattrs.get(acl::ACCESS)?).with_mode(0))
    }

    pub(crate) fn digests(&self) -> Digests {
        let digest = |wanted: fn(&[u8]) -> bool| {
            let mut hasher = blake3::Hasher::new();
            for (name, value) in self.xattrs.iter().filter(|(name, _)| wanted(name)) {
                let acl = self
                    .acl()
                    .filter(|_| name == acl::ACCESS)
                    .map(|it| it.encode());
                let value = blake3::hash(acl.as_ref().unwrap_or(value));
                hasher.update(name).update(&[0]).update(value.as_bytes());
            }
            let mut digest = [0; 8];
            if hasher.count() > 0 {
                hasher.finalize_xof().fill(&mut digest);
            }
            digest
        };
        Digests {
            acls: digest(is_acl),
            others: digest(is_portable),
        }
    }

    /// The attributes that are safe where the ACL is absent.
    pub(crate) fn without_acl(&self) -> Attributes {
        let acl = self.acl();
        let narrow = |mode| acl.map_or(mode, |acl| acl.narrow(mode));
        Attributes {
            mode: self.attributes.mode.map(narrow),
            ..self.attributes
        }
    }

    fn group(&self) -> Option<u32> {
        self.attributes.owner.map(|(_, group)| group)
    }

    /// What is safe for an inode of another group: its members and others get only what both had.
    /// A group that `is_private` has no member but the owner, and keeps its rights.
    fn for_other_group(&self, is_private: bool) -> Self {
        let mut safe = self.clone();
        safe.attributes.mode = self.attributes.mode.map(|mode| {
            let Some(acl) = self.acl().filter(Acl::is_extended) else {
                let common = mode & (mode >> 3) & 7;
                let group = if is_private {
                    mode & 0o070
                } else {
                    common << 3
                };
                return (mode & 0o7700) | group | common;
            };
            let (acl, mode) = acl.for_other_group(mode);
            if !is_private {
                safe.xattrs.insert(acl::ACCESS.to_vec(), acl.encode());
            }
            mode
        });
        safe
    }

    /// Narrows permissions that are meant for the group `intended`, if the `actual` user and group have another.
    fn narrow(&mut self, intended: Option<u32>, actual: Option<(u32, u32)>) {
        if let Some((intended, (user, group))) = intended.zip(actual)
            && group != intended
        {
            // By convention, a group with the ID of a user is that user's own.
            *self = self.for_other_group(group == user);
        }
    }

    /// Narrows the permissions if the inode did not get its group. `actual` is asked only if that could matter.
    pub(crate) fn fit_group(
        &mut self,
        actual: impl FnOnce() -> io::Result<Attributes>,
    ) -> io::Result<()> {
        if self.group().is_some() && self.for_other_group(false) != *self {
            self.narrow(self.group(), actual()?.owner);
        }
        Ok(())
    }

    /// What a new copy takes.
    pub(crate) fn carried(&self) -> Self {
        let mut copy = self.clone();
        copy.xattrs.retain(|name, _| is_carried(name));
        copy
    }

    /// Drops what was granted to other content.
    pub(crate) fn for_new_content(&mut self) {
        self.xattrs
            .retain(|name, _| !BOUND_TO_CONTENT.contains(&&name[..]));
    }

    pub(crate) fn drop_set_id(&mut self, kind: Kind) {
        if kind == Kind::File {
            self.attributes.mode = self.attributes.mode.map(|mode| mode & 0o1777);
        }
    }

    /// Applies a directory's default ACL as creating the inode there would, unless it brings its own.
    pub(crate) fn inherit(&mut self, default: &[u8], kind: Kind) {
        if kind == Kind::Directory {
            self.xattrs
                .entry(acl::DEFAULT.to_vec())
                .or_insert_with(|| default.to_vec());
        }
        if kind == Kind::Symlink || self.acl().is_some() {
            return;
        }
        let acl = Acl::parse(default);
        let requested = if kind == Kind::Directory {
            0o777
        } else {
            0o666
        };
        let mode = self.attributes.mode.unwrap_or(requested);
        self.attributes.mode = Some(mode & (0o7000 | acl.mode()));
        if acl.is_extended() {
            self.xattrs.insert(acl::ACCESS.to_vec(), acl.encode());
        }
    }

    /// Replaces, or only adds to, one class of extended attributes.
    fn take(&mut self, source: &Self, class: fn(&[u8]) -> bool, removes: bool) {
        self.xattrs.retain(|name, _| !(removes && class(name)));
        let taken = source.xattrs.iter().filter(|(name, _)| class(name));
        self.xattrs
            .extend(taken.map(|(name, value)| (name.clone(), value.clone())));
    }

    /// Changes a path from `self` to `wanted`, as far as its side can. Returns whether anything was changed.
    pub(crate) fn change(
        &self,
        pass: &Pass<'_>,
        side: Side,
        path: &TreePath,
        wanted: &Self,
    ) -> io::Result<bool> {
        let (remote, mut wanted) = (&pass.trees[side].remote, wanted.clone());
        if pass.trees[side].is_foreign_filesystem()
            && self.group().is_some_and(|it| Some(it) != wanted.group())
        {
            let owner = wanted.attributes.owner;
            wanted.fit_group(|| {
                remote.set_attributes(path, Attributes { mode: None, owner })?;
                Ok(remote.stat(path)?.ok_or_else(changed)?.attributes)
            })?;
        }
        let set = |name: &[u8], value: Option<&[u8]>| match remote.set_xattr(path, name, value) {
            // A restore must not leave anything out silently.
            Err(error)
                if error.kind() == ErrorKind::Unsupported
                    && !(pass.options.restore && is_carried(name)) =>
            {
                Ok(false)
            }
            Err(error) => {
                let message = format!("cannot set {}: {error}", name.escape_ascii());
                Err(io::Error::new(error.kind(), message))
            }
            Ok(()) => Ok(true),
        };
        let mut is_changed = false;
        for name in self.xattrs.keys().filter(|name| *name != acl::ACCESS) {
            if is_carried(name) && !wanted.xattrs.contains_key(name) {
                is_changed |= set(name, None)?;
            }
        }
        for (name, value) in &wanted.xattrs {
            if name != acl::ACCESS && self.xattrs.get(name) != Some(value) {
                is_changed |= set(name, Some(value))?;
            }
        }
        let (mut current, mut has_acl) = (self.attributes, wanted.acl().is_some());
        if let Some(acl) = wanted.acl().filter(|_| wanted.acl() != self.acl()) {
            // The owner keeps access until the chmod below, which knows whether the mirror needs it.
            let mode = wanted.attributes.mode.unwrap_or(0) | 0o700;
            has_acl = set(acl::ACCESS, Some(&acl.with_mode(mode).encode()))?;
            if has_acl {
                current = Attributes::default();
            }
        }
        let goal = if has_acl {
            wanted.attributes
        } else {
            wanted.without_acl()
        };
        let changes = Attributes {
            mode: goal.mode.filter(|_| goal.mode != current.mode),
            owner: goal.owner.filter(|_| goal.owner != current.owner),
        };
        if changes != Attributes::default() {
            remote.set_attributes(path, changes)?;
            is_changed = true;
        }
        if !has_acl && self.acl().is_some() {
            is_changed |= set(acl::ACCESS, None)?;
        }
        Ok(is_changed)
    }
}

/// One path's metadata on both sides, now and at the last agreement.
///
/// Only changes travel, so a side keeps what the other cannot express.
pub(crate) struct Merge {
    pub now: [Access; 2],
    pub old: [Observed; 2],
    pub kind: Kind,
    pub two_way: bool,
}

impl Merge {
    pub(crate) fn new(now: [Access; 2], mut old: [Observed; 2], kind: Kind, two_way: bool) -> Self {
        // A program that copies a file without its ACL leaves the mask as group bits, unlike a user who removes it.
        let [left, right] = &now;
        let gained = right.attributes.mode.unwrap_or(0) & !left.without_acl().mode.unwrap_or(0);
        let had_acls = old[Side::Right].xattrs.is_some_and(|it| it.acls != [0; 8]);
        if had_acls && left.acl().is_some() && right.acl().is_none() && gained & 0o077 != 0 {
            (old[Side::Left].xattrs, old[Side::Left].attributes.mode) = (None, None);
        }
        Self {
            now,
            old,
            kind,
            two_way,
        }
    }

    /// Whether side `to` takes a value from the other. The left wins if both have changed it.
    fn travels(&self, to: Side, is_changed: impl Fn(Side) -> bool) -> bool {
        match to {
            Side::Left => self.two_way && is_changed(Side::Right) && !is_changed(Side::Left),
            Side::Right => is_changed(Side::Left) || (!self.two_way && is_changed(Side::Right)),
        }
    }

    /// What side `to` should have.
    pub(crate) fn wanted(&self, to: Side) -> Access {
        let (source, mut wanted) = (&self.now[to.other()], self.now[to].clone());
        if self.kind == Kind::Symlink {
            return wanted;
        }
        let (now, old) = (
            self.now.each_ref().map(|it| it.attributes),
            self.old.map(|it| it.attributes),
        );
        if self.travels(to, |side| now[side].owner != old[side].owner) {
            wanted.attributes.owner = source.attributes.owner.or(now[to].owner);
        }
        self.merge_xattrs(to, &mut wanted);
        let acls_travel = self.travels(to, |side| {
            let acls = self.now[side].digests().acls;
            // An ACL that a target had before the mirror saw it does not open the volume's file.
            self.old[side]
                .xattrs
                .map_or(side == Side::Left && acls != [0; 8], |old| old.acls != acls)
        });
        if acls_travel {
            wanted.take(source, is_acl, true);
        }
        if (acls_travel || self.travels(to, |side| now[side].mode != old[side].mode))
            && let Some(mode) = self.merge_mode(to, &wanted, acls_travel)
        {
            wanted.attributes.mode = Some(mode);
            if to == Side::Left {
                // Write access to a target must not yield a set-ID program in the volume.
                wanted.drop_set_id(self.kind);
            } else {
                wanted.narrow(source.group(), wanted.attributes.owner);
            }
        }
        if to == Side::Left && wanted.attributes.owner != now[to].owner {
            wanted.drop_set_id(self.kind);
        }
        wanted
    }

    fn merge_xattrs(&self, to: Side, wanted: &mut Access) {
        let old = self.old.map(|it| it.xattrs.map(|digests| digests.others));
        let is_changed =
            |side: Side| old[side].unwrap_or_default() != self.now[side].digests().others;
        let source = &self.now[to.other()];
        if self.two_way && Side::BOTH.into_iter().all(is_changed) {
            wanted.take(&self.now[Side::Right], is_portable, false);
            wanted.take(&self.now[Side::Left], is_portable, false);
        } else if self.travels(to, is_changed) {
            // If the sides differed before, a name that the source lacks may be one that it cannot store.
            let removes = old[to].is_some() && (!self.two_way || old[to] == old[to.other()]);
            wanted.take(source, is_portable, removes);
        }
    }

    fn merge_mode(&self, to: Side, wanted: &Access, acls_travel: bool) -> Option<u32> {
        let source = &self.now[to.other()];
        let mode = source.attributes.mode?;
        let safe = match (source.acl(), wanted.acl()) {
            (Some(_), None) => source.without_acl().mode?,
            // The group bits are the mask of entries that the source never saw.
            (None, Some(_)) if to == Side::Left => mode & !0o070,
            _ => mode,
        };
        match (
            to,
            self.old[to.other()].attributes.mode,
            wanted.attributes.mode,
        ) {
            (Side::Left, Some(_), Some(own)) if acls_travel => {
                Some((own & 0o7000) | (mode & 0o777))
            }
            (Side::Left, Some(old), Some(own)) => Some((own | (safe & !old)) & !(old & !mode)),
            _ => Some(safe),
        }
    }

    /// Whether an edited file on the right has lost metadata, as when an editor saves a new file over it.
    /// `default_acl` is that of its directory.
    pub(crate) fn is_recreated(&self, default_acl: Option<&[u8]>) -> bool {
        let (now, old) = (&self.now[Side::Right], self.old[Side::Right]);
        let (has, had) = (now.digests(), old.xattrs.unwrap_or_default());
        let is_lost = |had, has| had != [0; 8] && has == [0; 8];
        let has_inherited = has.acls != had.acls
            && default_acl.is_some_and(|it| Some(Acl::parse(it).with_mode(0)) == now.acl());
        let is_reowned = now
            .attributes
            .owner
            .zip(old.attributes.owner)
            .is_some_and(|(now, old)| now != old && now.0 == nix::unistd::geteuid().as_raw());
        self.two_way
            && (is_lost(had.acls, has.acls)
                || is_lost(had.others, has.others)
                || has_inherited
                || is_reowned)
    }
}
