//! The briefcase as a transactional side of a mirror.

use std::io::{self, ErrorKind, Read};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use polyfs_mirror::sparse::{Dense, Sparse};
use polyfs_mirror::{
    self as mirror, Attributes, Capabilities, Entry, Remote, Rename, TreePath, Upload, Version,
    Writes,
};

use crate::content;
use crate::record::{CHUNK_BYTES, Digest, Kind, Node, stored_mode};
use crate::store::Briefcase;

pub(crate) struct BriefcaseRemote {
    pub(crate) store: Mutex<Briefcase>,
    was_full: AtomicBool,
}

impl BriefcaseRemote {
    pub(crate) fn new(store: Briefcase) -> Self {
        Self {
            store: Mutex::new(store),
            was_full: AtomicBool::new(false),
        }
    }

    /// Whether a change was refused for lack of space since the last call.
    pub(crate) fn take_was_full(&self) -> bool {
        self.was_full.swap(false, Ordering::Relaxed)
    }

    fn check_space(&self, store: &Briefcase, bytes: u64) -> io::Result<()> {
        store
            .check_space(bytes)
            .inspect_err(|_| self.was_full.store(true, Ordering::Relaxed))
    }

    /// Stores the content of `node`. About `new_bytes` of it are unlikely to be stored already.
    fn import(
        &self,
        node: &mut Node,
        source: &mut dyn Sparse,
        mut new_bytes: u64,
    ) -> io::Result<()> {
        let (mut hasher, mut chunk) = (mirror::Hasher::default(), Vec::new());
        loop {
            hasher.update_zeros(source.skip_hole(u64::MAX)?);
            let (index, rest) = content::locate(hasher.count(), CHUNK_BYTES);
            chunk.clear();
            chunk.resize(rest.start, 0);
            let length = source.take(rest.len() as u64).read_to_end(&mut chunk)?;
            hasher.update(&chunk[rest.start..]);
            if let Some((digest, stored)) = content::address(&chunk) {
                let mut store = self.store.lock();
                if !store.packs.contains(&digest) {
                    // A file that cannot fit must not take the space of those that can.
                    self.check_space(&store, new_bytes.max(stored.len() as u64))?;
                    // A failure of the medium concerns all files, and this kind ends the round.
                    store
                        .put_chunk(digest, stored)
                        .map_err(|error| io::Error::new(ErrorKind::NotConnected, error))?;
                }
                node.chunks.insert(index, digest);
                new_bytes = new_bytes.saturating_sub(stored.len() as u64);
            }
            if length < rest.len() {
                break;
            }
        }
        (node.size, node.hash) = (hasher.count(), Some(Digest(hasher.finalize())));
        Ok(())
    }
}

fn entry(node: &Node) -> Entry {
    // The version depends on the content alone, so it means the same in every copy of the briefcase.
    let mut layout = node.size.to_le_bytes().to_vec();
    for (index, digest) in &node.chunks {
        layout.extend(index.to_le_bytes());
        layout.extend(digest.0);
    }
    let kind = match node.kind {
        Kind::File => mirror::Kind::File,
        Kind::Directory => mirror::Kind::Directory,
        Kind::Symlink => mirror::Kind::Symlink,
    };
    Entry {
        mtime_ns: node.mtime_ns,
        attributes: Attributes {
            mode: (node.kind != Kind::Symlink).then_some(node.mode.into()),
            owner: None,
        },
        hash: node.hash.map(|digest| digest.0),
        ..Entry::new(kind, node.size, Version::of(&layout))
    }
}

struct Reader<'a> {
    store: &'a Mutex<Briefcase>,
    node: Node,
    offset: u64,
    /// The current chunk and its index. Concurrent readers would evict it from the shared cache.
    current: Option<(u64, crate::packs::Chunk)>,
}

impl Read for Reader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self
            .node
            .size
            .saturating_sub(self.offset)
            .min(buffer.len() as u64);
        let (index, range) = content::locate(self.offset, length);
        let chunk = match self.current.take() {
            Some((current, chunk)) if current == index => chunk,
            _ => content::load(&mut self.store.lock().packs, &self.node, index)?,
        };
        content::copy_out(&chunk, range.start, &mut buffer[..range.len()]);
        self.current = Some((index, chunk));
        self.offset += range.len() as u64;
        Ok(range.len())
    }
}

impl Sparse for Reader<'_> {
    fn skip_hole(&mut self, limit: u64) -> io::Result<u64> {
        let next = self.node.chunks.range(self.offset / CHUNK_BYTES..).next();
        let start = next.map_or(u64::MAX, |(index, _)| index.saturating_mul(CHUNK_BYTES));
        let skipped = start
            .min(self.node.size)
            .saturating_sub(self.offset)
            .min(limit);
        self.offset += skipped;
        Ok(skipped)
    }
}

