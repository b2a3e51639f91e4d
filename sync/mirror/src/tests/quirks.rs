//! An in-memory target with the faults and habits of real ones.

use std::{
    io::{self, ErrorKind, Read},
    sync::Arc,
};

use parking_lot::Mutex;

use crate::{
    Attributes, Capabilities, Entry, Kind, Remote, Rename, Space, TreePath, Upload, Version,
    eviction::BLOCK_BYTES, memory::Memory,
};

/// What the target does differently. The default is nothing.
#[derive(Clone, Default)]
pub(super) struct Quirks {
    /// Listings show these names as others, which lookups also accept.
    pub aliases: Vec<(&'static str, &'static str)>,
    /// Listings outside the control directory end silently after this many entries.
    pub listing_limit: Option<usize>,
    /// Versions consist of size and mtime.
    pub has_weak_versions: bool,
    /// The number of nonempty files that fit. A large one then never does.
    pub capacity: Option<usize>,
    /// Whether the capacity is unknown until a write fails.
    pub hides_capacity: bool,
    /// Every path gets this user and group, as from a runner without privileges.
    pub forced_owner: Option<(u32, u32)>,
    /// Whether it poses as a volume.
    pub is_volume: bool,
    /// Reading, replacing or removing this path fails.
    pub broken: Option<(TreePath, ErrorKind)>,
    /// A directory, and the tree that is mounted on it.
    pub mount: Option<(TreePath, Arc<Memory>)>,
}

pub(super) struct Quirky {
    pub inner: Arc<Memory>,
    pub quirks: Arc<Mutex<Quirks>>,
}

/// Every entry of a tree, parents first, with the content of files and links.
pub(super) type Backup = Vec<(TreePath, Kind, Vec<u8>)>;

/// The tree must have no hook.
pub(super) fn back_up(tree: &Memory) -> Backup {
    let (mut backup, mut dirs) = (Vec::new(), vec![TreePath::root()]);
    while let Some(dir) = dirs.pop() {
        for (name, entry) in tree.list(&dir).unwrap() {
            let (path, mut content) = (dir.join(name).unwrap(), Vec::new());
            tree.read(&path, &entry, 0)
                .unwrap()
                .read_to_end(&mut content)
                .unwrap();
            dirs.extend(entry.is_dir().then(|| path.clone()));
            backup.push((path, entry.kind, content));
        }
    }
    backup
}

/// Copies a backup over the tree, after emptying it if it `deletes`.
pub(super) fn restore(tree: &Memory, backup: &Backup, deletes: bool) {
    tree.tick();
    for (path, ..) in back_up(tree).iter().filter(|_| deletes) {
        tree.delete(&path.to_string());
    }
    for (path, kind, content) in backup {
        match kind {
            Kind::File => tree.put(&path.to_string(), content),
            Kind::Symlink => tree.put_link(&path.to_string(), content),
            _ => {
                tree.put(&format!("{path}/placeholder"), b"");
                tree.delete(&format!("{path}/placeholder"));
            }
        }
    }
}

impl Quirky {
    fn quirks(&self) -> Quirks {
        self.quirks.lock().clone()
    }

    /// The tree that holds a path, and its stored name there.
    fn route(&self, path: &TreePath) -> (Arc<Memory>, TreePath) {
        let quirks = self.quirks();
        let stored = |name| {
            let alias = quirks.aliases.iter().find(|it| it.1.as_bytes() == name);
            alias.map_or(name, |it| it.0.as_bytes())
        };
        let build = |skipped| {
            path.components()
                .skip(skipped)
                .fold(TreePath::root(), |dir, name| {
                    dir.join(stored(name)).unwrap()
                })
        };
        match &quirks.mount {
            Some((point, tree)) if build(0).starts_with(point) => {
                (tree.clone(), build(point.components().count()))
            }
            _ => (self.inner.clone(), build(0)),
        }
    }

    fn route_unless_broken(&self, path: &TreePath) -> io::Result<(Arc<Memory>, TreePath)> {
        match self.quirks().broken {
            Some((broken, kind)) if broken == *path => Err(kind.into()),
            _ => Ok(self.route(path)),
        }
    }

    fn describe(&self, path: &TreePath, mut entry: Entry) -> Entry {
        entry.attributes.owner = self.quirks().forced_owner.or(entry.attributes.owner);
        if !self.quirks().has_weak_versions {
            return entry;
        }
        let version = if entry.is_dir() {
            // It stands for an mtime that changes with the directory's entries.
            let files = self
                .inner
                .files()
                .into_iter()
                .filter(|it| it.0.parent().as_ref() == Some(path));
            Version::of(format!("{:?}", Vec::from_iter(files)).as_bytes())
        } else {
            Version::of_numbers(&[
                entry.kind as u64,
                entry.size,
                entry.mtime_ns.cast_unsigned(),
            ])
        };
        Entry { version, ..entry }
    }

