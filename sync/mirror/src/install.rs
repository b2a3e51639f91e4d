//! Carrying out the action for one path without losing a concurrent write.

use std::io::{self, ErrorKind};

use crate::{
    Entry, Kind, Operation, Rename, Side, Stability, TreePath,
    access::{Access, Merge},
    base::{Content, Digests, Observed, Record},
    copy::{Copy, Prepared, Staged},
    pass::{Pass, Unlinked, changed, covered, is_fatal},
    plan::{self, Action, Item},
    planted,
    remote::is_full,
    removed_dirs,
    trash::{self, Category, Displaced},
};

pub(crate) struct Installer<'a> {
    pub pass: &'a Pass<'a>,
    pub item: &'a Item,
    /// Whether a file is deleted for good if the trash has no space even for its directory.
    pub may_skip_trash: bool,
}

impl Installer<'_> {
    /// Carries out an action other than a copy. Returns the path's new record.
    pub(crate) fn run(&self, action: Action) -> io::Result<Option<Record>> {
        match action {
            Action::Agree => self.agree(),
            Action::Remove(side) => self.remove(side).map(|()| None),
            Action::Conflict(side) => {
                let (path, entry) = (&self.item.path, self.entry(side));
                // A growing file would never hold still, and the rename loses nothing.
                if Some(self.stat(side)?)
                    .is_none_or(|now| now.kind != entry.kind || now.size <= entry.size)
                {
                    self.verify(side)?;
                }
                self.pass.revisit(path);
                trash::keep_as_conflict(self.pass, side, path, entry, path).map(|()| None)
            }
            _ => Ok(self.item.base()),
        }
    }

    /// Gives a prepared file or directory its name. Returns the path's new record.
    pub(crate) fn finish(&self, copy: &Copy<'_>, prepared: &Prepared) -> io::Result<Record> {
        let (pass, item, to) = (self.pass, self.item, copy.to);
        let (entry, digests) = self.place(copy, prepared).inspect_err(|error| {
            if let Some(staged) = prepared
                .staged
                .as_ref()
                .filter(|it| it.path.is_control() && !is_fatal(error))
            {
                drop(pass.trees[to].remote.remove_file(&staged.path));
            }
        })?;
        let operation = if entry.is_dir() {
            Operation::CreateDir
        } else {
            Operation::Copy
        };
        pass.applied(to, operation, &item.path);
        let (mut entries, mut xattrs) = ([*copy.source(); 2], [Some(prepared.source.digests()); 2]);
        (entries[to], xattrs[to]) = (entry, Some(digests));
        let mut record = self.record(
            Content::of(&entry).expect("copies are hashed"),
            entries,
            xattrs,
        );
        if let Some((side, old)) = prepared.outstanding {
            // Without a version, the next pass reads the extended attributes again.
            record.sides[side] = Observed {
                version: None,
                history: record.sides[side].history,
                ..old
            };
            pass.revisit(&item.path);
        }
        Ok(record)
    }

    fn place(&self, copy: &Copy<'_>, prepared: &Prepared) -> io::Result<(Entry, Digests)> {
        let (pass, item, to) = (self.pass, self.item, copy.to);
        self.check_mount(to.other())?;
        let (tree, mut wanted) = (&pass.trees[to], copy.final_access(prepared)?);
        // A path from a briefcase has no group, and takes its directory's only where it may.
        let has_group = !prepared.is_new || prepared.source.attributes.owner.is_some();
        match &prepared.staged {
            Some(staged) if staged.path.is_control() => {
                let written = Entry {
                    attributes: prepared.wanted.without_acl(),
                    ..staged.entry
                };
                if has_group {
                    wanted.fit_group(|| Ok(staged.entry.attributes))?;
                }
                let digests = self.set_access(to, &staged.path, &written, &wanted)?;
                Ok((self.install(to, staged)?, digests))
            }
            Some(moved) => {
                let entry = self.install(to, moved)?;
                if entry.kind == Kind::Symlink {
                    return Ok((entry, Digests::default()));
                }
                let digests = self.set_access(to, &item.path, &entry, &wanted)?;
                Ok((
                    Entry {
                        attributes: self.stat(to)?.attributes,
                        ..entry
                    },
                    digests,
                ))
            }
            None if copy.source().is_dir() => {
                tree.remote.create_dir(&item.path, wanted.without_acl())?;
                let created = Entry {
                    attributes: wanted.without_acl(),
                    ..*copy.source()
                };
                if has_group && tree.is_foreign_filesystem() {
                    wanted.fit_group(|| Ok(self.stat(to)?.attributes))?;
                }
                let digests = self.set_access(to, &item.path, &created, &wanted)?;
                Ok((
                    Some(self.stat(to)?)
                        .filter(Entry::is_dir)
                        .ok_or_else(changed)?,
                    digests,
                ))
            }
            None => {
                let mut replaces = item.entries[to];
                if self.must_preserve(to) && !tree.is_transactional() {
                    self.verify(to)?;
                    self.displace(to, Category::Preserved, None)?;
                    replaces = None;
                }
                Ok((
                    copy.transfer(&wanted).write_in_place(replaces)?,
                    Digests::default(),
                ))
            }
        }
    }

    /// Gives the path that `entry` describes the `wanted` metadata. Returns the digests of what it then has.
    fn set_access(
        &self,
        side: Side,
        path: &TreePath,
        entry: &Entry,
        wanted: &Access,
    ) -> io::Result<Digests> {
        let read = || Access::read(&*self.pass.trees[side].remote, path, entry);
        let current = read()?;
        let is_changed = current.change(self.pass, side, path, wanted)?;
        Ok(if is_changed { read()? } else { current }.digests())
    }

    /// Fails if a mount point has appeared above the path since the scan, so that what it shows proves nothing.
    fn check_mount(&self, side: Side) -> io::Result<()> {
        match self.item.path.parent().filter(|dir| !dir.is_root()) {
            Some(dir) if self.pass.trees[side].remote.is_on_other_mount(&dir)? => Err(covered()),
            _ => Ok(()),
        }
    }

    fn entry(&self, side: Side) -> &Entry {
        self.item.entries[side]
            .as_ref()
            .expect("the planner acts only on existing entries")
    }

    fn stat(&self, side: Side) -> io::Result<Entry> {
        self.pass.trees[side]
            .remote
            .stat(&self.item.path)?
            .ok_or_else(changed)
    }

    fn verify(&self, side: Side) -> io::Result<()> {
        if self.pass.trees[side].still_has(&self.item.path, self.entry(side))? {
            Ok(())
        } else {
            Err(changed())
        }
    }

    fn record(
        &self,
        content: Content,
        entries: [Entry; 2],
        xattrs: [Option<Digests>; 2],
    ) -> Record {
        let record = plan::record(
            content,
            entries,
            xattrs,
            self.item.base(),
            self.pass.options.two_way,
        );
        let unsettled = |side: Side| {
            record.sides[side].version.is_none() && entries[side].stability == Stability::Recent
        };
        if content != Content::DIRECTORY && Side::BOTH.into_iter().any(unsettled) {
            self.pass.outcome().unsettled.push(self.item.path.clone());
        }
        record
    }

    /// The metadata of a path that both sides have with the same content.
    pub(crate) fn merge(&self) -> io::Result<Merge> {
        let read = |side: Side| {
            Access::read(
                &*self.pass.trees[side].remote,
                &self.item.path,
                self.entry(side),
            )
        };
        let right = read(Side::Right)?;
        let left = if self.pass.options.restore {
            right.clone()
        } else {
            read(Side::Left)?
        };
        let old = self.item.base().map(|base| base.sides).unwrap_or_default();
        Ok(Merge::new(
            [left, right],
            old,
            self.entry(Side::Left).kind,
            self.pass.options.two_way,
        ))
    }

    fn agree(&self) -> io::Result<Option<Record>> {
        let Some(content) = self.item.content(Side::Left) else {
            return Ok(None);
        };
        let (pass, path, merge) = (self.pass, &self.item.path, self.merge()?);
        let mut entries = Side::BOTH.map(|side| *self.entry(side));
        let mut xattrs = merge.now.each_ref().map(|it| Some(it.digests()));
        for side in Side::BOTH {
            let (tree, wanted) = (&pass.trees[side], merge.wanted(side));
            if wanted != merge.now[side] && merge.now[side].change(pass, side, path, &wanted)? {
                tree.mark_unsynced(path);
                let now = Access::read(&*tree.remote, path, &self.stat(side)?)?;
                (entries[side].attributes, xattrs[side]) = (now.attributes, Some(now.digests()));
                pass.applied(side, Operation::SetAttributes, path);
            }
        }
        Ok(Some(self.record(content, entries, xattrs)))
    }

    /// Whether a one-way mirror is about to displace a file that it did not write.
    fn must_preserve(&self, side: Side) -> bool {
        let foreign = self.item.entries[side].is_some() && !self.item.is_unchanged(side);
        foreign && !self.pass.options.two_way && !planted!("mirror_destroys_foreign_file")
    }

    /// Whether a file that is about to be renamed is unchanged. Renaming one of its other names changes its version.
    fn is_intact(&self, side: Side, old: &Staged) -> io::Result<bool> {
        let (tree, entry) = (&self.pass.trees[side], old.entry);
        let is_same = |now: Entry| {
            (now.kind, now.size, now.mtime_ns) == (entry.kind, entry.size, entry.mtime_ns)
        };
        Ok(tree.still_has(&old.path, &entry)?
            || (tree.remote.stat(&old.path)?.is_some_and(is_same)
                && tree.remote.inode(&old.path)?.is_some_and(|it| it.links > 1)))
    }

    /// Replaces a file in a two-way mirror, and notes if it has other names.
    fn replace(&self, to: Side, staged: &Staged) -> io::Result<()> {
        let path = &self.item.path;
        // A target's hard links may stand for nothing but equal content.
        let inode = if to == Side::Left {
            self.pass.trees[to].remote.inode(path)?
        } else {
            None
        };
        self.displace(to, Category::Replaced, Some(&staged.path))?;
        if let (Some(inode), Some(old), Some(new)) = (
            inode.filter(|it| it.links > 1),
            self.item.content(to),
            Content::of(&staged.entry),
        ) && (old.kind, new.kind) == (Kind::File, Kind::File)
        {
            self.pass.outcome().unlinked.push(Unlinked {
                path: path.clone(),
                inode: inode.number,
                old,
                new,
            });
        }
        Ok(())
    }

    fn install(&self, to: Side, staged: &Staged) -> io::Result<Entry> {
        let (tree, path) = (&self.pass.trees[to], &self.item.path);
        if self.item.entries[to].is_none() {
            if !staged.path.is_control() && !self.is_intact(to, staged)? {
                return Err(changed());
            }
            tree.remote
                .rename(&staged.path, path, Rename::NoReplace)
                .inspect_err(|_| {
                    if !staged.path.is_control() {
                        tree.immovable.lock().insert(staged.path.clone());
                    }
                })?;
        } else {
            self.verify(to)?;
            if self.must_preserve(to) {
                self.displace(to, Category::Preserved, Some(&staged.path))?;
            } else if self.pass.options.two_way {
                self.replace(to, staged)?;
            } else {
                tree.remote.rename(&staged.path, path, Rename::Replace)?;
            }
        }
        // The rename may change the version, and so may a user before this lookup.
        let (now, written) = (self.stat(to)?, staged.entry);
        if (now.kind, now.size, now.mtime_ns) == (written.kind, written.size, written.mtime_ns) {
            return Ok(Entry {
                hash: written.hash,
                stability: written.stability,
                ..now
            });
        }
        self.pass.revisit(path);
        Ok(Entry {
            stability: Stability::Volatile,
            ..written
        })
    }

    fn displace(
        &self,
        side: Side,
        category: Category,
        replacement: Option<&TreePath>,
    ) -> io::Result<()> {
        displace(
            self.pass,
            side,
            &self.item.path,
            self.entry(side),
            category,
            replacement,
        )
    }

    /// Notes a target's directory for `--undelete` first. That must not keep a full target from deleting.
    fn remove_dir(&self, side: Side, entry: &Entry) -> io::Result<()> {
        let (tree, path) = (&self.pass.trees[side], &self.item.path);
        if side == Side::Right && !tree.is_transactional() {
            let access = Access::read(&*tree.remote, path, entry)?;
            match removed_dirs::write(tree, self.pass.started, path, &access) {
                Err(error) if is_fatal(&error) => return Err(error),
                Err(error) => {
                    tracing::warn!(%error, %path, "cannot note a directory's permissions in the trash")
                }
                Ok(()) => {}
            }
        }
        tree.remote.remove_dir(path)
    }

    fn remove(&self, side: Side) -> io::Result<()> {
        let (pass, path) = (self.pass, &self.item.path);
        let (tree, other) = (&pass.trees[side], &pass.trees[side.other()]);
        if self.item.entries[side.other()].is_some() {
            pass.revisit(path);
        } else if !other.folds_case() && other.remote.stat(path)?.is_some() {
            // A listing can miss a file while an editor replaces it.
            return Err(changed());
        }
        self.check_mount(side.other())?;
        match tree.remote.stat(path)? {
            None => {}
            Some(now) if now.kind != self.entry(side).kind => return Err(changed()),
            Some(now) if now.is_dir() => self.remove_dir(side, &now)?,
            Some(now) if now.version != self.entry(side).version => return Err(changed()),
            Some(_) if tree.is_transactional() => tree.remote.remove_file(path)?,
            Some(_) if self.must_preserve(side) => {
                self.displace(side, Category::Preserved, None)?
            }
            Some(_) => match self.displace(side, Category::Deleted, None) {
                Err(error) if is_full(&error) && self.may_skip_trash => {
                    tree.remote.remove_file(path)?
                }
                result => result?,
            },
        }
        pass.applied(side, Operation::Remove, path);
        Ok(())
    }
}

