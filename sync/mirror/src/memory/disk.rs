//! The model behind the in-memory remote: names become durable in order, and content only when it is synced.

use std::io::{self, ErrorKind};

use polyfs_collections::SortedMap;

use super::Traits;
use crate::{
    Attributes, Entry, Kind, Rename, Stability, TreePath, Upload, Version, base::children,
};

struct Inode {
    kind: Kind,
    data: Vec<u8>,
    synced_length: usize,
    mtime: i64,
    attributes: Attributes,
}

/// Names and the inodes that they get in one atomic step.
type Bindings = Vec<(TreePath, Option<usize>)>;

#[derive(Default)]
pub(super) struct Disk {
    traits: Traits,
    names: SortedMap<TreePath, usize>,
    inodes: Vec<Inode>,
    /// How to undo each unsynced step.
    undo: Vec<Bindings>,
    clock: i64,
    escapes: u64,
}

impl Disk {
    pub(super) fn new(traits: Traits) -> Self {
        Self {
            traits,
            ..Self::default()
        }
    }

    pub(super) fn tick(&mut self) {
        self.clock += 1;
    }

    pub(super) fn escapes(&self) -> u64 {
        self.escapes
    }

    /// The stored spelling of a path.
    fn resolve(&self, path: &TreePath) -> TreePath {
        let Some(parent) = path.parent().filter(|_| self.traits.folds_case) else {
            return path.clone();
        };
        let parent = self.resolve(&parent);
        let existing = children(&self.names, &parent)
            .find(|child| child.name().eq_ignore_ascii_case(path.name()));
        existing.unwrap_or_else(|| {
            parent
                .join(path.name())
                .expect("a component of a valid path")
        })
    }

    pub(super) fn inode(&self, path: &TreePath) -> io::Result<usize> {
        self.names
            .get(&self.resolve(path))
            .copied()
            .ok_or_else(|| ErrorKind::NotFound.into())
    }

    pub(super) fn data(&self, inode: usize) -> &[u8] {
        &self.inodes[inode].data
    }

    fn is(&self, path: &TreePath, kind: Kind) -> bool {
        self.stat(path).is_some_and(|entry| entry.kind == kind)
    }

    pub(super) fn stat(&self, path: &TreePath) -> Option<Entry> {
        if path.is_root() {
            return Some(Entry::new(Kind::Directory, 0, Version::default()));
        }
        let number = self.inode(path).ok()?;
        let Inode {
            kind,
            ref data,
            mtime,
            attributes,
            ..
        } = self.inodes[number];
        let size = data.len() as u64;
        let version = Version::of_numbers(&[number as u64, size, mtime.cast_unsigned()]);
        let stability = if self.traits.coarse_clock && mtime == self.clock {
            Stability::Recent
        } else {
            Stability::Settled
        };
        Some(Entry {
            kind,
            size,
            mtime_ns: mtime,
            attributes,
            version,
            stability,
            hash: None,
        })
    }

    pub(super) fn list(&self, dir: &TreePath) -> io::Result<Vec<(Vec<u8>, Entry)>> {
        if !self.is(dir, Kind::Directory) {
            return Err(ErrorKind::NotFound.into());
        }
        Ok(children(&self.names, &self.resolve(dir))
            .filter_map(|path| Some((path.name().to_vec(), self.stat(&path)?)))
            .collect())
    }

    pub(super) fn files(&self) -> impl Iterator<Item = (TreePath, Vec<u8>)> {
        let files = self
            .names
            .iter()
            .filter(|&(_, &inode)| self.inodes[inode].kind != Kind::Directory);
        files.map(|(path, &inode)| (path.clone(), self.data(inode).to_vec()))
    }

    /// Returns the previous bindings.
    fn rebind(&mut self, mut bindings: Bindings) -> Bindings {
        for (path, inode) in &mut bindings {
            *path = self.resolve(path);
            *inode = match *inode {
                Some(inode) => self.names.insert(path.clone(), inode),
                None => self.names.remove(path),
            };
        }
        bindings
    }

    fn bind(&mut self, bindings: Bindings) {
        let previous = self.rebind(bindings);
        self.undo.push(previous);
    }

    fn check_destination(&mut self, path: &TreePath) -> io::Result<()> {
        let parent = path.parent().unwrap_or_default();
        self.escapes += u64::from(self.is(&parent, Kind::Symlink));
        match (
            self.is(&parent, Kind::Directory),
            self.is(path, Kind::Directory),
        ) {
            (false, _) => Err(ErrorKind::NotFound.into()),
            (_, true) => Err(ErrorKind::AlreadyExists.into()),
            _ => Ok(()),
        }
    }