    fn used(&self) -> usize {
        let files = self
            .inner
            .files()
            .into_values()
            .chain(self.inner.trash().into_values());
        files.filter(|content| !content.is_empty()).count()
    }
}

impl Remote for Quirky {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            needs_identity: !self.quirks().is_volume,
            ..self.inner.capabilities()
        }
    }

    fn list(&self, dir: &TreePath) -> io::Result<Vec<(Vec<u8>, Entry)>> {
        let ((tree, stored), quirks) = (self.route(dir), self.quirks());
        let mut entries = tree.list(&stored)?;
        for (name, entry) in &mut entries {
            *entry = self.describe(&stored.join(&name)?, *entry);
            if let Some((_, alias)) = quirks.aliases.iter().find(|it| it.0.as_bytes() == name) {
                *name = alias.as_bytes().to_vec();
            }
        }
        entries.truncate(
            quirks
                .listing_limit
                .filter(|_| !dir.is_control())
                .unwrap_or(usize::MAX),
        );
        Ok(entries)
    }

    fn stat(&self, path: &TreePath) -> io::Result<Option<Entry>> {
        let (tree, path) = self.route(path);
        Ok(tree.stat(&path)?.map(|entry| self.describe(&path, entry)))
    }

    fn read(&self, path: &TreePath, entry: &Entry, offset: u64) -> io::Result<Box<dyn Read + '_>> {
        let (tree, path) = self.route_unless_broken(path)?;
        if Arc::ptr_eq(&tree, &self.inner) {
            return self.inner.read(&path, entry, offset);
        }
        Ok(Box::new(io::Cursor::new(io::read_to_string(
            tree.read(&path, entry, offset)?,
        )?)))
    }

    fn write(&self, path: &TreePath, upload: &Upload, content: &mut dyn Read) -> io::Result<Entry> {
        let (tree, path) = self.route_unless_broken(path)?;
        if upload.size > crate::transfer::LARGE_BYTES && self.quirks().capacity.is_some() {
            return Err(ErrorKind::StorageFull.into());
        }
        if upload.size > 0 && self.quirks().capacity.is_some_and(|it| self.used() >= it) {
            return Err(ErrorKind::StorageFull.into());
        }
        tree.write(&path, upload, content)
            .map(|entry| self.describe(&path, entry))
    }

    fn create_dir(&self, path: &TreePath, attributes: Attributes) -> io::Result<()> {
        let (tree, path) = self.route(path);
        tree.create_dir(&path, attributes)
    }

    fn set_attributes(&self, path: &TreePath, attributes: Attributes) -> io::Result<()> {
        let (tree, path) = self.route(path);
        tree.set_attributes(&path, attributes)
    }

    fn rename(&self, from: &TreePath, to: &TreePath, mode: Rename) -> io::Result<()> {
        let ((tree, from), (other, to)) = (
            self.route_unless_broken(from)?,
            self.route_unless_broken(to)?,
        );
        if !Arc::ptr_eq(&tree, &other) {
            return Err(ErrorKind::CrossesDevices.into());
        }
        tree.rename(&from, &to, mode)
    }

    fn remove_file(&self, path: &TreePath) -> io::Result<()> {
        let (tree, path) = self.route_unless_broken(path)?;
        tree.remove_file(&path)
    }

    fn remove_dir(&self, path: &TreePath) -> io::Result<()> {
        let (tree, path) = self.route(path);
        tree.remove_dir(&path)
    }

    fn sync(&self, paths: &[TreePath]) -> io::Result<()> {
        self.inner.sync(paths)
    }

    fn space(&self) -> io::Result<Option<Space>> {
        let (quirks, bytes) = (self.quirks(), |files: usize| files as u64 * BLOCK_BYTES);
        let capacity = quirks.capacity.filter(|_| !quirks.hides_capacity);
        Ok(capacity.map(|it| Space::new(bytes(it.saturating_sub(self.used())), bytes(it))))
    }

    fn is_on_other_mount(&self, dir: &TreePath) -> io::Result<bool> {
        Ok(!Arc::ptr_eq(&self.route(dir).0, &self.inner))
    }

    fn has_weak_versions(&self) -> bool {
        self.quirks().has_weak_versions
    }
}
