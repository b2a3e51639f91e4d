//! File operations on a briefcase, by inode number. Plaintext exists only in memory.

use std::io::{self, ErrorKind};

use polyfs_collections::{Entry, SortedMap};
use polyfs_mirror::{TreePath, planted};

use crate::content;
use crate::draft::Draft;
use crate::inodes::{Ino, Inodes};
use crate::medium::Space;
use crate::record::{CHUNK_BYTES, Digest, Kind, Node, now_ns, stored_mode};
use crate::store::Briefcase;

/// The longest name.
pub const NAME_BYTES_MAX: u32 = 255;
const BUFFERED_BYTES_MAX: u64 = 16 << 20;
/// Space is reclaimed after this many ticks without a change, or this many commits.
const RECLAIM_IDLE_TICKS: u32 = 8;
const RECLAIM_COMMITS: u32 = 256;

/// The attributes of an inode.
#[derive(Clone, Copy, Debug)]
pub struct Attr {
    /// Its number.
    pub ino: Ino,
    /// Its type.
    pub kind: Kind,
    /// The permission bits.
    pub mode: u16,
    /// The length in bytes.
    pub size: u64,
    /// The modification time since the Unix epoch.
    pub mtime_ns: i64,
    /// Whether it still has a name.
    pub linked: bool,
}

/// The attributes to change.
#[derive(Clone, Copy, Debug, Default)]
pub struct SetAttr {
    /// The permission bits.
    pub mode: Option<u32>,
    /// The length in bytes.
    pub size: Option<u64>,
    /// The modification time since the Unix epoch.
    pub mtime_ns: Option<i64>,
}

/// A mounted briefcase. Operations fail with the error kinds of their POSIX counterparts.
pub struct Filesystem {
    store: Briefcase,
    inodes: Inodes,
    /// Files that are being changed, and unlinked inodes that the kernel still knows.
    drafts: SortedMap<Ino, Draft>,
    /// The number of handles that can write, by inode.
    writers: SortedMap<Ino, usize>,
    idle_ticks: u32,
    /// Commits and forgotten inodes since space was last reclaimed.
    unreclaimed: u32,
}

impl Filesystem {
    /// Serves a briefcase.
    #[must_use]
    pub fn new(store: Briefcase) -> Self {
        let mut inodes = Inodes::default();
        inodes.number(&TreePath::root());
        Self {
            store,
            inodes,
            drafts: SortedMap::new(),
            writers: SortedMap::new(),
            idle_ticks: 0,
            unreclaimed: 0,
        }
    }

    fn child(&self, parent: Ino, name: &[u8]) -> io::Result<TreePath> {
        if name.len() > NAME_BYTES_MAX as usize {
            return Err(ErrorKind::InvalidFilename.into());
        }
        self.inodes.path(parent)?.join(name)
    }

    /// Finds a name in a directory.
    pub fn lookup(&mut self, parent: Ino, name: &[u8]) -> io::Result<Attr> {
        let path = self.child(parent, name)?;
        self.store.tree.get(&path)?;
        let ino = self.inodes.number(&path);
        self.attr(ino)
    }

    /// Returns an inode's attributes.
    pub fn attr(&self, ino: Ino) -> io::Result<Attr> {
        let node = match self.drafts.get(&ino) {
            Some(draft) => &draft.node,
            None => self.store.tree.get(self.inodes.path(ino)?)?,
        };
        Ok(Attr {
            ino,
            kind: node.kind,
            mode: node.mode,
            size: node.size,
            mtime_ns: node.mtime_ns,
            linked: self.inodes.path(ino).is_ok(),
        })
    }

    /// Lists a directory, starting with `.` and `..`.
    pub fn list(&mut self, ino: Ino) -> io::Result<Vec<(Vec<u8>, Ino, Kind)>> {
        let dir = self.inodes.path(ino)?.clone();
        let parent = self.inodes.number(&dir.parent().unwrap_or_default());
        let mut entries = vec![
            (b".".to_vec(), ino, Kind::Directory),
            (b"..".to_vec(), parent, Kind::Directory),
        ];
        for (path, node) in self.store.tree.children(&dir) {
            entries.push((path.name().to_vec(), self.inodes.number(path), node.kind));
        }
        Ok(entries)
    }