impl Remote for BriefcaseRemote {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            writes: Writes::Transactional,
            concurrency: 1,
            needs_identity: false,
            stable_reads: true,
            ..Capabilities::default()
        }
    }

    fn list(&self, dir: &TreePath) -> io::Result<Vec<(Vec<u8>, Entry)>> {
        let tree = &self.store.lock().tree;
        tree.check_directory(dir)?;
        Ok(tree
            .children(dir)
            .map(|(path, node)| (path.name().to_vec(), entry(node)))
            .collect())
    }

    fn stat(&self, path: &TreePath) -> io::Result<Option<Entry>> {
        Ok(self.store.lock().tree.get(path).ok().map(entry))
    }

    fn read(&self, path: &TreePath, entry: &Entry, offset: u64) -> io::Result<Box<dyn Read + '_>> {
        Ok(self.read_sparse(path, entry, offset)?)
    }

    fn read_sparse(
        &self,
        path: &TreePath,
        expected: &Entry,
        offset: u64,
    ) -> io::Result<Box<dyn Sparse + '_>> {
        let node = self.store.lock().tree.get(path)?.clone();
        if entry(&node).version != expected.version {
            return Err(io::Error::other("the file has changed"));
        }
        Ok(Box::new(Reader {
            store: &self.store,
            node,
            offset,
            current: None,
        }))
    }

    fn write(&self, path: &TreePath, upload: &Upload, content: &mut dyn Read) -> io::Result<Entry> {
        self.write_sparse(path, upload, upload.size, &mut Dense(content))
    }

    fn stores_holes(&self) -> io::Result<bool> {
        Ok(true)
    }

    fn inode(&self, path: &TreePath) -> io::Result<Option<mirror::Inode>> {
        let chunks = self.store.lock().tree.get(path)?.chunks.len() as u64;
        Ok(Some(mirror::Inode::new(0, 1, chunks * CHUNK_BYTES)))
    }

    fn write_sparse(
        &self,
        path: &TreePath,
        upload: &Upload,
        data_bytes: u64,
        content: &mut dyn Sparse,
    ) -> io::Result<Entry> {
        let old = self.stat(path)?;
        if old.map(|old| old.version) != upload.replaces {
            return Err(ErrorKind::AlreadyExists.into());
        }
        let mode = upload
            .attributes
            .mode
            .or(old.and_then(|old| old.attributes.mode));
        let mut node = match upload.kind {
            mirror::Kind::Symlink => Node::new(Kind::Symlink, 0o777),
            _ => Node::new(Kind::File, mode.unwrap_or(0o644)),
        };
        self.import(
            &mut node,
            content,
            upload
                .size
                .saturating_sub(old.map_or(0, |old| old.size))
                .min(data_bytes),
        )?;
        let (mut store, written) = (self.store.lock(), entry(&node));
        store.tree.check_target(path, node.kind, true)?;
        if old.is_none() {
            self.check_space(&store, 0)?;
        }
        store.tree.set(path, Some(node));
        Ok(written)
    }

    fn create_dir(&self, path: &TreePath, attributes: Attributes) -> io::Result<()> {
        let mut store = self.store.lock();
        store.tree.check_target(path, Kind::Directory, false)?;
        self.check_space(&store, 0)?;
        store.tree.set(
            path,
            Some(Node::new(Kind::Directory, attributes.mode.unwrap_or(0o755))),
        );
        Ok(())
    }

    fn set_attributes(&self, path: &TreePath, attributes: Attributes) -> io::Result<()> {
        self.store.lock().tree.update(path, |node| {
            node.mode = attributes.mode.map_or(node.mode, stored_mode);
        })
    }

    fn rename(&self, from: &TreePath, to: &TreePath, mode: Rename) -> io::Result<()> {
        if mode == Rename::Exchange {
            return Err(ErrorKind::Unsupported.into());
        }
        self.store
            .lock()
            .tree
            .rename(from, to, mode == Rename::Replace)
            .map(drop)
    }

    fn remove_file(&self, path: &TreePath) -> io::Result<()> {
        self.store.lock().tree.remove(path, false).map(drop)
    }

    fn remove_dir(&self, path: &TreePath) -> io::Result<()> {
        self.store.lock().tree.remove(path, true).map(drop)
    }

    /// Changes become durable with the base.
    fn sync(&self, _paths: &[TreePath]) -> io::Result<()> {
        Ok(())
    }
}
