//! Prepares a new file or directory for the receiving side: its metadata, and its content unless a rename provides that.

use std::io::{self, ErrorKind};

use crate::{
    Entry, Event, Kind, Side, TreePath,
    access::{Access, Merge},
    acl,
    base::Observed,
    moves::Origin,
    pass::Pass,
    plan::Item,
    transfer::{LARGE_BYTES, Transfer, data_bytes},
};

/// A complete file on the receiving side, ready to be renamed into place.
pub(crate) struct Staged {
    /// A temporary file, or the old path of a renamed file.
    pub path: TreePath,
    /// Its entry, with the hash.
    pub entry: Entry,
}

/// A copy of a file or directory, up to the point where it gets its name.
pub(crate) struct Prepared {
    /// `None` for a directory, and on a side with atomic writes.
    pub staged: Option<Staged>,
    pub source: Access,
    pub wanted: Access,
    /// Whether it takes over from no other path, and so inherits from its directory.
    pub is_new: bool,
    /// What to record for a side whose metadata must still travel the other way.
    pub outstanding: Option<(Side, Observed)>,
}

pub(crate) struct Copy<'a> {
    pub pass: &'a Pass<'a>,
    pub item: &'a Item,
    pub to: Side,
    pub origin: Option<Origin<'a>>,
}

