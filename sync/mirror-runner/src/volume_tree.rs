//! A volume as one side of a mirror.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind, Read};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use polyfs_mirror::sparse::{Dense, Sparse};
use polyfs_mirror::{
    Attributes, Capabilities, Entry, Inode, Kind, Remote, Rename, Space, Stability, TreePath,
    Upload, Version, Xattrs, sparse,
};
use polyfs_schema::attr::{Attr, FileKind, MODE_ALL, MODE_SGID, MODE_SUID, NewInode, SetAttr};
use polyfs_schema::limits::{CHUNK_BYTES, NAME_BYTES_MAX};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, FsStats, OpenFlags, RenameMode, Reply};
use polyfs_schema::volume::Quota;
use polyfs_transfer::volume::Admission;
use polyfs_transfer::volume::session::{OpenFile, unexpected};

use crate::reader::{FileReader, version};
use crate::session::{Session, if_present};

/// One more than the longest link target, so that the cluster refuses a longer one.
const LINK_BYTES_LIMIT: u64 = 4096;

/// The part of a volume that is read from a snapshot.
#[derive(Clone, Copy)]
pub(crate) enum Frozen<'a> {
    /// All of it. The volume must then not be written.
    Volume,
    /// These regular files.
    Files(&'a BTreeSet<TreePath>),
}

pub(crate) struct VolumeTree {
    live: Session,
    admission: Admission,
    /// The owner of the root, who gets incoming files that have none.
    default_owner: (u32, u32),
    /// Versions under which the content may have changed.
    rewritten: RwLock<BTreeSet<[u8; 16]>>,
    /// The snapshot that stands in for the whole volume.
    snapshot: RwLock<Option<Session>>,
    /// Files that are read from a snapshot, with their attributes there.
    frozen: RwLock<BTreeMap<Ino, (Session, Attr)>>,
    /// Files that changed while they were read.
    busy: Mutex<BTreeSet<TreePath>>,
    /// The client's count of lost deferred changes when the round began.
    known_losses: Mutex<u64>,
    /// Whether a file that changes during a read is noted for a snapshot. Otherwise the engine checks each read.
    uses_snapshots: AtomicBool,
}

impl VolumeTree {
    pub(crate) fn new(live: Session, admission: Admission) -> io::Result<Self> {
        let root = live.stat(live.root)?;
        Ok(Self {
            live,
            admission,
            default_owner: (root.uid, root.gid),
            rewritten: RwLock::default(),
            snapshot: RwLock::default(),
            frozen: RwLock::default(),
            busy: Mutex::default(),
            known_losses: Mutex::default(),
            uses_snapshots: AtomicBool::new(false),
        })
    }

    pub(crate) const fn session(&self) -> &Session {
        &self.live
    }

    /// Promises that the caller retries busy files with [`Self::freeze`]. It must come before the engine is created.
    pub(crate) fn use_snapshots(&self) {
        self.uses_snapshots.store(true, Ordering::Relaxed);
    }

    /// Makes the engine compare the files with these versions by content.
    pub(crate) fn set_rewritten(&self, versions: impl Iterator<Item = Version>) {
        *self.rewritten.write() = versions.map(|version| version.0).collect();
    }

    /// The files that have changed during a read since the last call.
    pub(crate) fn take_busy(&self) -> BTreeSet<TreePath> {
        std::mem::take(&mut self.busy.lock())
    }

    /// Shows files as they are in a snapshot, until [`Self::thaw`].
    pub(crate) fn freeze(&self, snapshot: &Session, files: Frozen<'_>) -> io::Result<()> {
        let Frozen::Files(paths) = files else {
            *self.snapshot.write() = Some(snapshot.clone());
            return Ok(());
        };
        for path in paths {
            if let Some(attr) =
                if_present(snapshot.lookup(path))?.filter(|it| it.kind == FileKind::Regular)
            {
                self.frozen
                    .write()
                    .insert(attr.ino, (snapshot.clone(), attr));
            }
        }
        Ok(())
    }

