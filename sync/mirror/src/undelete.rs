//! A read-only view of a target in which the deleted files from its trash are back in their places.

use std::{
    io::{self, ErrorKind, Read},
    sync::Arc,
    time::Duration,
};

use polyfs_collections::{CompactSort as _, SortedMap};

use crate::{
    Attributes, Capabilities, Entry, Inode, Kind, Remote, Rename, TreePath, Upload, Version,
    Xattrs, access::Access, base, pass::unix_time, removed_dirs, trash, tree::control_dir,
};

/// The trash directories with deleted files and their ages, newest first. An age can be ten minutes too high.
pub fn deletions(target: &dyn Remote) -> io::Result<Vec<(Duration, TreePath)>> {
    groups(target, "deleted")
}

fn groups(target: &dyn Remote, wanted: &str) -> io::Result<Vec<(Duration, TreePath)>> {
    let (mut found, now) = (Vec::new(), unix_time());
    if !target.stat(&control_dir())?.is_some_and(|it| it.is_dir()) {
        return Ok(found);
    }
    for (name, entry) in target.list(&control_dir())? {
        if entry.is_dir() && name.starts_with(b"trash-") {
            let dir = control_dir().join(name)?;
            for (name, entry) in target.list(&dir)? {
                if let Some((label, time)) = trash::parse_name(&name)
                    && label == wanted
                    && entry.is_dir()
                {
                    found.push((now.saturating_sub(time), dir.join(&name)?));
                }
            }
        }
    }
    found.compact_sort_by(|a, b| (a.0, &b.1).cmp(&(b.0, &a.1)));
    Ok(found)
}

/// A target with the last deleted version of each file that it lacks.
pub struct Undeleted {
    target: Arc<dyn Remote>,
    /// Each added path's place in the trash, and its entry.
    added: SortedMap<TreePath, (TreePath, Entry)>,
    /// The extended attributes of added directories.
    xattrs: SortedMap<TreePath, Xattrs>,
}

impl Undeleted {
    /// Finds the files that were deleted `within` this time.
    pub fn open(target: Arc<dyn Remote>, within: Duration) -> io::Result<Self> {
        let mut view = Self {
            target,
            added: SortedMap::new(),
            xattrs: SortedMap::new(),
        };
        let limit = within.saturating_add(Duration::from_secs(trash::GROUP_SECONDS));
        view.begin()?;
        let result = deletions(&*view.target).and_then(|dirs| {
            dirs.into_iter()
                .filter(|(age, _)| *age <= limit)
                .try_for_each(|(_, dir)| view.add_tree(dir))
        });
        let result = result.and_then(|()| view.apply_notes());
        view.end();
        result.map(|()| view)
    }

    /// Gives each added directory the metadata that it had when it was last removed.
    fn apply_notes(&mut self) -> io::Result<()> {
        let mut notes = SortedMap::new();
        for (_, group) in groups(&*self.target, removed_dirs::LABEL)? {
            for (name, _) in self.target.list(&group)? {
                let note = group.join(&name)?;
                notes.entry(name).or_insert(note);
            }
        }
        for (path, (_, entry)) in self.added.iter_mut().filter(|(_, it)| it.1.is_dir()) {
            if let Some(note) = notes.get(removed_dirs::note_name(path).as_bytes()) {
                let Access { attributes, xattrs } = removed_dirs::read(&*self.target, note)?;
                entry.attributes.mode = attributes.mode.or(entry.attributes.mode);
                entry.attributes.owner = attributes.owner.or(entry.attributes.owner);
                self.xattrs.insert(path.clone(), xattrs);
            }
        }
        Ok(())
    }

    /// Where the target has a path.
    fn place<'a>(&'a self, path: &'a TreePath) -> &'a TreePath {
        self.added.get(path).map_or(path, |(place, _)| place)
    }

