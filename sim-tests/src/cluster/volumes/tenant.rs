//! The tenants' workload, with its checks of isolation, accounting and quotas.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use futures::channel::oneshot;
use futures::future::join;
use polyfs_access::Access;
use polyfs_access::volume;
use polyfs_client::ClientConfig;
use polyfs_collections::SortedMap;
use polyfs_driver::{self as client, ClientHandle};
use polyfs_model::calls;
use polyfs_net::Runtime as _;
use polyfs_net::find::Finder;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::attr::{Attr, FileKind};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, RenameMode, Reply};
use polyfs_schema::volume::{Quota, ReleaseScope, Usage, VolumeError, VolumeInfo, VolumeOptions};

use crate::cluster::{POLL_INTERVAL, programs};
use crate::file::{self, File};
use crate::workload::ask;

/// Too large to be stored with the inode, so that a purge must free chunks too.
const FILE_BYTES: usize = 36 << 10;
/// Each directory's region may use up the rest of the quota while its leader cannot reach the master.
const DIRS: u64 = 2;
/// Reported usage must be exact after this many looks.
const LOOKS: u32 = 240;

type Cluster = Access<SimRuntime>;

/// Shared between the tenants and the test.
#[derive(Default)]
pub(super) struct Board {
    /// Begin no further volume.
    pub(super) stop: AtomicBool,
    /// The one volume that is left, once all others are purged.
    pub(super) kept: OnceLock<VolumeId>,
}

pub(super) async fn run_all(runtime: SimRuntime, waypoints: Vec<String>, board: Arc<Board>) {
    let access = loop {
        let finder = Finder::waypoints(runtime.clone(), waypoints.clone());
        match Access::outside(runtime.clone(), finder).await {
            Ok(access) => break access,
            Err(_) => runtime.sleep(POLL_INTERVAL).await,
        }
    };
    let unlimited = VolumeOptions::default();
    let mut neighbour = Tenant::create(&access, "neighbour", unlimited).await;
    neighbour.add_file().await.expect("there is no quota");
    let foreign = (
        neighbour.dirs[0],
        neighbour.lookup(neighbour.dirs[0], "0").await.ino,
    );
    let by_size = VolumeOptions {
        size: Some(315 << 10),
        ..unlimited
    };
    let by_files = VolumeOptions {
        files: Some(12),
        ..unlimited
    };
    join(
        cycle(&access, "size", by_size, foreign, &board),
        cycle(&access, "files", by_files, foreign, &board),
    )
    .await;
    while retry(|| volume::list(&access)).await.expect("listed").len() > 2 {
        runtime.sleep(POLL_INTERVAL).await;
    }
    neighbour.verify().await;
    neighbour.unmount().await;
    board.kept.get_or_init(|| neighbour.volume.id);
    std::future::pending().await
}

/// Takes volumes of one name through their whole life, at least once.
async fn cycle(
    access: &Cluster,
    name: &str,
    options: VolumeOptions,
    foreign: (Ino, Ino),
    board: &Board,
) {
    loop {
        let mut tenant = Tenant::create(access, name, options).await;
        tenant.fill().await;
        tenant.check_boundary(foreign).await;
        let refused = retry(|| volume::remove(access, name, true)).await;
        assert!(
            matches!(&refused, Err(VolumeError::Mounted { hosts, .. }) if hosts.len() == 1),
            "a mounted volume was removed: {refused:?}"
        );
        tenant.remove(false).await;
        assert!(
            mount(access, name).await.is_none(),
            "a removed volume was mounted"
        );
        let restored = retry(|| volume::restore(access, name, name)).await;
        assert_eq!(restored.map(|it| it.id), Ok(tenant.volume.id));
        tenant.client = mount(access, name).await.expect("it was restored");
        tenant.verify().await;
        tenant.make_room().await;
        tenant.verify().await;
        tenant.remove(true).await;
        if board.stop.load(Ordering::Acquire) {
            return;
        }
    }
}