    pub(crate) fn thaw(&self) {
        *self.snapshot.write() = None;
        self.frozen.write().clear();
    }

    /// The session that reads go to.
    fn source(&self) -> Session {
        self.snapshot.read().as_ref().unwrap_or(&self.live).clone()
    }

    /// Removes the empty directories at and below `dir`, as far as possible.
    pub(crate) fn prune(&self, dir: &TreePath) {
        let children = self
            .list(dir)
            .into_iter()
            .flatten()
            .filter(|(_, entry)| entry.is_dir());
        for child in children.flat_map(|(name, _)| dir.join(name)) {
            self.prune(&child);
        }
        let _ = self.remove_dir(dir);
    }

    fn entry(&self, live: &Attr) -> Entry {
        let frozen = self.frozen.read();
        let attr = frozen.get(&live.ino).map_or(live, |(_, attr)| attr);
        let kind = match attr.kind {
            FileKind::Regular => Kind::File,
            FileKind::Directory => Kind::Directory,
            FileKind::Symlink => Kind::Symlink,
            _ => Kind::Special,
        };
        let version = version(attr);
        Entry {
            mtime_ns: attr
                .mtime
                .seconds
                .saturating_mul(1_000_000_000)
                .saturating_add(attr.mtime.nanos.into()),
            attributes: Attributes {
                mode: Some((attr.mode & MODE_ALL).into()),
                owner: Some((attr.uid, attr.gid)),
            },
            stability: match self.rewritten.read().contains(&version.0) {
                true => Stability::Volatile,
                false => Stability::Settled,
            },
            ..Entry::new(kind, attr.size, version)
        }
    }

    /// A refused write does not count: the fsync of its own file reports it.
    fn losses(&self) -> u64 {
        self.live.client.deferred_stats().losses
    }

    fn changed(&self, path: &TreePath) -> io::Error {
        // A further snapshot would show another instant.
        if self.snapshot.read().is_none() {
            self.busy.lock().insert(path.clone());
        }
        io::Error::new(ErrorKind::ResourceBusy, "the file is being written")
    }

    /// The engine cannot see a frozen file's latest changes, so it must not displace the file.
    fn check_not_frozen(&self, path: &TreePath) -> io::Result<()> {
        let frozen = self.frozen.read();
        if !frozen.is_empty()
            && if_present(self.live.lookup(path))?.is_some_and(|it| frozen.contains_key(&it.ino))
        {
            return Err(self.changed(path));
        }
        Ok(())
    }

    fn new_inode(&self, kind: FileKind, attributes: Attributes) -> NewInode {
        let (uid, gid) = attributes.owner.unwrap_or(self.default_owner);
        let mode = match kind {
            FileKind::Symlink => 0o777,
            FileKind::Directory => mode(attributes).unwrap_or(0o755),
            // Set-id bits must not pass to a substitute owner.
            _ if attributes.owner.is_none() => {
                mode(attributes).unwrap_or(0o644) & !(MODE_SUID | MODE_SGID)
            }
            _ => mode(attributes).unwrap_or(0o644),
        };
        NewInode {
            kind,
            mode,
            uid,
            gid,
            rdev: 0,
            target: Bytes::new(),
        }
    }

