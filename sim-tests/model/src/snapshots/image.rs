//! Reads a whole tree through a mount, and compares trees.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};

use bytes::Bytes;
use polyfs_schema::attr::{Attr, FileKind, Name};
use polyfs_schema::error::FsError;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::vfs::{Call, DirEntry, Handle, OpenFlags, Reply};

use super::cluster::{Cluster, Mount};
use crate::calls;

/// Nodes by their paths, such as `/a/b`. The root's path is empty.
pub(super) type Tree = BTreeMap<String, Node>;

/// The part of an inode that a writer can predict.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Node {
    pub(super) kind: FileKind,
    pub(super) mode: u16,
    /// Writers give each inode its own, so it identifies hard links.
    pub(super) uid: u32,
    pub(super) content: Bytes,
    pub(super) xattrs: BTreeMap<Name, Bytes>,
}

/// Content appears as runs of (byte, count).
impl Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            kind,
            mode,
            uid,
            content,
            xattrs,
        } = self;
        let runs: Vec<_> = content
            .chunk_by(u8::eq)
            .map(|run| (run[0], run.len()))
            .take(24)
            .collect();
        write!(f, "{kind:?} {mode:o} uid {uid} {runs:?} {xattrs:?}")
    }
}

/// The paths at which two maps differ.
pub(super) fn differing<'a, T: PartialEq>(
    one: &'a BTreeMap<String, T>,
    other: &'a BTreeMap<String, T>,
) -> impl Iterator<Item = &'a String> {
    let extra = other.keys().filter(|path| !one.contains_key(*path));
    one.keys()
        .filter(|path| one.get(*path) != other.get(*path))
        .chain(extra)
}

/// Describes the first difference, if there is one.
pub(super) fn difference<T: PartialEq + Debug>(
    expected: &BTreeMap<String, T>,
    found: &BTreeMap<String, T>,
) -> Option<String> {
    let path = differing(expected, found).next()?;
    Some(format!(
        "{path:?} is {:?}, not {:?}",
        found.get(path),
        expected.get(path)
    ))
}

pub(super) fn is_within(path: &str, dir: &str) -> bool {
    path.strip_prefix(dir)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// All that a mount shows.
#[derive(Default)]
pub(super) struct Image {
    pub(super) tree: Tree,
    attrs: BTreeMap<String, Attr>,
}

impl Image {
    pub(super) async fn read(files: Files<'_>) -> Result<Self, FsError> {
        let (mut image, mut pending) = (Self::default(), vec![(String::new(), files.mount.root)]);
        while let Some((path, ino)) = pending.pop() {
            let attr = files.attr(Call::GetAttr { ino }).await?;
            let mut content = Bytes::new();
            if attr.kind == FileKind::Directory {
                let entries = files.list(ino).await?.into_iter();
                pending.extend(
                    entries.map(|it| (format!("{path}/{}", it.name.escape_ascii()), it.ino)),
                );
            } else if attr.kind == FileKind::Symlink {
                content = files.data(Call::ReadLink { ino }).await?;
            } else if attr.kind == FileKind::Regular {
                let handle = files.open(ino, false).await?;
                content = files.read(ino, handle).await?;
                files.release(ino, handle).await?;
            }
            let (
                Attr {
                    kind, mode, uid, ..
                },
                xattrs,
            ) = (attr.clone(), files.xattrs(ino).await?);
            image.tree.insert(
                path.clone(),
                Node {
                    kind,
                    mode,
                    uid,
                    content,
                    xattrs,
                },
            );
            image.attrs.insert(path, attr);
        }
        Ok(image)
    }

    /// A size or link count that contradicts the tree.
    pub(super) fn inconsistency(&self) -> Option<String> {
        self.attrs.iter().find_map(|(path, attr)| {
            let children = self
                .attrs
                .iter()
                .filter(|(it, _)| it.rsplit_once('/').is_some_and(|(dir, _)| dir == path));
            let (size, links) = match attr.kind == FileKind::Directory {
                true => (
                    children.clone().count(),
                    2 + children
                        .filter(|(_, it)| it.kind == FileKind::Directory)
                        .count(),
                ),
                false => (
                    self.tree[path].content.len(),
                    self.attrs.values().filter(|it| it.ino == attr.ino).count(),
                ),
            };
            ((attr.size, attr.nlink as usize) != (size as u64, links))
                .then(|| format!("{path:?} has size {size} and {links} links, but shows {attr:?}"))
        })
    }

    pub(super) fn difference(&self, later: &Self) -> Option<String> {
        difference(&self.tree, &later.tree).or_else(|| difference(&self.attrs, &later.attrs))
    }

    /// A difference in what a clone must preserve.
    pub(super) fn difference_of_clone(&self, clone: &Self) -> Option<String> {
        let preserved = |image: &Self| -> BTreeMap<_, _> {
            image
                .attrs
                .iter()
                .map(|(path, it)| {
                    (
                        path.clone(),
                        (it.nlink, it.gid, it.rdev, it.atime, it.mtime),
                    )
                })
                .collect()
        };
        difference(&self.tree, &clone.tree)
            .or_else(|| difference(&preserved(self), &preserved(clone)))
    }
}

/// Calls on one mount, with typed results.
#[derive(Clone, Copy)]
pub(super) struct Files<'a> {
    pub(super) cluster: &'a dyn Cluster,
    pub(super) mount: Mount,
}