/// Repeats a command until its outcome is known.
async fn retry<T, F: Future<Output = Result<T, VolumeError>>>(
    command: impl Fn() -> F,
) -> Result<T, VolumeError> {
    loop {
        match command().await {
            Err(VolumeError::Unavailable) => {}
            result => return result,
        }
    }
}

async fn mount(access: &Cluster, name: &str) -> Option<ClientHandle> {
    let config = ClientConfig {
        volume: name.into(),
        ..programs::client_config()
    };
    let (client, _) = client::open_through(access.clone(), config).await.ok()?;
    access.await_level().await;
    Some(client)
}

/// A mounted volume, and a model of what it holds.
struct Tenant {
    access: Cluster,
    volume: VolumeInfo,
    client: ClientHandle,
    dirs: Vec<Ino>,
    /// By directory and name. All tenants use the same names.
    files: SortedMap<(Ino, String), Vec<u8>>,
    next_name: usize,
}

impl Tenant {
    async fn create(access: &Cluster, name: &str, options: VolumeOptions) -> Self {
        let volume = retry(|| volume::create(access, name, &options))
            .await
            .expect("it is created");
        let client = mount(access, name).await.expect("a new volume is ready");
        let mut dirs = Vec::new();
        for number in 0..DIRS {
            let (dir, name, new) = (
                volume.id.root(),
                format!("d{number}").into(),
                file::new(FileKind::Directory),
            );
            dirs.push(attr(&client, Call::Make { dir, name, new }).await.ino);
        }
        Self {
            access: access.clone(),
            volume,
            client,
            dirs,
            files: SortedMap::new(),
            next_name: 0,
        }
    }

    async fn lookup(&self, dir: Ino, name: &str) -> Attr {
        attr(
            &self.client,
            Call::Lookup {
                dir,
                name: name.into(),
            },
        )
        .await
    }

    async fn add_file(&mut self) -> Result<(), FsError> {
        let (dir, name) = (
            self.dirs[self.next_name % self.dirs.len()],
            self.next_name.to_string(),
        );
        self.next_name += 1;
        self.write(dir, name).await
    }

    /// Creates or overwrites a file. A refused write leaves it as it was.
    async fn write(&mut self, dir: Ino, name: String) -> Result<(), FsError> {
        let content = self
            .access
            .runtime()
            .random()
            .to_le_bytes()
            .repeat(FILE_BYTES / 8);
        let file = File::open(&self.client, dir, &name).await?;
        let saved = file.save(0, content.clone()).await;
        file.close().await?;
        let stored = self.files.entry((dir, name)).or_default();
        saved.map(|()| *stored = content)
    }

    /// Writes until EDQUOT, which must come neither early nor much too late.
    async fn fill(&mut self) {
        let quota = self.volume.record.quota;
        let limit = quota.left(Usage::default());
        let fitting = limit.files.min(limit.bytes / FILE_BYTES as u64);
        let error = loop {
            if let Err(error) = self.add_file().await {
                break error;
            }
            assert!(
                self.files.len() as u64 <= (DIRS + 1) * fitting,
                "the quota is not enforced"
            );
            self.access.runtime().sleep(POLL_INTERVAL).await;
        };
        assert_eq!(error, FsError::QuotaExceeded);
        let left = quota.left(self.verify().await);
        assert!(
            left.files == 0 || left.bytes < FILE_BYTES as u64,
            "EDQUOT with {left:?} left"
        );
        self.write(self.dirs[0], "0".into())
            .await
            .expect("a full volume can be overwritten");
    }