    fn create(&mut self, path: &TreePath, kind: Kind) -> usize {
        let (number, attributes) = (
            self.inodes.len(),
            Attributes {
                mode: Some(0o755),
                owner: None,
            },
        );
        self.inodes.push(Inode {
            kind,
            data: Vec::new(),
            synced_length: 0,
            mtime: self.clock,
            attributes,
        });
        self.bind(vec![(path.clone(), Some(number))]);
        number
    }

    fn store(&mut self, inode: usize, offset: usize, data: &[u8]) {
        self.clock += i64::from(!self.traits.coarse_clock);
        let inode = &mut self.inodes[inode];
        inode.data.resize(offset, 0);
        inode.data.extend(data);
        (inode.mtime, inode.synced_length) = (self.clock, inode.synced_length.min(offset));
    }

    pub(super) fn write(
        &mut self,
        path: &TreePath,
        upload: &Upload,
        data: &[u8],
    ) -> io::Result<Entry> {
        self.check_destination(path)?;
        let inode = if upload.offset == 0 {
            self.create(path, upload.kind)
        } else {
            self.inode(path)?
        };
        self.store(
            inode,
            usize::try_from(upload.offset).map_err(io::Error::other)?,
            data,
        );
        self.set_attributes(path, upload.attributes)?;
        Ok(self.stat(path).expect("just written"))
    }

    pub(super) fn set_attributes(&mut self, path: &TreePath, new: Attributes) -> io::Result<()> {
        let inode = self.inode(path)?;
        let old = &mut self.inodes[inode].attributes;
        *old = Attributes {
            mode: new.mode.or(old.mode),
            owner: new.owner.or(old.owner),
        };
        Ok(())
    }

    pub(super) fn rename(
        &mut self,
        from: &TreePath,
        to: &TreePath,
        mode: Rename,
    ) -> io::Result<()> {
        let moved = self.inode(from)?;
        self.check_destination(to)?;
        let left_behind = match mode {
            _ if self.is(from, Kind::Directory) => return Err(ErrorKind::IsADirectory.into()),
            Rename::NoReplace if self.inode(to).is_ok() => {
                return Err(ErrorKind::AlreadyExists.into());
            }
            Rename::Exchange => Some(self.inode(to)?),
            _ => None,
        };
        self.bind(vec![(from.clone(), left_behind), (to.clone(), Some(moved))]);
        Ok(())
    }

    pub(super) fn remove(&mut self, path: &TreePath, dir: bool) -> io::Result<()> {
        self.inode(path)?;
        if dir && !self.list(path)?.is_empty() {
            return Err(ErrorKind::DirectoryNotEmpty.into());
        }
        if !dir && self.is(path, Kind::Directory) {
            return Err(ErrorKind::IsADirectory.into());
        }
        self.bind(vec![(path.clone(), None)]);
        Ok(())
    }

    pub(super) fn sync(&mut self, path: &TreePath) {
        if let Ok(inode) = self.inode(path) {
            self.inodes[inode].synced_length = self.data(inode).len();
        }
        if let Some(last) = self
            .undo
            .iter()
            .rposition(|step| step.iter().any(|(name, _)| name == path))
        {
            self.undo.drain(..=last);
        }
    }

    pub(super) fn lose_power(&mut self, lost: usize) {
        if self.traits.atomic {
            return;
        }
        for step in std::mem::take(&mut self.undo).into_iter().rev().take(lost) {
            self.rebind(step);
        }
        for inode in &mut self.inodes {
            inode.data[inode.synced_length..].fill(b'?');
        }
    }

    /// Durably removes a path and its descendants, and returns them.
    pub(super) fn take_subtree(&mut self, path: &TreePath) -> Vec<(TreePath, usize)> {
        self.undo.clear();
        let path = self.resolve(path);
        self.names
            .remove_if(path.clone()..path.subtree_end(), |_, _| true)
            .collect()
    }

    fn make_room(&mut self, path: &TreePath) {
        for dir in Vec::from_iter(path.ancestors()).iter().rev() {
            if !self.is(dir, Kind::Directory) {
                self.create(dir, Kind::Directory);
            }
        }
        self.take_subtree(path);
    }

    pub(super) fn put(&mut self, path: &TreePath, kind: Kind, data: &[u8]) {
        if kind != Kind::File || !self.is(path, kind) {
            self.make_room(path);
            self.create(path, kind);
        }
        self.store(self.inode(path).expect("just created"), 0, data);
        self.undo.clear();
        self.sync(path);
    }

    pub(super) fn move_subtree(&mut self, from: &TreePath, to: &TreePath) {
        let moved = self.take_subtree(from);
        if !moved.is_empty() {
            self.make_room(to);
        }
        let to = self.resolve(to);
        for (path, inode) in moved {
            let path = [to.as_bytes(), &path.as_bytes()[from.as_bytes().len()..]].concat();
            self.names
                .insert(TreePath::new(path).expect("parts of valid paths"), inode);
        }
    }
}
