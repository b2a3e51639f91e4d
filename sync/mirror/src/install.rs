//! Carrying out the action for one path without losing a concurrent write.

use std::io::{self, ErrorKind};

use crate::{
    Attributes, Entry, Operation, Rename, Side, Stability, TreePath,
    base::{Content, Record},
    pass::{Pass, changed},
    plan::{self, Action, Item},
    planted,
    transfer::Transfer,
    trash::{self, Category, Displaced},
};

/// A complete file on the receiving side, ready to be renamed into place.
pub(crate) struct Staged {
    /// A temporary file, or the old path of a renamed file.
    pub path: TreePath,
    /// Its entry, with the hash.
    pub entry: Entry,
}

pub(crate) struct Installer<'a> {
    pub pass: &'a Pass<'a>,
    pub item: &'a Item,
}

impl Installer<'_> {
    /// Returns the path's new record.
    pub(crate) fn run(
        &self,
        action: Action,
        staged: Option<&Staged>,
    ) -> io::Result<Option<Record>> {
        match action {
            Action::Agree => self.agree(),
            Action::CreateDir(to) => self.create_dir(to).map(Some),
            Action::Copy(to) => self.copy(to, staged).map(Some),
            Action::Remove(side) => self.remove(side).map(|()| None),
            Action::Conflict(side) => {
                let path = &self.item.path;
                self.verify(side)?;
                self.pass.revisit(path);
                trash::keep_as_conflict(self.pass, side, path, self.entry(side), path)
                    .map(|()| None)
            }
            Action::None | Action::Foreign | Action::Obstructed => Ok(self.item.base),
        }
    }

    pub(crate) fn transfer(&self, to: Side) -> Transfer<'_> {
        let source = self.entry(to.other());
        let mut attributes = self
            .item
            .copy_attributes(source, to, self.pass.options.two_way);
        if self.pass.options.restore {
            attributes = plan::without_set_id(attributes, source.kind);
        }
        if to == Side::Left && attributes.owner.is_none() {
            // Otherwise a mirror that runs as root would create files that the directory's user cannot edit.
            let remote = &self.pass.trees[to].remote;
            let dir = self
                .item
                .path
                .ancestors()
                .find_map(|dir| remote.stat(&dir).ok()?);
            attributes.owner = dir.and_then(|dir| dir.attributes.owner);
        }
        Transfer {
            pass: self.pass,
            to,
            path: &self.item.path,
            source,
            attributes,
        }
    }

    /// Fails if a new name is taken by another spelling.
    pub(crate) fn check_collision(&self, to: Side) -> io::Result<()> {
        let (tree, path) = (&self.pass.trees[to], &self.item.path);
        if !tree.folds_case()
            || self.item.entries[to].is_some()
            || tree.remote.stat(path)?.is_none()
        {
            return Ok(());
        }
        if tree
            .remote
            .list(&path.parent().unwrap_or_default())?
            .iter()
            .any(|(name, _)| name == path.name())
        {
            return Err(changed());
        }
        Err(io::Error::new(
            ErrorKind::InvalidFilename,
            "the name collides with another, because the other side ignores case; rename one of them",
        ))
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

    fn record(&self, content: Content, entries: [Entry; 2]) -> Record {
        let record = plan::record(content, entries, self.item.base, self.pass.options.two_way);
        let unsettled = |side: Side| {
            record.sides[side].version.is_none() && entries[side].stability == Stability::Recent
        };
        if content != Content::DIRECTORY && Side::BOTH.into_iter().any(unsettled) {
            self.pass.outcome().unsettled.push(self.item.path.clone());
        }
        record
    }

    fn record_copy(&self, to: Side, copy: Entry) -> Record {
        let mut entries = [*self.entry(to.other()); 2];
        entries[to] = copy;
        self.record(Content::of(&copy).expect("copies are hashed"), entries)
    }

    fn agree(&self) -> io::Result<Option<Record>> {
        let Some(content) = self.item.content(Side::Left) else {
            return Ok(None);
        };
        let mut entries = Side::BOTH.map(|side| *self.entry(side));
        for side in Side::BOTH {
            let changes = self.item.attribute_changes(side, self.pass.options.two_way);
            if changes != Attributes::default() {
                let tree = &self.pass.trees[side];
                tree.remote.set_attributes(&self.item.path, changes)?;
                tree.mark_unsynced(&self.item.path);
                entries[side].attributes = self.stat(side)?.attributes;
                self.pass
                    .applied(side, Operation::SetAttributes, &self.item.path);
            }
        }
        Ok(Some(self.record(content, entries)))
    }

    fn create_dir(&self, to: Side) -> io::Result<Record> {
        self.pass.trees[to]
            .remote
            .create_dir(&self.item.path, self.transfer(to).attributes)?;
        let created = Some(self.stat(to)?)
            .filter(Entry::is_dir)
            .ok_or_else(changed)?;
        self.pass.applied(to, Operation::CreateDir, &self.item.path);
        Ok(self.record_copy(to, created))
    }

    /// Whether a one-way mirror is about to displace a file that it did not write.
    fn must_preserve(&self, side: Side) -> bool {
        let foreign = self.item.entries[side].is_some() && !self.item.is_unchanged(side);
        foreign && !self.pass.options.two_way && !planted!("mirror_destroys_foreign_file")
    }

    fn copy(&self, to: Side, staged: Option<&Staged>) -> io::Result<Record> {
        let (pass, item) = (self.pass, self.item);
        let copy = match staged {
            Some(staged) => self.install(to, staged).inspect_err(|error| {
                if staged.path.is_control() && !crate::pass::is_fatal(error) {
                    drop(pass.trees[to].remote.remove_file(&staged.path));
                }
            })?,
            None if self.must_preserve(to) && !pass.trees[to].is_transactional() => {
                self.verify(to)?;
                self.displace(to, Category::Preserved, None)?;
                self.transfer(to).write_in_place(None)?
            }
            None => self.transfer(to).write_in_place(item.entries[to])?,
        };
        pass.applied(to, Operation::Copy, &item.path);
        let mut record = self.record_copy(to, copy);
        // The receiver's own attribute change must still travel the other way.
        if let Some(base) = item.base
            && item.attribute_changes(to.other(), pass.options.two_way) != Attributes::default()
        {
            record.sides[to].attributes = base.sides[to].attributes;
            pass.revisit(&item.path);
        }
        Ok(record)
    }

    fn install(&self, to: Side, staged: &Staged) -> io::Result<Entry> {
        let (tree, path) = (&self.pass.trees[to], &self.item.path);
        if self.item.entries[to].is_none() {
            if !staged.path.is_control() && !tree.still_has(&staged.path, &staged.entry)? {
                return Err(changed());
            }
            tree.remote.rename(&staged.path, path, Rename::NoReplace)?;
            if !staged.path.is_control() {
                tree.remote
                    .set_attributes(path, self.transfer(to).attributes)?;
            }
        } else {
            self.verify(to)?;
            if self.must_preserve(to) {
                self.displace(to, Category::Preserved, Some(&staged.path))?;
            } else if self.pass.options.two_way && !planted!("mirror_discards_displaced") {
                self.displace(to, Category::Replaced, Some(&staged.path))?;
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

    /// Moves the file to the trash, and `replacement` to its path.
    fn displace(
        &self,
        side: Side,
        category: Category,
        replacement: Option<&TreePath>,
    ) -> io::Result<()> {
        let (pass, path) = (self.pass, &self.item.path);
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
                entry: *self.entry(side),
            };
            if pass.attempt(path, || displaced.check(pass)) != Some(false) {
                pass.outcome().displaced.push(displaced);
            }
        }
        installed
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
        match tree.remote.stat(path)? {
            None => {}
            Some(now) if now.kind != self.entry(side).kind => return Err(changed()),
            Some(now) if now.is_dir() => tree.remote.remove_dir(path)?,
            Some(now) if now.version != self.entry(side).version => return Err(changed()),
            Some(_) if tree.is_transactional() => tree.remote.remove_file(path)?,
            Some(_) if self.must_preserve(side) => {
                self.displace(side, Category::Preserved, None)?
            }
            Some(_) => match self.displace(side, Category::Deleted, None) {
                // A full one-way target has no space even for the trash directory.
                Err(error) if error.kind() == ErrorKind::StorageFull && !pass.options.two_way => {
                    tree.remote.remove_file(path)?
                }
                result => result?,
            },
        }
        pass.applied(side, Operation::Remove, path);
        Ok(())
    }
}
