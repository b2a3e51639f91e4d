//! Random changes to a tree, each of which is atomic even if its mount crashes.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use polyfs_schema::attr::FileKind;
use polyfs_schema::limits::{CHUNK_BYTES, PAGE_BYTES};
use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;

use super::image::{Node, Tree, is_within};

const NODES_MAX: usize = 8;
/// One is a prefix of the other, which the keys of old records must tell apart.
const XATTRS: [&str; 2] = ["user.a", "user.ab"];

/// A change at a path.
#[derive(Clone, Debug)]
pub(super) enum Change {
    Make(Node),
    Remove(FileKind),
    RenameTo(String),
    LinkTo(String),
    SetMode(u16),
    SetXattr(&'static str, Option<Bytes>),
    Edit(Edit),
}

/// A change of content.
#[derive(Clone, Debug)]
pub(super) enum Edit {
    /// Fills a range with a byte. The range crosses neither a chunk boundary nor the end of the file.
    Write(Range<usize>, u8),
    Punch(Range<usize>),
    Truncate(usize),
}

impl Edit {
    pub(super) fn draw(random: &mut ChaCha8Rng, size: usize, is_large: bool) -> Self {
        let unit = if random.random_ratio(1, 3) {
            PAGE_BYTES
        } else {
            1
        };
        let reach = PAGE_BYTES
            * if unit == 1 && random.random_ratio(1, 4) {
                1
            } else {
                5
            };
        let chunk = usize::try_from(CHUNK_BYTES).expect("a chunk fits in memory");
        let base = if is_large && random.random_ratio(1, 4) {
            chunk
        } else {
            0
        };
        let start = base + random.random_range(0..reach / unit) * unit;
        let end = start + random.random_range(1..=reach / unit / 2) * unit;
        let range = start..if start < size { end.min(size) } else { end };
        match random.random_range(0..12) {
            0 | 1 => Self::Truncate(start),
            2 if start < size => Self::Punch(range),
            3 if size >= chunk => Self::Punch(0..chunk),
            _ => Self::Write(range, random.random_range(1..=u8::MAX)),
        }
    }

    fn apply(&self, old: &[u8]) -> Bytes {
        let (size, range, byte) = match self {
            Self::Write(range, byte) => (old.len().max(range.end), range.clone(), *byte),
            Self::Punch(range) => (old.len(), range.clone(), 0),
            Self::Truncate(size) => (*size, 0..0, 0),
        };
        let (mut new, common) = (vec![0; size], size.min(old.len()));
        new[..common].copy_from_slice(&old[..common]);
        new[range].fill(byte);
        new.into()
    }
}

impl Change {
    /// A valid change to the tree of the directory `top`.
    pub(super) fn draw(
        random: &mut ChaCha8Rng,
        top: &str,
        tree: &Tree,
        is_large: bool,
    ) -> (String, Self) {
        if tree.is_empty() {
            return (top.into(), Self::make(random, FileKind::Directory));
        }
        loop {
            let [(path, node), (other, other_node)] = [(); 2].map(|()| {
                tree.iter()
                    .nth(random.random_range(0..tree.len()))
                    .expect("the index is in range")
            });
            let new = format!("{other}/{}", random.random_range(0..8));
            let is_free = other_node.kind == FileKind::Directory && !tree.contains_key(&new);
            let (may_grow, is_file) = (
                is_free && tree.len() < NODES_MAX,
                node.kind == FileKind::Regular,
            );
            let is_leaf = path != top && tree.keys().filter(|it| is_within(it, path)).count() == 1;
            let change = match random.random_range(0..32) {
                0..6 if may_grow => return (new, Self::make(random, FileKind::Regular)),
                6..8 if may_grow => return (new, Self::make(random, FileKind::Directory)),
                8 if may_grow => return (new, Self::make(random, FileKind::Symlink)),
                9..11 if may_grow && is_file => Self::LinkTo(new),
                11..13 if is_leaf => Self::Remove(node.kind),
                13..18 if is_free && !is_within(&new, path) => Self::RenameTo(new),
                18 if is_file && other_node.kind == node.kind && other_node.uid != node.uid => {
                    Self::RenameTo(other.clone())
                }
                19 if node.kind != FileKind::Symlink => {
                    Self::SetMode(random.random_range(0..=0o777))
                }
                20 if node.kind != FileKind::Symlink => {
                    let name = XATTRS[random.random_range(0..XATTRS.len())];
                    let sets = !node.xattrs.contains_key(name.as_bytes()) || random.random();
                    Self::SetXattr(
                        name,
                        sets.then(|| random.random::<u16>().to_string().into()),
                    )
                }
                21.. if is_file => Self::Edit(Edit::draw(random, node.content.len(), is_large)),
                _ => continue,
            };
            return (path.clone(), change);
        }
    }

    fn make(random: &mut ChaCha8Rng, kind: FileKind) -> Self {
        let content = if kind == FileKind::Symlink {
            "target"
        } else {
            ""
        }
        .into();
        Self::Make(Node {
            kind,
            mode: 0o777,
            uid: random.random_range(0..u32::MAX),
            content,
            xattrs: BTreeMap::new(),
        })
    }

    pub(super) fn apply(&self, path: &str, tree: &mut Tree) {
        let mut update = |change: &dyn Fn(&mut Node)| {
            let uid = tree[path].uid;
            tree.values_mut()
                .filter(|it| it.uid == uid)
                .for_each(change);
        };
        match self {
            Self::SetMode(mode) => update(&|node| node.mode = *mode),
            Self::SetXattr(name, Some(value)) => {
                update(&|node| drop(node.xattrs.insert((*name).into(), value.clone())))
            }
            Self::SetXattr(name, None) => update(&|node| drop(node.xattrs.remove(name.as_bytes()))),
            Self::Edit(edit) => update(&|node| node.content = edit.apply(&node.content)),
            Self::Make(node) => drop(tree.insert(path.into(), node.clone())),
            Self::Remove(_) => drop(tree.remove(path)),
            Self::LinkTo(to) => drop(tree.insert(to.clone(), tree[path].clone())),
            Self::RenameTo(to) => {
                let moved: Vec<_> = tree.extract_if(.., |it, _| is_within(it, path)).collect();
                tree.extend(
                    moved
                        .into_iter()
                        .map(|(old, node)| (old.replacen(path, to, 1), node)),
                );
            }
        }
    }
}
