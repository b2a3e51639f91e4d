//! Turns a filesystem's tree into a stream: depth first, sorted by name, with each directory before its content.

use std::io::{self, Read};

use polyfs_collections::{CompactSort as _, SortedMap};

use crate::{Entry, EntryPath, Error, Kind, Loss, Metadata, Sink, Source};

/// A filesystem that a [`Walker`] reads. It never follows symbolic links.
pub(crate) trait Tree: Send {
    /// A name that has been listed.
    type Node;

    fn root(&self) -> io::Result<Self::Node>;
    /// A directory's entries in any order, without `.` and `..`.
    fn list(&self, directory: &Self::Node) -> io::Result<Vec<(Vec<u8>, Self::Node)>>;
    /// The identity of an inode that has several names and is not a directory.
    fn link_id(&self, node: &Self::Node) -> Option<(u64, u64)>;
    fn metadata(&self, node: &Self::Node) -> io::Result<Metadata>;
    /// The node's type, and a file's data.
    fn open(&self, node: &Self::Node) -> io::Result<(Kind, Box<dyn Read>)>;
}

pub(crate) struct Walker<T> {
    tree: T,
    /// Unless this is empty, only these paths are read, with their content and the directories that lead to them.
    selected: Vec<EntryPath>,
}

impl<T> Walker<T> {
    pub(crate) const fn new(tree: T, selected: Vec<EntryPath>) -> Self {
        Self { tree, selected }
    }

    fn includes(&self, path: &EntryPath) -> bool {
        let is_related = |it: &EntryPath| {
            it.names()
                .into_iter()
                .zip(path.names())
                .all(|(a, b)| a == b)
        };
        self.selected.is_empty() || self.selected.iter().any(is_related)
    }
}

impl<T: Tree> Source for Walker<T> {
    fn send_to(&mut self, sink: &mut dyn Sink) -> Result<(), Error> {
        let (tree, root) = (&self.tree, EntryPath::default());
        let mut missing = self.selected.clone();
        let mut pending = vec![(tree.root().map_err(Error::reading(&root))?, root)];
        let mut first_names = SortedMap::new();
        while let Some((node, path)) = pending.pop() {
            if !self.includes(&path) {
                continue;
            }
            missing.retain(|it| *it != path);
            let failed = Error::reading(&path);
            let first_name = tree
                .link_id(&node)
                .map(|id| &*first_names.entry(id).or_insert_with(|| path.clone()));
            let opened: io::Result<(Kind, Box<dyn Read>)> = match first_name {
                Some(first) if *first != path => {
                    Ok((Kind::HardLink(first.clone()), Box::new(io::empty())))
                }
                _ => tree.open(&node),
            };
            let ((kind, mut data), metadata) =
                match opened.and_then(|it| Ok((it, tree.metadata(&node)?))) {
                    Ok(found) => found,
                    Err(cause) => {
                        sink.skip(&path, Loss::Entry, cause)?;
                        continue;
                    }
                };
            let entry = Entry {
                path: path.clone(),
                kind,
                metadata,
            };
            sink.add(&entry, &mut data)?;
            if entry.kind == Kind::Directory {
                let skip = |cause| sink.skip(&path, Loss::Names, cause).map(|()| Vec::new());
                let mut children = tree.list(&node).or_else(skip)?;
                children.compact_sort_by(|a, b| b.0.cmp(&a.0));
                for (name, child) in children {
                    let joined = path.clone().join(&name).map_err(io::Error::other);
                    pending.push((child, joined.map_err(&failed)?));
                }
            }
        }
        let not_found = || io::Error::new(io::ErrorKind::NotFound, "no such file or directory");
        missing
            .pop()
            .map_or(Ok(()), |path| Err(Error::Read(path, not_found())))
    }
}