    /// Creates an entry. `target` is a symbolic link's, and otherwise empty.
    pub fn create(
        &mut self,
        parent: Ino,
        name: &[u8],
        kind: Kind,
        mode: u32,
        target: &[u8],
    ) -> io::Result<Attr> {
        let path = self.child(parent, name)?;
        self.store.tree.check_target(&path, kind, false)?;
        self.make_space(target.len() as u64)?;
        let mut draft = Draft::new(Node::new(kind, mode));
        draft.write(&mut self.store.packs, 0, target)?;
        draft.flush(&mut self.store, None)?;
        self.store.tree.set(&path, Some(draft.node));
        self.touch(parent)?;
        self.lookup(parent, name)
    }

    fn touch(&mut self, dir: Ino) -> io::Result<()> {
        self.store
            .tree
            .update(self.inodes.path(dir)?, |node| node.mtime_ns = now_ns())
    }

    /// Removes a file, or an empty directory. The inode stays usable until [`Self::forget`].
    pub fn remove(&mut self, parent: Ino, name: &[u8], directory: bool) -> io::Result<()> {
        let path = self.child(parent, name)?;
        let node = self.store.tree.remove(&path, directory)?;
        self.orphan(&path, node);
        self.touch(parent)
    }

    fn orphan(&mut self, path: &TreePath, node: Option<Node>) {
        if let (Some(ino), Some(node)) = (self.inodes.unlink(path), node) {
            self.drafts.entry(ino).or_insert_with(|| Draft::new(node));
        }
    }

    /// Notes that the kernel has no more references to an inode.
    pub fn forget(&mut self, ino: Ino) {
        if self.inodes.path(ino).is_err() && self.drafts.remove(&ino).is_some() {
            self.unreclaimed = self.unreclaimed.max(1);
        }
    }

    /// Renames an entry, given as directory and name.
    pub fn rename(
        &mut self,
        from: (Ino, &[u8]),
        to: (Ino, &[u8]),
        replace: bool,
    ) -> io::Result<()> {
        let (old, new) = (self.child(from.0, from.1)?, self.child(to.0, to.1)?);
        let ino = self.lookup(from.0, from.1)?.ino;
        if old == new {
            return Ok(());
        }
        // Editors save by renaming a file that may still be open.
        self.publish(ino)?;
        let replaced = self.store.tree.rename(&old, &new, replace)?;
        self.orphan(&new, replaced);
        self.inodes.rename(&old, &new)?;
        self.touch(from.0)?;
        self.touch(to.0)
    }

    /// Reads from a file, or a link's target.
    pub fn read(&mut self, ino: Ino, mut offset: u64, length: u32) -> io::Result<Vec<u8>> {
        let draft = self.drafts.get(&ino);
        let node = match draft {
            Some(draft) => &draft.node,
            None => self.store.tree.get(self.inodes.path(ino)?)?,
        };
        let (end, mut data) = (
            node.size.min(offset.saturating_add(length.into())),
            Vec::new(),
        );
        while offset < end {
            let (index, range) = content::locate(offset, end - offset);
            let mut part = vec![0; range.len()];
            match draft.and_then(|draft| draft.buffer(index)) {
                Some(buffer) => content::copy_out(buffer, range.start, &mut part),
                None => content::copy_out(
                    &content::load(&mut self.store.packs, node, index)?,
                    range.start,
                    &mut part,
                ),
            }
            offset += part.len() as u64;
            data.append(&mut part);
        }
        Ok(data)
    }

    /// Opens a handle that can write.
    pub fn open_writer(&mut self, ino: Ino) {
        *self.writers.entry(ino).or_default() += 1;
    }

    /// Closes such a handle. The next commit includes the file's changes.
    pub fn close_writer(&mut self, ino: Ino) -> io::Result<()> {
        if let Some(count @ 2..) = self.writers.remove(&ino) {
            self.writers.insert(ino, count - 1);
        }
        self.publish(ino)
    }

