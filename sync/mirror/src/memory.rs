//! An in-memory [`Remote`] for tests, with injected errors, concurrent users and power failures.

mod disk;

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind, Read},
    sync::Arc,
};

use parking_lot::Mutex;
use polyfs_collections::CompactCollect as _;

use self::disk::Disk;
use crate::{Attributes, Capabilities, Entry, Kind, Remote, Rename, TreePath, Upload, Writes};

/// The kind of storage to imitate. The default is a local POSIX filesystem.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traits {
    /// Writes are atomic and conditional, and all changes are durable at once, as on S3.
    pub atomic: bool,
    /// Timestamps advance only with [`Memory::tick`].
    pub coarse_clock: bool,
    /// Lookups ignore ASCII case.
    pub folds_case: bool,
    /// [`Rename::Exchange`] is unsupported.
    pub lacks_exchange: bool,
}

type Hook = dyn Fn(&str, &TreePath) -> io::Result<()> + Send + Sync;

/// A file tree in memory. Its inherent methods act as a user, whose changes are durable at once.
/// They panic on an invalid path.
#[derive(Default)]
pub struct Memory {
    traits: Traits,
    disk: Mutex<Disk>,
    hook: Mutex<Option<Arc<Hook>>>,
}

fn parse(path: &str) -> TreePath {
    TreePath::new(path).expect("a valid path")
}

impl Memory {
    /// An empty tree with the default traits.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty tree.
    #[must_use]
    pub fn with_traits(traits: Traits) -> Self {
        Self {
            traits,
            disk: Mutex::new(Disk::new(traits)),
            hook: Mutex::default(),
        }
    }

    /// Calls `hook` with the method's name before each call and each read, and with `"done"` after each change.
    /// Its error becomes the call's. It may act as a user.
    pub fn set_hook(
        &self,
        hook: impl Fn(&str, &TreePath) -> io::Result<()> + Send + Sync + 'static,
    ) {
        *self.hook.lock() = Some(Arc::new(hook));
    }

    /// Overwrites a file in place, or creates it and its parents after removing what is in the way.
    pub fn put(&self, path: &str, content: &[u8]) {
        self.disk.lock().put(&parse(path), Kind::File, content);
    }

    /// Like [`Self::put`], for a symbolic link.
    pub fn put_link(&self, path: &str, target: &[u8]) {
        self.disk.lock().put(&parse(path), Kind::Symlink, target);
    }

    /// Removes a path and its descendants.
    pub fn delete(&self, path: &str) {
        self.disk.lock().take_subtree(&parse(path));
    }

    /// Moves a path and its descendants, after removing what is in the way.
    pub fn move_to(&self, from: &str, to: &str) {
        self.disk.lock().move_subtree(&parse(from), &parse(to));
    }

    /// The files and links outside the control directory.
    #[must_use]
    pub fn files(&self) -> BTreeMap<TreePath, Vec<u8>> {
        self.disk
            .lock()
            .files()
            .filter(|(path, _)| !path.is_control())
            .compact_collect()
    }

    /// The files and links in the trash.
    #[must_use]
    pub fn trash(&self) -> BTreeMap<TreePath, Vec<u8>> {
        let in_trash = |path: &TreePath| {
            path.is_control()
                && path
                    .components()
                    .nth(1)
                    .is_some_and(|name| name.starts_with(b"trash-"))
        };
        self.disk
            .lock()
            .files()
            .filter(|(path, _)| in_trash(path))
            .compact_collect()
    }

    /// Advances a coarse clock.
    pub fn tick(&self) {
        self.disk.lock().tick();
    }

    /// Undoes the last `lost` unsynced changes of names, and garbles all unsynced content.
    pub fn lose_power(&self, lost: usize) {
        self.disk.lock().lose_power(lost);
    }

    /// The number of attempts to create an entry below a symbolic link.
    #[must_use]
    pub fn escapes(&self) -> u64 {
        self.disk.lock().escapes()
    }

    fn enter(&self, call: &str, path: &TreePath) -> io::Result<()> {
        let hook = self.hook.lock().clone();
        hook.map_or(Ok(()), |hook| hook(call, path))
    }