impl Files<'_> {
    pub(super) async fn call(self, call: Call) -> Result<Reply, FsError> {
        self.cluster.call(self.mount, call).await
    }

    async fn attr(self, call: Call) -> Result<Attr, FsError> {
        let Reply::Attr(attr) = self.call(call).await? else {
            panic!("expected attributes")
        };
        Ok(attr)
    }

    async fn data(self, call: Call) -> Result<Bytes, FsError> {
        let Reply::Data(data) = self.call(call).await? else {
            panic!("expected data")
        };
        Ok(data)
    }

    async fn handle(self, call: Call) -> Result<Handle, FsError> {
        let Reply::Opened(handle) = self.call(call).await? else {
            panic!("expected a handle")
        };
        Ok(handle)
    }

    pub(super) async fn resolve(self, path: &str) -> Result<Ino, FsError> {
        let mut dir = self.mount.root;
        for name in path.split('/').skip(1) {
            dir = self
                .attr(Call::Lookup {
                    dir,
                    name: name.into(),
                })
                .await?
                .ino;
        }
        Ok(dir)
    }

    /// A path's directory and last name.
    pub(super) async fn parent(self, path: &str) -> Result<(Ino, Name), FsError> {
        let (dir, name) = path.rsplit_once('/').expect("the path is not the root");
        Ok((self.resolve(dir).await?, name.into()))
    }

    pub(super) async fn open(self, ino: Ino, write: bool) -> Result<Handle, FsError> {
        self.handle(Call::Open {
            ino,
            flags: OpenFlags {
                write,
                ..OpenFlags::READ_WRITE
            },
        })
        .await
    }

    pub(super) async fn release(self, ino: Ino, handle: Handle) -> Result<(), FsError> {
        self.call(calls::release((ino, handle))).await.map(drop)
    }

    pub(super) async fn read(self, ino: Ino, handle: Handle) -> Result<Bytes, FsError> {
        // Not a divisor of the chunk size, so that some reads span two chunks.
        const SIZE: u32 = 600_000;
        let mut content = Vec::new();
        loop {
            let part = self
                .data(calls::read((ino, handle), content.len() as u64, SIZE))
                .await?;
            content.extend_from_slice(&part);
            if part.len() < SIZE as usize {
                return Ok(content.into());
            }
        }
    }

    async fn list(self, ino: Ino) -> Result<Vec<DirEntry>, FsError> {
        let (handle, mut all) = (
            self.handle(Call::OpenDir { ino }).await?,
            Vec::<DirEntry>::new(),
        );
        loop {
            let cookie = all.last().map_or(Cookie::START, |it| it.cookie);
            let call = Call::ReadDir {
                ino,
                handle,
                cookie,
                limit: 6,
                plus: self.mount.id.is_multiple_of(2),
            };
            match self.call(call).await? {
                Reply::Entries(entries) if !entries.is_empty() => all.extend(entries),
                _ => break,
            }
        }
        self.call(Call::ReleaseDir { handle }).await?;
        all.retain(|it| it.cookie > Cookie::DOT_DOT);
        Ok(all)
    }

    async fn xattrs(self, ino: Ino) -> Result<BTreeMap<Name, Bytes>, FsError> {
        let Reply::Names(names) = self.call(Call::ListXattr { ino }).await? else {
            panic!("expected names")
        };
        let mut all = BTreeMap::new();
        for name in names {
            all.insert(name.clone(), self.data(Call::GetXattr { ino, name }).await?);
        }
        Ok(all)
    }
}