    fn add_tree(&mut self, top: TreePath) -> io::Result<()> {
        let mut stack = vec![(top, TreePath::root())];
        while let Some((trashed, dir)) = stack.pop() {
            for (name, listed) in self.target.list(&trashed)? {
                let (place, path) = (trashed.join(&name)?, dir.join(&name)?);
                let current = self.stat(&path)?;
                if listed.is_dir() && current.is_none_or(|it| it.is_dir()) {
                    if current.is_none() {
                        let entry = Entry::new(Kind::Directory, 0, Version::default());
                        self.added.insert(path.clone(), (place.clone(), entry));
                    }
                    stack.push((place, path));
                } else if current.is_none()
                    && let Some(entry) = self.target.stat(&place)?
                {
                    self.add_file(path, place, entry);
                }
            }
        }
        Ok(())
    }

    /// The attributes of a directory without a note follow from its files.
    fn add_file(&mut self, path: TreePath, place: TreePath, entry: Entry) {
        let readers = entry
            .attributes
            .mode
            .filter(|_| entry.kind == Kind::File)
            .unwrap_or(0)
            & 0o044;
        for dir in path.ancestors() {
            if let Some((_, Entry { attributes, .. })) = self.added.get_mut(&dir) {
                attributes.owner = attributes.owner.or(entry.attributes.owner);
                attributes.mode = Some(attributes.mode.unwrap_or(0o700) | readers | (readers >> 2));
            }
        }
        self.added.insert(path, (place, entry));
    }
}

fn read_only<T>() -> io::Result<T> {
    Err(ErrorKind::ReadOnlyFilesystem.into())
}

impl Remote for Undeleted {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            two_way: false,
            ..self.target.capabilities()
        }
    }

    fn begin(&self) -> io::Result<()> {
        self.target.begin()
    }

    fn end(&self) {
        self.target.end();
    }

    fn accepts(&self, path: &TreePath, kind: Kind) -> io::Result<()> {
        self.target.accepts(path, kind)
    }

    fn list(&self, dir: &TreePath) -> io::Result<Vec<(Vec<u8>, Entry)>> {
        let mut entries = if self.added.contains_key(dir) {
            Vec::new()
        } else {
            self.target.list(dir)?
        };
        let added = base::children(&self.added, dir);
        entries.extend(
            added.filter_map(|path| Some((path.name().to_vec(), self.added.get(&path)?.1))),
        );
        Ok(entries)
    }

    fn stat(&self, path: &TreePath) -> io::Result<Option<Entry>> {
        match self.added.get(path) {
            Some((_, entry)) => Ok(Some(*entry)),
            None => self.target.stat(path),
        }
    }

    fn read(&self, path: &TreePath, entry: &Entry, offset: u64) -> io::Result<Box<dyn Read + '_>> {
        self.target.read(self.place(path), entry, offset)
    }

    fn read_sparse(
        &self,
        path: &TreePath,
        entry: &Entry,
        offset: u64,
    ) -> io::Result<Box<dyn crate::sparse::Sparse + '_>> {
        self.target.read_sparse(self.place(path), entry, offset)
    }

    fn xattrs(&self, path: &TreePath) -> io::Result<Xattrs> {
        match self.added.get(path) {
            Some((_, entry)) if entry.is_dir() => {
                Ok(self.xattrs.get(path).cloned().unwrap_or_default())
            }
            _ => self.target.xattrs(self.place(path)),
        }
    }

    fn inode(&self, path: &TreePath) -> io::Result<Option<Inode>> {
        self.target.inode(self.place(path))
    }

    fn is_on_other_mount(&self, dir: &TreePath) -> io::Result<bool> {
        self.target.is_on_other_mount(self.place(dir))
    }

    fn write(&self, _: &TreePath, _: &Upload, _: &mut dyn Read) -> io::Result<Entry> {
        read_only()
    }

    fn create_dir(&self, _: &TreePath, _: Attributes) -> io::Result<()> {
        read_only()
    }

    fn set_attributes(&self, _: &TreePath, _: Attributes) -> io::Result<()> {
        read_only()
    }

    fn rename(&self, _: &TreePath, _: &TreePath, _: Rename) -> io::Result<()> {
        read_only()
    }

    fn remove_file(&self, _: &TreePath) -> io::Result<()> {
        read_only()
    }

    fn remove_dir(&self, _: &TreePath) -> io::Result<()> {
        read_only()
    }

    fn sync(&self, _: &[TreePath]) -> io::Result<()> {
        Ok(())
    }
}