impl Copy<'_> {
    pub(crate) fn source(&self) -> &Entry {
        self.item.entries[self.to.other()]
            .as_ref()
            .expect("the planner copies only existing entries")
    }

    pub(crate) fn transfer(&self, wanted: &Access) -> Transfer<'_> {
        Transfer {
            pass: self.pass,
            to: self.to,
            path: &self.item.path,
            source: self.source(),
            attributes: wanted.without_acl(),
        }
    }

    /// The space that the content needs, at most.
    pub(crate) fn data_bytes(&self) -> u64 {
        match self.origin {
            Some(origin) if origin.is_movable => 0,
            _ if self.source().is_dir() => 0,
            _ => data_bytes(self.pass, self.to.other(), &self.item.path, self.source()),
        }
    }

    /// With `checks_space`, a large file that does not seem to fit fails before it takes the space of others.
    pub(crate) fn prepare(&self, checks_space: bool) -> io::Result<Prepared> {
        self.check_collision()?;
        let (tree, mut prepared) = (&self.pass.trees[self.to], self.metadata()?);
        if self.source().is_dir() || !tree.is_staged() {
            return Ok(prepared);
        }
        let moved = self.origin.filter(|it| it.is_movable).map(|it| it.item);
        let (path, entry) =
            if let Some((old, Some(entry))) = moved.map(|it| (it, it.entries[self.to])) {
                self.pass.observer.event(Event::Transferred(entry.size));
                (old.path.clone(), entry)
            } else if checks_space
                && self.source().size > LARGE_BYTES
                && let Some(free) = tree
                    .available_bytes()
                    .filter(|free| *free < self.data_bytes())
            {
                let message = format!(
                    "no space left: it needs {} bytes, and the disk or quota has {free}",
                    self.data_bytes()
                );
                return Err(io::Error::new(ErrorKind::StorageFull, message));
            } else {
                self.transfer(&prepared.wanted).stage()?
            };
        prepared.staged = Some(Staged { path, entry });
        Ok(prepared)
    }

    /// Fails if a new name is taken by another spelling.
    fn check_collision(&self) -> io::Result<()> {
        let (tree, path) = (&self.pass.trees[self.to], &self.item.path);
        let collision = || {
            io::Error::new(
                ErrorKind::InvalidFilename,
                "the name collides with another, because the other side ignores case; rename one of them",
            )
        };
        if self.item.collides == Some(self.to) {
            return Err(collision());
        }
        if !tree.folds_case()
            || self.item.entries[self.to].is_some()
            || tree.remote.stat(path)?.is_none()
        {
            return Ok(());
        }
        // A FUSE or network filesystem keeps finding a removed file under other spellings for about a second.
        std::thread::sleep(self.pass.options.retry_delay / 2);
        match tree.remote.stat(path)? {
            None => Ok(()),
            Some(_) => Err(io::Error::new(
                ErrorKind::AlreadyExists,
                "the other side has another file that answers to this name",
            )),
        }
    }

    /// The path on the receiving side whose metadata the copy keeps: the one that it replaces, or was renamed from.
    fn predecessor(&self) -> Option<(&Item, &Entry)> {
        let item = self.origin.map_or(self.item, |it| it.item);
        let entry = item.entries[self.to].as_ref()?;
        let keeps =
            self.pass.options.two_way || (self.pass.options.restore && self.origin.is_none());
        (keeps && entry.kind == self.source().kind).then_some((item, entry))
    }

    fn metadata(&self) -> io::Result<Prepared> {
        let (pass, to, kind) = (self.pass, self.to, self.source().kind);
        let source = Access::read(
            &*pass.trees[to.other()].remote,
            &self.item.path,
            self.source(),
        )?;
        let (mut wanted, mut outstanding) = (source.carried(), None);
        let predecessor = self.predecessor();
        if let Some((item, entry)) = predecessor {
            let mut now = [source.clone(), source.clone()];
            now[to] = Access::read(&*pass.trees[to].remote, &item.path, entry)?;
            let old = item.base().map(|base| base.sides).unwrap_or_default();
            let merge = Merge::new(now, old, kind, pass.options.two_way);
            (wanted, outstanding) = self.take_over(&merge)?;
        }
        if to == Side::Left || pass.options.restore {
            wanted.drop_set_id(kind);
        }
        if to == Side::Left && wanted.attributes.owner.is_none() {
            // Otherwise a mirror that runs as root would create files that the directory's user cannot edit.
            let remote = &pass.trees[to].remote;
            let dir = self
                .item
                .path
                .ancestors()
                .find_map(|dir| remote.stat(&dir).ok()?);
            wanted.attributes.owner = dir.and_then(|dir| dir.attributes.owner);
        }
        Ok(Prepared {
            staged: None,
            source,
            wanted,
            is_new: predecessor.is_none(),
            outstanding,
        })
    }

    fn take_over(&self, merge: &Merge) -> io::Result<(Access, Option<(Side, Observed)>)> {
        let (to, from) = (self.to, self.to.other());
        let (mut wanted, mut outstanding) = (merge.wanted(to), None);
        if self.pass.options.restore {
            wanted = merge.now[to].clone();
        } else if to == Side::Left
            && merge.kind == Kind::File
            && merge.is_recreated(self.default_acl(from)?.as_deref())
        {
            // The file keeps its metadata, apart from rights that were taken away, and the copy gets it back.
            let mode = wanted.attributes.mode.unwrap_or(0o7777) | 0o070;
            wanted = merge.now[to].clone();
            wanted.attributes.mode = wanted.attributes.mode.map(|own| own & mode);
            outstanding = Some((to, Observed::default()));
        } else if merge.wanted(from) != merge.now[from] {
            outstanding = Some((to, merge.old[to]));
        }
        if !self.origin.is_some_and(|it| it.is_movable) {
            wanted.for_new_content();
            // Set-ID bits that only the copy has were granted to its old content.
            if merge.now[from].attributes.mode.unwrap_or(0) & 0o6000 == 0 {
                wanted.drop_set_id(merge.kind);
            }
        }
        Ok((wanted, outstanding))
    }

    fn default_acl(&self, side: Side) -> io::Result<Option<Vec<u8>>> {
        let dir = self.item.path.parent().unwrap_or_default();
        Ok(self.pass.trees[side]
            .remote
            .xattrs(&dir)?
            .remove(acl::DEFAULT))
    }

    /// The copy's metadata in its directory, which must exist.
    ///
    /// It inherits a default ACL only if the source's directory has none. Otherwise the source has had its chance.
    pub(crate) fn final_access(&self, prepared: &Prepared) -> io::Result<Access> {
        let mut wanted = prepared.wanted.clone();
        if prepared.is_new
            && let Some(own) = self.default_acl(self.to)?
            && self.default_acl(self.to.other())?.is_none()
        {
            wanted.inherit(&own, self.source().kind);
        }
        Ok(wanted)
    }
}