    fn change<T>(
        &self,
        call: &str,
        path: &TreePath,
        change: impl FnOnce(&mut Disk) -> io::Result<T>,
    ) -> io::Result<T> {
        self.enter(call, path)?;
        let result = change(&mut self.disk.lock())?;
        self.enter("done", path).map(|()| result)
    }
}

/// Reads an inode in a few pieces, so that a concurrent write can tear the result.
struct Reader<'a> {
    memory: &'a Memory,
    path: TreePath,
    inode: usize,
    position: usize,
}

impl Read for Reader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.memory.enter("read", &self.path)?;
        let disk = self.memory.disk.lock();
        let data = disk.data(self.inode);
        let count = data
            .get(self.position..)
            .unwrap_or_default()
            .take(data.len() as u64 / 2 + 1)
            .read(buffer)?;
        self.position += count;
        Ok(count)
    }
}

impl Remote for Memory {
    fn capabilities(&self) -> Capabilities {
        let writes = if self.traits.atomic {
            Writes::Atomic
        } else {
            Writes::Staged
        };
        // One thread keeps seeded runs reproducible.
        Capabilities {
            writes,
            concurrency: 1,
            ..Capabilities::default()
        }
    }

    fn list(&self, dir: &TreePath) -> io::Result<Vec<(Vec<u8>, Entry)>> {
        self.enter("list", dir)?;
        self.disk.lock().list(dir)
    }

    fn stat(&self, path: &TreePath) -> io::Result<Option<Entry>> {
        self.enter("stat", path)?;
        Ok(self.disk.lock().stat(path))
    }

    fn read(&self, path: &TreePath, _: &Entry, offset: u64) -> io::Result<Box<dyn Read + '_>> {
        self.enter("read", path)?;
        let disk = self.disk.lock();
        let (inode, position) = (
            disk.inode(path)?,
            usize::try_from(offset).map_err(io::Error::other)?,
        );
        // Within one tick no reader could detect a torn read, so there is none.
        if self.traits.coarse_clock {
            return Ok(Box::new(io::Cursor::new(
                disk.data(inode)
                    .get(position..)
                    .unwrap_or_default()
                    .to_vec(),
            )));
        }
        Ok(Box::new(Reader {
            memory: self,
            path: path.clone(),
            inode,
            position,
        }))
    }

    fn write(&self, path: &TreePath, upload: &Upload, content: &mut dyn Read) -> io::Result<Entry> {
        let mut data = Vec::new();
        let complete = content.read_to_end(&mut data);
        self.change("write", path, |disk| {
            if !self.traits.atomic {
                return complete.and(disk.write(path, upload, &data));
            }
            complete?;
            if disk.stat(path).map(|entry| entry.version) != upload.replaces {
                return Err(ErrorKind::AlreadyExists.into());
            }
            disk.write(path, upload, &data)
        })
    }

    fn create_dir(&self, path: &TreePath, attributes: Attributes) -> io::Result<()> {
        self.change("create_dir", path, |disk| match disk.stat(path) {
            Some(_) => Err(ErrorKind::AlreadyExists.into()),
            None => disk
                .write(
                    path,
                    &Upload {
                        kind: Kind::Directory,
                        attributes,
                        ..Upload::file(0)
                    },
                    &[],
                )
                .map(drop),
        })
    }

    fn set_attributes(&self, path: &TreePath, attributes: Attributes) -> io::Result<()> {
        self.change("set_attributes", path, |disk| {
            disk.set_attributes(path, attributes)
        })
    }

    fn rename(&self, from: &TreePath, to: &TreePath, mode: Rename) -> io::Result<()> {
        if mode == Rename::Exchange && self.traits.lacks_exchange {
            return Err(ErrorKind::Unsupported.into());
        }
        self.change("rename", to, |disk| disk.rename(from, to, mode))
    }

    fn remove_file(&self, path: &TreePath) -> io::Result<()> {
        self.change("remove_file", path, |disk| disk.remove(path, false))
    }

    fn remove_dir(&self, path: &TreePath) -> io::Result<()> {
        self.change("remove_dir", path, |disk| disk.remove(path, true))
    }

    fn sync(&self, paths: &[TreePath]) -> io::Result<()> {
        self.enter("sync", &TreePath::root())?;
        paths.iter().for_each(|path| self.disk.lock().sync(path));
        Ok(())
    }
}