    fn draft(&mut self, ino: Ino) -> io::Result<(&mut Draft, &mut Briefcase)> {
        let draft = match self.drafts.entry(ino) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(Draft::new(
                self.store.tree.get(self.inodes.path(ino)?)?.clone(),
            )),
        };
        Ok((draft, &mut self.store))
    }

    /// Writes to a file. The space is checked now, so that the commit does not run out.
    pub fn write(&mut self, ino: Ino, offset: u64, data: &[u8]) -> io::Result<()> {
        let end = offset
            .checked_add(data.len() as u64)
            .ok_or(ErrorKind::FileTooLarge)?;
        if self.buffered_bytes() >= BUFFERED_BYTES_MAX {
            for (&other, draft) in &mut self.drafts {
                draft.flush(
                    &mut self.store,
                    (other == ino).then_some(offset / CHUNK_BYTES),
                )?;
            }
        }
        let growth = self.draft(ino)?.0.growth(offset, end);
        self.make_space(growth)?;
        let (draft, store) = self.draft(ino)?;
        draft.write(&mut store.packs, offset, data)
    }

    /// Changes attributes.
    pub fn set_attr(&mut self, ino: Ino, change: SetAttr) -> io::Result<Attr> {
        if let Some(size) = change.size.filter(|size| size % CHUNK_BYTES > 0)
            && size < self.attr(ino)?.size
        {
            self.make_space(size % CHUNK_BYTES)?;
        }
        let (draft, store) = self.draft(ino)?;
        if let Some(size) = change.size {
            draft.truncate(&mut store.packs, size)?;
        }
        draft.node.mode = change.mode.map_or(draft.node.mode, stored_mode);
        draft.node.mtime_ns = change.mtime_ns.unwrap_or(draft.node.mtime_ns);
        if !self.writers.contains_key(&ino) || planted!("briefcase_commits_half_a_save") {
            self.publish(ino)?;
        }
        self.attr(ino)
    }

    /// Replaces the tree's version of a file with its draft.
    fn publish(&mut self, ino: Ino) -> io::Result<()> {
        if let (Entry::Occupied(mut draft), Ok(path)) =
            (self.drafts.entry(ino), self.inodes.path(ino))
        {
            draft.get_mut().flush(&mut self.store, None)?;
            self.store.tree.set(path, Some(draft.remove().node));
        }
        Ok(())
    }

    fn buffered_bytes(&self) -> u64 {
        self.drafts.values().map(Draft::buffered_bytes).sum()
    }

    fn make_space(&mut self, bytes: u64) -> io::Result<()> {
        let needed = bytes + self.buffered_bytes();
        self.store.check_space(needed).or_else(|_| {
            self.reclaim(true)?;
            self.store.check_space(needed)
        })
    }

    fn reclaim(&mut self, thorough: bool) -> io::Result<()> {
        let pinned: Vec<Digest> = self
            .drafts
            .values()
            .flat_map(|draft| draft.node.chunks.values().copied())
            .collect();
        self.unreclaimed = 0;
        self.store.reclaim(&pinned, thorough)
    }

    /// The capacity left for files.
    pub fn space(&mut self) -> io::Result<Space> {
        self.store.space()
    }

    /// Commits all names, all closed files, and the open files that `include` selects.
    pub fn commit(&mut self, include: impl Fn(Ino) -> bool) -> io::Result<()> {
        for ino in self.drafts.keys().copied().collect::<Vec<_>>() {
            if include(ino) || !self.writers.contains_key(&ino) {
                self.publish(ino)?;
            }
        }
        if self.store.tree.is_changed() {
            (self.idle_ticks, self.unreclaimed) = (0, self.unreclaimed.saturating_add(1));
            self.store.commit()?;
        }
        Ok(())
    }

    /// Commits closed files, and reclaims space now and then. Call it a few times a second.
    pub fn tick(&mut self) -> io::Result<()> {
        self.idle_ticks = self.idle_ticks.saturating_add(1);
        self.commit(|_| false)?;
        if self.unreclaimed >= RECLAIM_COMMITS
            || (self.unreclaimed > 0 && self.idle_ticks >= RECLAIM_IDLE_TICKS)
        {
            self.reclaim(false)?;
        }
        Ok(())
    }

    /// Commits everything, also open files, and releases the lock.
    pub fn close(mut self) -> io::Result<()> {
        if self.store.is_writable() {
            self.commit(|_| true)?;
            self.store.close()?;
        }
        Ok(())
    }
}
