//! A real client on a machine of its own, and the calls that programs make through it.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use futures::future::join_all;
use polyfs_client::ClientConfig;
use polyfs_driver::{self as driver, ClientHandle, OpenClientError};
use polyfs_model::calls;
use polyfs_runtime_sim::Machine;
use polyfs_schema::attr::{Attr, FileKind, NewInode, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::limits::{PAGE_BYTES, WRITE_BACK_BYTES_MAX};
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::security::Principal;
use polyfs_schema::vfs::{
    AllocateMode, Call, Handle, LockKind, LockOwner, LockRange, OpenFlags, Outcome, RenameMode,
    Reply, SeekWhat,
};
use polyfs_sim_tests::cluster::testbed::Process;

use super::cluster::Cluster;
use super::feature::Feature;
use super::keeper::Keeper;
use super::model::{CHUNK, Edit, FileId, Found, Listing};

/// The number of pages that are tried in a chunk that returns EIO.
const PROBES: usize = 6;
/// The default of 30 s for each call that is bound to fail would take most of a run's time.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Half of the default timeout. Reading a volume with lost blocks takes less.
const LOST_BLOCKS_MAX: Duration = Duration::from_secs(15);
const WHOLE_FILE: LockRange = calls::range(0, u64::MAX, LockKind::Exclusive);
/// Longer than any fault, and than the session of a crashed writer.
const TAKEOVER_MAX: Duration = Duration::from_secs(60);
pub(super) const READ_ONLY: OpenFlags = OpenFlags {
    write: false,
    ..OpenFlags::READ_WRITE
};

/// A range of a file, and the result of reading it.
type Part = (Range<usize>, Result<Bytes, FsError>);

/// How a volume is mounted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode<'a> {
    Write,
    ReadOnly,
    Snapshot(&'a str),
}

#[derive(Clone, Copy)]
pub(super) struct OpenFile {
    pub(super) ino: Ino,
    handle: Handle,
}

/// Its machine loses power when it is dropped.
pub(super) struct Mount {
    cluster: Rc<Cluster>,
    process: Process,
    principal: Principal,
    pub(super) root: Ino,
    pub(super) machine: Machine,
    pub(super) client: ClientHandle,
}

fn new_inode(kind: FileKind, uid: FileId) -> NewInode {
    NewInode {
        kind,
        mode: 0o755,
        uid,
        gid: 0,
        rdev: 0,
        target: Bytes::new(),
    }
}

impl Mount {
    pub(super) async fn open(
        cluster: &Rc<Cluster>,
        principal: Principal,
        volume: &str,
        mode: Mode<'_>,
    ) -> Result<Self, OpenClientError> {
        let machine = cluster.idle_guests.borrow_mut().remove(0);
        let process = cluster.bed.start_process(&machine, principal);
        let config = ClientConfig {
            volume: volume.into(),
            read_only: mode == Mode::ReadOnly,
            write_back_bytes_max: WRITE_BACK_BYTES_MAX,
        };
        let snapshot = match mode {
            Mode::Snapshot(name) => Some(name.to_owned()),
            Mode::Write | Mode::ReadOnly => None,
        };
        let journal = cluster.journal.clone();
        let cache = (cluster.has(Feature::DiskCache)).then(|| cluster.disk_cache.clone());
        let opened = process.clone().run(|access| async move {
            let (opened, mark) = match snapshot {
                Some(name) => (
                    driver::open_snapshot(access.clone(), config, &name).await,
                    "snapshot read from the disk cache",
                ),
                None => (
                    driver::open_through(access.clone(), config).await,
                    "read from the disk cache",
                ),
            };
            if let (Some(cache), Ok((client, _))) = (cache, &opened) {
                cache.attach(&access, client.clone(), journal, mark);
            }
            opened
        });
        let (client, root) = opened.await.inspect_err(|_| release(cluster, &machine))?;
        Ok(Self {
            cluster: Rc::clone(cluster),
            process,
            principal,
            root,
            machine,
            client,
        })
    }

    /// A stale mount. `None` if the running nodes lack the volume's name or root.
    pub(super) async fn open_stale(cluster: &Rc<Cluster>, volume: &str) -> Option<Self> {
        let machine = cluster.idle_guests.borrow_mut().remove(0);
        let process = cluster.bed.start_process(&machine, Principal::Cluster);
        let config = ClientConfig {
            volume: volume.into(),
            read_only: true,
            write_back_bytes_max: WRITE_BACK_BYTES_MAX,
        };
        let opened = process.clone().run(|access| async move {
            let found = driver::StaleVolume::find(access, config.volume.clone())
                .await
                .ok()?;
            // Without the catalog the age is unknown, and `default` may name a replaced volume.
            found.staleness().horizon?;
            driver::open_stale(found, config).await.ok()
        });
        let Some((client, root)) = opened.await else {
            release(cluster, &machine);
            return None;
        };
        Some(Self {
            cluster: Rc::clone(cluster),
            process,
            principal: Principal::Cluster,
            root,
            machine,
            client,
        })
    }

    /// As [`Self::open`], but waits while another writer holds the volume, as `--wait` does.
    pub(super) async fn open_when_free(
        cluster: &Rc<Cluster>,
        principal: Principal,
        volume: &str,
        mode: Mode<'_>,
    ) -> Result<Self, OpenClientError> {
        let deadline = cluster.world().now() + TAKEOVER_MAX;
        loop {
            match Self::open(cluster, principal, volume, mode).await {
                Err(OpenClientError::Held { .. })
                    if mode == Mode::Write && cluster.world().now() < deadline => {}
                result => return result,
            }
            cluster.sleep_ms(500).await;
        }
    }

    pub(super) async fn unmount(self) {
        let (client, (done, unmounted)) = (self.client.clone(), oneshot::channel::<()>());
        let begin = |_| async move { client.unmount(Box::new(|| drop(done))) };
        self.process.clone().run(begin).await;
        let _ = unmounted.await;
    }

    /// Call before the first change.
    pub(super) async fn use_keeper(&self) -> Arc<Keeper> {
        let (client, keeper) = (self.client.clone(), Arc::new(Keeper::default()));
        let journal = Arc::clone(&keeper);
        let attach = |_| async move { client.use_journal(journal) };
        self.process.clone().run(attach).await;
        keeper
    }

    /// Kills the client's process, and lets another one commit the queue that the keeper has.
    pub(super) async fn crash_worker(mut self, volume: &str, keeper: &Arc<Keeper>) {
        self.machine.crash();
        let (records, journal) = (keeper.records(), Arc::clone(keeper));
        let config = ClientConfig {
            volume: volume.into(),
            read_only: false,
            write_back_bytes_max: WRITE_BACK_BYTES_MAX,
        };
        self.process = (self.cluster.bed).start_process(&self.machine, self.principal);
        let rescue = self.process.clone().run(|access| async move {
            let client =
                driver::rescue_through(&access, config, &records).expect("the records are intact");
            client.inherit_unconfirmed(&journal.unconfirmed());
            client.use_journal(journal);
            client.resume();
            client
        });
        self.client = rescue.await;
        self.unmount().await;
    }

    /// Shortens the timeout of all further calls, if some of them are bound to fail.
    pub(super) async fn shorten_timeout_if(&self, expects_failures: bool) {
        if expects_failures {
            self.set_timeout(Some(SHORT_TIMEOUT)).await;
        }
    }

    /// `None` is `--timeout never`.
    pub(super) async fn set_timeout(&self, timeout: Option<Duration>) {
        let client = self.client.clone();
        let set = move |_| async move { client.set_timeout(timeout) };
        self.process.clone().run(set).await;
    }

    /// The mount's connections, for requests beside its client.
    pub(super) fn process(&self) -> Process {
        self.process.clone()
    }

    async fn call(&self, call: Call) -> Outcome {
        let _pending = self.cluster.calls.begin(self.machine.name(), &call);
        let (client, (done, outcome)) = (self.client.clone(), oneshot::channel());
        let begin = |_| async move {
            client.call(call, Box::new(move |outcome| drop(done.send(outcome))));
        };
        self.process.clone().run(begin).await;
        outcome.await.expect("the client completes every call")
    }

    pub(super) async fn attr(&self, call: Call) -> Result<Attr, FsError> {
        match self.call(call).await? {
            Reply::Attr(attr) => Ok(attr),
            other => panic!("expected attributes: {other:?}"),
        }
    }

    /// What `df` offers.
    pub(super) async fn free_bytes(&self) -> u64 {
        match self.call(Call::StatFs).await {
            Ok(Reply::Stats(stats)) => stats.bytes_free,
            other => panic!("expected statistics: {other:?}"),
        }
    }

    async fn handle(&self, call: Call) -> Result<Handle, FsError> {
        match self.call(call).await? {
            Reply::Opened(handle) => Ok(handle),
            other => panic!("expected a handle: {other:?}"),
        }
    }

    async fn resolve(&self, path: &str) -> Result<Ino, FsError> {
        let mut dir = self.root;
        for name in path.split('/').skip(1) {
            let name = name.into();
            dir = self.attr(Call::Lookup { dir, name }).await?.ino;
        }
        Ok(dir)
    }

    /// The directory and the last component of a path.
    async fn parent(&self, path: &str) -> Result<(Ino, Vec<u8>), FsError> {
        let (dir, name) = path.rsplit_once('/').expect("a path starts with a slash");
        Ok((self.resolve(dir).await?, name.into()))
    }

    pub(super) async fn make_dir(&self, path: &str) -> Result<(), FsError> {
        let ((dir, name), new) = (self.parent(path).await?, new_inode(FileKind::Directory, 0));
        self.call(Call::Make { dir, name, new }).await.map(drop)
    }

    pub(super) async fn remove_dir(&self, path: &str) -> Result<(), FsError> {
        let ((dir, name), victim) = (self.parent(path).await?, None);
        (self.call(Call::RemoveDir { dir, name, victim }).await).map(drop)
    }

    pub(super) async fn unlink(&self, path: &str) -> Result<(), FsError> {
        let (dir, name) = self.parent(path).await?;
        self.call(Call::Unlink { dir, name }).await.map(drop)
    }

    /// The paths of a directory's entries, in the order of its listing.
    pub(super) async fn children(&self, path: &str) -> Result<Vec<String>, FsError> {
        let names = self.names(self.resolve(path).await?).await?;
        let paths = names
            .iter()
            .map(|it| format!("{path}/{}", it.escape_ascii()));
        Ok(paths.collect())
    }

    /// Waits for the exclusive lock on a whole file.
    pub(super) async fn lock(&self, file: OpenFile, owner: LockOwner) -> Result<(), FsError> {
        let (ino, lock, wait) = (file.ino, WHOLE_FILE, true);
        (self.call(calls::set_lock(ino, owner, lock, wait)).await).map(drop)
    }

    /// Takes a shared lock on a whole file, without waiting for its holder.
    pub(super) async fn try_share(&self, file: OpenFile, owner: LockOwner) -> Result<(), FsError> {
        let lock = LockRange {
            kind: LockKind::Shared,
            ..WHOLE_FILE
        };
        let (ino, wait) = (file.ino, false);
        let call = calls::set_lock(ino, owner, lock, wait);
        self.call(call).await.map(drop)
    }

    /// Whether any program has a lock on the file.
    pub(super) async fn is_locked(&self, ino: Ino) -> Result<bool, FsError> {
        let (owner, lock) = (LockOwner(0), WHOLE_FILE);
        let reply = self.call(Call::TestLock { ino, owner, lock }).await?;
        Ok(matches!(reply, Reply::Lock(Some(_))))
    }

    pub(super) async fn unlock(&self, file: OpenFile, owner: LockOwner) -> Result<(), FsError> {
        let (ino, start, end) = (file.ino, 0, u64::MAX);
        (self.call(calls::unlock(ino, owner, start, end)).await).map(drop)
    }

    pub(super) async fn create(&self, path: &str, id: FileId) -> Result<OpenFile, FsError> {
        let (dir, name) = self.parent(path).await?;
        let call = Call::Create {
            dir,
            name,
            new: new_inode(FileKind::Regular, id),
            flags: OpenFlags::READ_WRITE,
        };
        match self.call(call).await? {
            Reply::Created(Attr { ino, .. }, handle) => Ok(OpenFile { ino, handle }),
            other => panic!("expected a new file: {other:?}"),
        }
    }

    async fn open_inode(&self, ino: Ino, flags: OpenFlags) -> Result<OpenFile, FsError> {
        let handle = self.handle(Call::Open { ino, flags }).await?;
        Ok(OpenFile { ino, handle })
    }

    pub(super) async fn open_file(&self, path: &str) -> Result<OpenFile, FsError> {
        self.open_with(path, OpenFlags::READ_WRITE).await
    }

    pub(super) async fn open_with(
        &self,
        path: &str,
        flags: OpenFlags,
    ) -> Result<OpenFile, FsError> {
        self.open_inode(self.resolve(path).await?, flags).await
    }

    pub(super) async fn seek_data(&self, OpenFile { ino, handle }: OpenFile) -> Outcome {
        let (offset, what) = (0, SeekWhat::Data);
        self.call(Call::Seek {
            ino,
            handle,
            offset,
            what,
        })
        .await
    }

    pub(super) async fn fsync(&self, file: OpenFile) -> Result<(), FsError> {
        let call = calls::fsync(file.ino, Some(file.handle));
        self.call(call).await.map(drop)
    }

    pub(super) async fn sync_root(&self) -> Result<(), FsError> {
        let call = Call::Sync {
            ino: self.root,
            handle: None,
            data_only: false,
        };
        self.call(call).await.map(drop)
    }

    pub(super) async fn close(&self, OpenFile { ino, handle }: OpenFile) -> Result<(), FsError> {
        let owner = LockOwner(1);
        let flushed = self.call(Call::Flush { ino, handle, owner }).await;
        let owner = None;
        let released = self.call(Call::Release { ino, handle, owner }).await;
        flushed.and(released).map(drop)
    }

    /// Changes an open file, without an fsync.
    pub(super) async fn apply(
        &self,
        OpenFile { ino, handle }: OpenFile,
        path: &str,
        edit: &Edit,
    ) -> Result<(), FsError> {
        let write = |offset, data: &Bytes| calls::write((ino, handle), offset, data.clone());
        let call = match edit {
            Edit::Create(_) => return Ok(()),
            Edit::Write(offset, data) => write(Some(*offset as u64), data),
            Edit::Pages(pages) => {
                for (offset, data) in pages {
                    self.call(write(Some(*offset as u64), data)).await?;
                }
                return Ok(());
            }
            Edit::Append(data) => write(None, data),
            Edit::Punch(range) => calls::allocate(
                (ino, handle),
                range.start as u64,
                range.len() as u64,
                AllocateMode::Punch,
            ),
            Edit::Truncate(size) => Call::SetAttr {
                ino,
                set: SetAttr::default(),
                size: Some(*size as u64),
                handle: Some(handle),
            },
            Edit::Rename(to) => {
                let ((dir, name), (to_dir, to_name)) =
                    (self.parent(path).await?, self.parent(to).await?);
                Call::Rename {
                    dir,
                    name,
                    to_dir,
                    to_name,
                    mode: RenameMode::NoReplace,
                    victim: None,
                }
            }
            Edit::Delete => return self.unlink(path).await,
        };
        self.call(call).await.map(drop)
    }

    /// Opens or creates a file, edits it, syncs it and closes it.
    pub(super) async fn save(
        &self,
        path: &str,
        id: FileId,
        edits: &[Edit],
    ) -> Result<Ino, FsError> {
        let (file, edits) = match edits {
            [Edit::Create(_), ..] => (self.create(path, id).await?, edits),
            [Edit::Truncate(0), rest @ ..] if !rest.is_empty() => {
                let flags = OpenFlags {
                    truncate: true,
                    ..OpenFlags::READ_WRITE
                };
                (self.open_with(path, flags).await?, rest)
            }
            _ => (self.open_file(path).await?, edits),
        };
        let saved = async {
            for edit in edits {
                self.apply(file, path, edit).await?;
            }
            self.fsync(file).await
        };
        saved.await.and(self.close(file).await).map(|()| file.ino)
    }

    /// Reads every directory and file.
    pub(super) async fn list(&self) -> Listing {
        let (mut listing, mut files) = (Listing::default(), Vec::new());
        let root = self.attr(Call::GetAttr { ino: self.root }).await;
        let mut pending = vec![(String::new(), root)];
        while let Some((path, attr)) = pending.pop() {
            let visited = async {
                let attr = attr?;
                listing.allocated += attr.allocated;
                if attr.kind != FileKind::Directory {
                    files.push((path.clone(), attr));
                    return Ok(());
                }
                listing.dirs.insert(path.clone());
                for name in self.names(attr.ino).await? {
                    let (dir, child) = (attr.ino, format!("{path}/{}", name.escape_ascii()));
                    pending.push((child, self.attr(Call::Lookup { dir, name }).await));
                }
                Ok::<_, FsError>(())
            };
            if let Err(error) = visited.await {
                listing.errors.push((path, error));
            }
        }
        files.sort_by(|one, other| one.0.cmp(&other.0));
        let began = self.cluster.world().now();
        let contents = join_all(files.iter().map(|(_, attr)| self.read_file(attr))).await;
        let elapsed = self.cluster.world().now().saturating_sub(began);
        if self.cluster.may_lack_shards.get() && elapsed > LOST_BLOCKS_MAX {
            (self.cluster.journal).violation(format!("slow reads after recover: {elapsed:?}"));
        }
        for ((path, attr), content) in files.into_iter().zip(contents) {
            match content {
                Ok(found) => (listing.files.entry(attr.uid).or_insert(found).paths).push(path),
                Err(error) => listing.errors.push((path, error)),
            }
        }
        listing
    }

    async fn names(&self, ino: Ino) -> Result<Vec<Vec<u8>>, FsError> {
        let handle = self.handle(Call::OpenDir { ino }).await?;
        let (mut names, mut cookie) = (Vec::new(), Cookie::START);
        loop {
            let call = Call::ReadDir {
                ino,
                handle,
                cookie,
                limit: 100,
                plus: self.cluster.one_in(2),
            };
            let Reply::Entries(entries) = self.call(call).await? else {
                panic!("expected entries");
            };
            let Some(last) = entries.last() else { break };
            cookie = last.cookie;
            names.extend(entries.into_iter().map(|it| it.name));
        }
        self.call(Call::ReleaseDir { handle }).await?;
        names.retain(|name| name != b"." && name != b"..");
        Ok(names)
    }

    async fn read_file(&self, attr: &Attr) -> Result<Found, FsError> {
        let size = usize::try_from(attr.size).expect("files are small");
        let mut found = Found {
            paths: Vec::new(),
            ino: attr.ino,
            size,
            parts: Vec::new(),
            failed: Vec::new(),
        };
        let file = self.open_inode(attr.ino, READ_ONLY).await?;
        let chunks = (0..size)
            .step_by(CHUNK)
            .map(|start| start..size.min(start + CHUNK));
        for parts in join_all(chunks.map(|chunk| self.read_chunk(file, chunk))).await {
            for (range, result) in parts? {
                match result {
                    Ok(bytes) => found.parts.push((range.start, bytes)),
                    Err(FsError::Io) => found.failed.push(range),
                    Err(error) => return Err(error),
                }
            }
        }
        self.close(file).await.map(|()| found)
    }

    pub(super) async fn read(&self, file: OpenFile, range: Range<usize>) -> Result<Bytes, FsError> {
        let call = calls::read(
            (file.ino, file.handle),
            range.start as u64,
            range.len().try_into().expect("a read is within a chunk"),
        );
        match self.call(call).await? {
            Reply::Data(bytes) if bytes.len() == range.len() => Ok(bytes),
            _ => panic!("short read: {range:?} of {:?}", file.ino),
        }
    }

    /// Reads a chunk. If that fails, it tries evenly spaced pages instead, from the first to the last.
    async fn read_chunk(&self, file: OpenFile, chunk: Range<usize>) -> Result<Vec<Part>, FsError> {
        let whole = self.read(file, chunk.clone()).await;
        if whole != Err(FsError::Io) {
            return Ok(vec![(chunk, whole)]);
        }
        let direct = OpenFlags {
            direct: true,
            ..READ_ONLY
        };
        let file = self.open_inode(file.ino, direct).await?;
        let last = (chunk.len() - 1) / PAGE_BYTES;
        let mut pages: Vec<_> = (0..PROBES)
            .map(|probe| chunk.start + last * probe / (PROBES - 1) * PAGE_BYTES)
            .map(|start| start..chunk.end.min(start + PAGE_BYTES))
            .collect();
        pages.dedup();
        let results = join_all(pages.iter().map(|page| self.read(file, page.clone()))).await;
        let mut parts = Vec::from_iter(pages.into_iter().zip(results));
        if parts.iter().all(|(_, result)| result.is_ok()) {
            parts.push((chunk, whole));
        }
        self.close(file).await.map(|()| parts)
    }
}

fn release(cluster: &Cluster, machine: &Machine) {
    machine.crash();
    cluster.calls.remove_mount(machine.name());
    cluster.idle_guests.borrow_mut().push(machine.clone());
}

impl Drop for Mount {
    fn drop(&mut self) {
        // The simulation cannot be used while it unwinds.
        if !std::thread::panicking() {
            release(&self.cluster, &self.machine);
        }
    }
}