/// Moves the file that `entry` describes to the trash, and `replacement` to its path.
pub(crate) fn displace(
    pass: &Pass<'_>,
    side: Side,
    path: &TreePath,
    entry: &Entry,
    category: Category,
    replacement: Option<&TreePath>,
) -> io::Result<()> {
    let (remote, place) = (
        &pass.trees[side].remote,
        trash::reserve(pass, side, category, path)?,
    );
    let mut installed = Ok(());
    if let Some(replacement) = replacement {
        // Exchanging with the temporary name would leave the displaced file where a restart deletes it.
        remote.rename(replacement, &place, Rename::NoReplace)?;
        match remote.rename(&place, path, Rename::Exchange) {
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                remote.rename(&place, replacement, Rename::NoReplace)?;
                remote.rename(path, &place, Rename::NoReplace)?;
                installed = remote.rename(replacement, path, Rename::NoReplace);
            }
            result => result?,
        }
    } else {
        remote.rename(path, &place, Rename::NoReplace)?;
    }
    if category == Category::Preserved {
        pass.outcome().report.preserved.push(place);
    } else if pass.options.two_way && pass.trees[side].is_staged() {
        let mut displaced = Displaced {
            side,
            path: path.clone(),
            place,
            entry: *entry,
            is_replaced: category == Category::Replaced,
        };
        if pass.attempt(path, || displaced.check(pass)) != Some(false) {
            pass.outcome().displaced.push(displaced);
        }
    }
    installed
}