    /// Runs `create`, and again after removing what was in its way.
    fn replace<T>(&self, path: &TreePath, create: impl Fn() -> io::Result<T>) -> io::Result<T> {
        match create() {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                self.remove_file(path).and_then(|()| create())
            }
            result => result,
        }
    }

    fn write_link(
        &self,
        path: &TreePath,
        upload: &Upload,
        content: &mut dyn Read,
    ) -> io::Result<Attr> {
        let mut target = Vec::new();
        content.take(LINK_BYTES_LIMIT).read_to_end(&mut target)?;
        let new = NewInode {
            target: target.into(),
            ..self.new_inode(FileKind::Symlink, upload.attributes)
        };
        let (dir, name) = self.live.locate(path)?;
        let make = Call::Make { dir, name, new };
        self.replace(path, || self.live.start(make.clone()).attr())
    }

    fn write_file(
        &self,
        path: &TreePath,
        upload: &Upload,
        content: &mut dyn Sparse,
    ) -> io::Result<Attr> {
        let new = self.new_inode(FileKind::Regular, upload.attributes);
        let wanted = Attributes {
            mode: Some(new.mode.into()),
            owner: upload.attributes.owner,
        };
        let file = if upload.offset == 0 {
            let (dir, name) = self.live.locate(path)?;
            let flags = OpenFlags {
                exclusive: true,
                ..OpenFlags::READ_WRITE
            };
            let create = Call::Create {
                dir,
                name,
                new,
                flags,
            };
            self.replace(path, || self.live.create(create.clone()))?
        } else {
            let file = self.live.open(&self.live.lookup(path)?, true)?;
            resize(&file, upload.offset)?;
            file
        };
        append(&file, upload, content, &self.admission)?;
        // Writing clears set-id bits, and a set-group-ID directory overrides the group.
        self.apply(self.live.stat(file.ino)?, wanted)
    }

    fn apply(&self, mut attr: Attr, wanted: Attributes) -> io::Result<Attr> {
        let ino = attr.ino;
        let change = |set| {
            self.live
                .start(Call::SetAttr {
                    ino,
                    set,
                    size: None,
                    handle: None,
                })
                .attr()
        };
        if let Some((uid, gid)) = wanted.owner.filter(|owner| *owner != (attr.uid, attr.gid)) {
            attr = change(SetAttr {
                uid: Some(uid),
                gid: Some(gid),
                ..SetAttr::default()
            })?;
        }
        let mode = mode(wanted)
            .filter(|mode| *mode != attr.mode & MODE_ALL && attr.kind != FileKind::Symlink);
        if mode.is_some() {
            attr = change(SetAttr {
                mode,
                ..SetAttr::default()
            })?;
        }
        Ok(attr)
    }
}

pub(crate) fn mode(attributes: Attributes) -> Option<u16> {
    u16::try_from(attributes.mode? & u32::from(MODE_ALL)).ok()
}

fn resize(file: &OpenFile, size: u64) -> io::Result<()> {
    let call = Call::SetAttr {
        ino: file.ino,
        set: SetAttr::default(),
        size: Some(size),
        handle: Some(file.handle),
    };
    file.session.call(call).map(drop)
}

/// Writes `content` durably at the file's end. Pages of zeros become holes.
fn append(
    file: &OpenFile,
    upload: &Upload,
    content: &mut dyn Sparse,
    admission: &Admission,
) -> io::Result<()> {
    let (ino, handle) = (file.ino, file.handle);
    let (mut offset, mut ends_in_hole) = (upload.offset, false);
    loop {
        let hole = content.skip_hole(u64::MAX)?;
        (offset, ends_in_hole) = (offset + hole, ends_in_hole || hole > 0);
        let expected = upload.size.saturating_sub(offset).min(CHUNK_BYTES);
        let mut block = Vec::with_capacity(usize::try_from(expected).expect("at most one chunk"));
        let length = content.take(CHUNK_BYTES).read_to_end(&mut block)? as u64;
        if length == 0 {
            break;
        }
        let (extents, block) = (sparse::extents(offset, &block), Bytes::from(block));
        ends_in_hole = extents.last().is_none_or(|last| last.end < block.len());
        for extent in extents {
            admission(extent.len() as u64)?;
            file.session.call(Call::Write {
                ino,
                handle,
                offset: Some(offset + extent.start as u64),
                data: block.slice(extent),
                mapped: false,
            })?;
        }
        offset += length;
    }
    if ends_in_hole {
        resize(file, offset)?;
    }
    file.session
        .call(Call::Sync {
            ino,
            handle: Some(handle),
            data_only: false,
        })
        .map(drop)
}