    /// Deletes all files or lifts the quota; then a write succeeds again.
    async fn make_room(&mut self) {
        if self.volume.id.0.is_multiple_of(2) {
            for (dir, name) in std::mem::take(&mut self.files).into_keys() {
                ask(
                    &self.client,
                    Call::Unlink {
                        dir,
                        name: name.into(),
                    },
                )
                .await
                .expect("a full volume can be emptied");
            }
            self.verify().await;
        } else {
            let found = self.find().await;
            retry(|| volume::set_quota(&self.access, &found, Quota::default()))
                .await
                .expect("the quota is lifted");
        }
        while let Err(error) = self.add_file().await {
            assert_eq!(error, FsError::QuotaExceeded);
            self.access.runtime().sleep(POLL_INTERVAL).await;
        }
    }

    async fn check_boundary(&self, (their_dir, their_file): (Ino, Ino)) {
        let link = Call::Link {
            ino: their_file,
            to_dir: self.dirs[0],
            to_name: "theirs".into(),
        };
        let rename = calls::rename(
            (self.dirs[0], "0"),
            (their_dir, "ours"),
            RenameMode::NoReplace,
        );
        for call in [link, rename] {
            assert_eq!(
                ask(&self.client, call).await,
                Err(FsError::CrossVolume),
                "a name crossed volumes"
            );
        }
    }

    async fn find(&self) -> VolumeInfo {
        retry(|| volume::find(&self.access, &self.volume.record.name))
            .await
            .expect("it exists")
    }

    /// The tree equals the model, and the master and statfs come to report exactly its usage, which is returned.
    async fn verify(&self) -> Usage {
        let mut inodes = Vec::new();
        for ino in [&self.dirs[..], &[self.volume.id.root()]].concat() {
            inodes.push(attr(&self.client, Call::GetAttr { ino }).await);
        }
        let entries: u64 = inodes.iter().map(|dir| dir.size).sum();
        assert_eq!(entries, DIRS + self.files.len() as u64, "directory entries");
        for ((dir, name), content) in &self.files {
            inodes.push(self.lookup(*dir, name).await);
            let file = File::open(&self.client, *dir, name)
                .await
                .expect("a full volume's files open");
            assert!(
                file.content().await.as_ref() == Ok(content),
                "file {name} has changed"
            );
            file.close().await.expect("nothing was written");
        }
        assert!(inodes.iter().all(|inode| inode.volume == self.volume.id));
        let used = Usage {
            bytes: inodes.iter().map(|inode| inode.allocated).sum(),
            files: inodes.len() as u64,
        };
        let mut reported = [None; 2];
        for _ in 0..LOOKS {
            ask(&self.client, Call::StatFs).await.expect("statfs");
            reported = [
                self.client.volume_stats().map(|it| it.usage),
                Some(self.find().await.usage),
            ];
            if reported == [Some(used); 2] {
                return used;
            }
            self.access.runtime().sleep(POLL_INTERVAL).await;
        }
        panic!("wrong accounting: {used:?} is used, {reported:?} is reported");
    }

    async fn unmount(&self) {
        let (done, unmounted) = oneshot::channel();
        self.client
            .unmount(Box::new(move || done.send(()).unwrap_or(())));
        unmounted.await.expect("the client reports the unmount");
    }

    async fn remove(&self, now: bool) {
        self.unmount().await;
        loop {
            match retry(|| volume::remove(&self.access, &self.volume.record.name, now)).await {
                // An unmount during an outage leaves its session to expire.
                Err(VolumeError::Mounted { .. }) => {
                    let (id, scope) = (self.volume.id, ReleaseScope::AllHosts);
                    drop(volume::occupants::release_expired(&self.access, id, scope).await);
                    self.access.runtime().sleep(POLL_INTERVAL).await
                }
                Err(VolumeError::NotFound(_)) if now => return,
                result => return assert_eq!(result.map(|it| it.is_live()), Ok(false)),
            }
        }
    }
}

async fn attr(client: &ClientHandle, call: Call) -> Attr {
    match ask(client, call.clone()).await {
        Ok(Reply::Attr(attr)) => attr,
        other => panic!("{call:?} returned {other:?}"),
    }
}
