//! An inode of the reference filesystem: writes, truncation and visible attributes.
//!
//! The tree is implemented in [`super`].

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Index;
use std::sync::Arc;

use polyfs_schema::attr::{Attr, FileKind, MODE_ALL, MODE_GROUP_EXEC, MODE_SGID, MODE_SUID, Name};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{LockOwner, LockRange};

use crate::content::Content;
use crate::history::ClientId;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Node {
    pub(super) kind: FileKind,
    pub(super) mode: u16,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) nlink: u32,
    /// A temporary file that may get its first link.
    pub(super) linkable: bool,
    pub(super) parent: Ino,
    pub(super) entries: BTreeMap<Name, Ino>,
    pub(super) content: Content,
    /// Some writes were lost, so the content and size are unknown until the file is truncated to zero.
    pub(super) lost: bool,
    pub(super) target: Vec<u8>,
    pub(super) xattrs: BTreeMap<Name, Vec<u8>>,
    pub(super) locks: BTreeSet<(ClientId, LockOwner, LockRange)>,
}

/// The attributes that a local filesystem would promise. Times are checked elsewhere.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shown {
    pub(super) ino: Option<Ino>,
    pub(super) kind: FileKind,
    pub(super) mode: u16,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) nlink: u32,
    pub(super) size: Option<u64>,
}

impl Shown {
    pub(super) fn told(&self) -> String {
        let name = self.ino.map_or("anything".into(), |ino| format!("{ino:?}"));
        let size = self
            .size
            .map_or(String::new(), |size| format!("size {size}, "));
        let (kind, links, mode, uid) = (self.kind, self.nlink, self.mode, self.uid);
        format!("{name}: {kind:?}, links {links}, {size}mode {mode:o}, owner {uid}")
    }

    pub(super) fn is(&self, attr: &Attr) -> bool {
        self.ino.is_none_or(|ino| ino == attr.ino)
            && (self.kind, self.mode, self.uid, self.gid)
                == (attr.kind, attr.mode & MODE_ALL, attr.uid, attr.gid)
            && self.nlink == attr.nlink
            && self.size.is_none_or(|size| size == attr.size)
    }
}

impl Node {
    pub(super) fn new(kind: FileKind, parent: Ino) -> Self {
        Self {
            kind,
            mode: 0,
            uid: 0,
            gid: 0,
            nlink: if kind == FileKind::Directory { 2 } else { 1 },
            parent,
            entries: BTreeMap::new(),
            content: Content::default(),
            lost: false,
            linkable: false,
            target: Vec::new(),
            xattrs: BTreeMap::new(),
            locks: BTreeSet::new(),
        }
    }

    pub(super) fn write(&mut self, offset: u64, data: &[u8]) {
        if data.is_empty() {
            return;
        }
        if !self.lost {
            self.content.write(offset, data);
        }
        self.drop_set_id();
    }

    pub(super) fn resize(&mut self, size: u64) {
        self.lost &= size > 0;
        if !self.lost {
            self.content.resize(size);
        }
        self.drop_set_id();
    }

    /// Records that uncommitted writes were lost, and that it is unknown which took effect.
    pub(super) fn lose(&mut self) {
        if self.kind == FileKind::Regular {
            self.lost = true;
            self.content = Content::default();
        }
    }

    /// Clears the set-id bits, as an unprivileged write or a chown does (POSIX).
    pub(super) fn drop_set_id(&mut self) {
        if self.kind != FileKind::Directory {
            self.mode &= !MODE_SUID;
            if self.mode & MODE_GROUP_EXEC != 0 {
                self.mode &= !MODE_SGID;
            }
        }
    }
}

/// An inode and its cached hash, if any. A tree shares most of its inodes with its predecessor.
#[derive(Clone, Debug)]
struct Hashed {
    node: Node,
    hash: Option<u64>,
}

impl Hashed {
    fn of(node: Node) -> Arc<Self> {
        Arc::new(Self { node, hash: None })
    }

    fn hash_of_node(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.node.hash(&mut hasher);
        hasher.finish()
    }
}

impl PartialEq for Hashed {
    fn eq(&self, other: &Self) -> bool {
        self.node == other.node
    }
}

impl Eq for Hashed {}

impl PartialOrd for Hashed {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Hashed {
    fn cmp(&self, other: &Self) -> Ordering {
        self.node.cmp(&other.node)
    }
}

impl Hash for Hashed {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.hash.unwrap_or_else(|| self.hash_of_node()));
    }
}

/// All inodes. The checker's trees are copies of each other, and share their common inodes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Nodes(BTreeMap<Ino, Arc<Hashed>>);

impl Nodes {
    pub(super) fn of(ino: Ino, node: Node) -> Self {
        Self(BTreeMap::from([(ino, Hashed::of(node))]))
    }

    pub(super) fn get(&self, ino: &Ino) -> Option<&Node> {
        self.0.get(ino).map(|hashed| &hashed.node)
    }

    pub(super) fn get_mut(&mut self, ino: &Ino) -> Option<&mut Node> {
        let hashed = Arc::make_mut(self.0.get_mut(ino)?);
        hashed.hash = None;
        Some(&mut hashed.node)
    }

    /// Hashes the changed inodes, once for all later copies.
    pub(super) fn keep_hashes(&mut self) {
        for hashed in self.0.values_mut().filter(|hashed| hashed.hash.is_none()) {
            let hash = hashed.hash_of_node();
            Arc::make_mut(hashed).hash = Some(hash);
        }
    }

    pub(super) fn contains_key(&self, ino: &Ino) -> bool {
        self.0.contains_key(ino)
    }

    pub(super) fn insert(&mut self, ino: Ino, node: Node) {
        self.0.insert(ino, Hashed::of(node));
    }

    pub(super) fn remove(&mut self, ino: &Ino) -> Option<Node> {
        let hashed = self.0.remove(ino)?;
        Some(Arc::unwrap_or_clone(hashed).node)
    }

    /// The numbers of the inodes that match.
    pub(super) fn those(&self, fits: impl Fn(&Node) -> bool) -> Vec<Ino> {
        let those = self.0.iter().filter(|(_, hashed)| fits(&hashed.node));
        those.map(|(ino, _)| *ino).collect()
    }
}

impl Index<&Ino> for Nodes {
    type Output = Node;

    fn index(&self, ino: &Ino) -> &Node {
        self.get(ino).expect("an inode that is known")
    }
}