impl Remote for VolumeTree {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            concurrency: 16,
            needs_identity: false,
            stable_reads: self.uses_snapshots.load(Ordering::Relaxed),
            ..Capabilities::default()
        }
    }

    fn begin(&self) -> io::Result<()> {
        *self.known_losses.lock() = self.losses();
        Ok(())
    }

    fn accepts(&self, path: &TreePath, _kind: Kind) -> io::Result<()> {
        if path.name().len() > NAME_BYTES_MAX {
            return Err(io::Error::new(
                ErrorKind::InvalidFilename,
                "the name is longer than 255 bytes",
            ));
        }
        Ok(())
    }

    fn list(&self, dir: &TreePath) -> io::Result<Vec<(Vec<u8>, Entry)>> {
        let mut entries = Vec::new();
        let unknown = Entry::new(Kind::Special, 0, Version::default());
        self.source().list(dir, |name, attr| {
            entries.push((name, attr.map_or(unknown, |it| self.entry(it))))
        })?;
        Ok(entries)
    }

    fn stat(&self, path: &TreePath) -> io::Result<Option<Entry>> {
        if path.components().any(|name| name.len() > NAME_BYTES_MAX) {
            return Ok(None);
        }
        Ok(if_present(self.source().lookup(path))?.map(|attr| self.entry(&attr)))
    }

    fn read(&self, path: &TreePath, entry: &Entry, offset: u64) -> io::Result<Box<dyn Read + '_>> {
        Ok(self.read_sparse(path, entry, offset)?)
    }

    fn read_sparse(
        &self,
        path: &TreePath,
        entry: &Entry,
        offset: u64,
    ) -> io::Result<Box<dyn Sparse + '_>> {
        let source = self.source();
        let found = source.lookup(path)?;
        let frozen = self.frozen.read().get(&found.ino).cloned();
        let (session, attr) = frozen.unwrap_or((source, found));
        let is_checked = self.uses_snapshots.load(Ordering::Relaxed);
        if is_checked && version(&attr) != entry.version {
            return Err(self.changed(path));
        }
        if attr.kind == FileKind::Symlink {
            let mut target =
                io::Cursor::new(session.start(Call::ReadLink { ino: attr.ino }).data()?);
            target.set_position(offset);
            return Ok(Box::new(Dense(target)));
        }
        let (file, path) = (session.open(&attr, false)?, path.clone());
        let on_change = is_checked.then_some(move || self.changed(&path));
        Ok(Box::new(FileReader::new(file, &attr, offset, on_change)))
    }

    fn write(&self, path: &TreePath, upload: &Upload, content: &mut dyn Read) -> io::Result<Entry> {
        self.write_sparse(path, upload, upload.size, &mut Dense(content))
    }

    fn stores_holes(&self) -> io::Result<bool> {
        Ok(true)
    }

    fn write_sparse(
        &self,
        path: &TreePath,
        upload: &Upload,
        _: u64,
        content: &mut dyn Sparse,
    ) -> io::Result<Entry> {
        let attr = match upload.kind {
            Kind::Symlink => self.write_link(path, upload, content)?,
            _ => self.write_file(path, upload, content)?,
        };
        Ok(self.entry(&attr))
    }

    fn create_dir(&self, path: &TreePath, attributes: Attributes) -> io::Result<()> {
        if path.is_root() {
            return Err(ErrorKind::AlreadyExists.into());
        }
        let ((dir, name), new) = (
            self.live.locate(path)?,
            self.new_inode(FileKind::Directory, attributes),
        );
        let made = self.live.start(Call::Make { dir, name, new }).attr()?;
        self.apply(made, attributes).map(drop)
    }

    fn set_attributes(&self, path: &TreePath, attributes: Attributes) -> io::Result<()> {
        self.apply(self.live.lookup(path)?, attributes).map(drop)
    }

    fn rename(&self, from: &TreePath, to: &TreePath, mode: Rename) -> io::Result<()> {
        self.check_not_frozen(from)?;
        self.check_not_frozen(to)?;
        let ((dir, name), (to_dir, to_name)) = (self.live.locate(from)?, self.live.locate(to)?);
        let mode = match mode {
            Rename::NoReplace => RenameMode::NoReplace,
            Rename::Replace => RenameMode::Replace,
            Rename::Exchange => RenameMode::Exchange,
        };
        self.live
            .call(Call::Rename {
                dir,
                name,
                to_dir,
                to_name,
                mode,
                victim: None,
            })
            .map(drop)
    }

    fn remove_file(&self, path: &TreePath) -> io::Result<()> {
        self.check_not_frozen(path)?;
        let (dir, name) = self.live.locate(path)?;
        self.live.call(Call::Unlink { dir, name }).map(drop)
    }

    fn remove_dir(&self, path: &TreePath) -> io::Result<()> {
        let (dir, name) = self.live.locate(path)?;
        self.live
            .call(Call::RemoveDir {
                dir,
                name,
                victim: None,
            })
            .map(drop)
    }

    fn xattrs(&self, path: &TreePath) -> io::Result<Xattrs> {
        let source = self.source();
        source.xattrs(source.lookup(path)?.ino)
    }

    fn set_xattr(&self, path: &TreePath, name: &[u8], value: Option<&[u8]>) -> io::Result<()> {
        self.live
            .set_xattr(self.live.lookup(path)?.ino, name, value)
    }

    fn inode(&self, path: &TreePath) -> io::Result<Option<Inode>> {
        let attr = self.source().lookup(path)?;
        Ok(Some(Inode::new(
            attr.ino.0,
            attr.nlink.into(),
            attr.allocated,
        )))
    }

    fn link(&self, from: &TreePath, to: &TreePath) -> io::Result<()> {
        let (ino, (to_dir, to_name)) = (self.live.lookup(from)?.ino, self.live.locate(to)?);
        self.live
            .call(Call::Link {
                ino,
                to_dir,
                to_name,
            })
            .map(drop)
    }

    fn space(&self) -> io::Result<Option<Space>> {
        let Reply::Stats(stats) = self.live.call(Call::StatFs)? else {
            return Err(unexpected());
        };
        let client = &self.live.client;
        let quota = client.volume_stats().map(|it| it.quota).unwrap_or_default();
        Ok(Some(space_of(stats, quota, client.writable_bytes())))
    }

    /// Content is durable once it is written. Names may be deferred, and any fsync commits all of them.
    fn sync(&self, _paths: &[TreePath]) -> io::Result<()> {
        self.live.call(Call::Sync {
            ino: self.live.root,
            handle: None,
            data_only: false,
        })?;
        // Another thread's fsync may have consumed the error.
        let losses = self.losses();
        if std::mem::replace(&mut *self.known_losses.lock(), losses) != losses {
            return Err(io::Error::other("the volume could not save some changes"));
        }
        Ok(())
    }
}

/// One full disk of three leaves statfs no free space. Writes still succeed, so the trash need not give way.
fn space_of(stats: FsStats, quota: Quota, writable_bytes: Option<u64>) -> Space {
    let free = writable_bytes.filter(|_| quota.bytes.is_none());
    let free = free.unwrap_or(stats.bytes_free);
    let used = stats.bytes_total.saturating_sub(stats.bytes_free);
    Space {
        files: (quota.files).map(|files| (files.saturating_sub(stats.inodes_used), files)),
        ..Space::new(free, used.saturating_add(free))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_quota_or_a_quorum_of_full_disks_leaves_no_space() {
        let stats = FsStats {
            bytes_total: 700,
            bytes_free: 0,
            inodes_used: 1,
        };
        let space = |bytes, writable| space_of(stats, Quota { bytes, files: None }, writable);
        assert_eq!(space(None, Some(9_000)), Space::new(9_000, 9_700));
        assert_eq!(space(Some(700), Some(9_000)), Space::new(0, 700));
        assert_eq!(space(None, None), Space::new(0, 700));
    }
}
