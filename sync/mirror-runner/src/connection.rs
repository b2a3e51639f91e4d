//! Access to one volume from blocking code. The executor runs on its own thread, which also catches signals.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use polyfs_access::snapshot;
use polyfs_access::volume::allowance::{Allowance, Shortage};
use polyfs_access::volume::identity::Identities;
use polyfs_access::volume::{self, succession};
use polyfs_cli_support::{output, signals};
use polyfs_client::ClientConfig;
use polyfs_connect::client::{self, Opening};
use polyfs_connect::cluster::{self, ClusterAccess, ClusterAddress};
use polyfs_connect::open_files;
use polyfs_mirror::Remote;
use polyfs_net::runtime::Runtime as _;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::mirror::{MirrorKey, MirrorReply, MirrorRequest};
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;
use polyfs_schema::volume::VolumeInfo;
use polyfs_schema::volume::identity::{NamedVolume, VolumeIdentity};
use polyfs_transfer::volume::Admission;
use tokio::runtime::Handle;

use crate::progress::Progress;
use crate::session::Session;
use crate::volume_tree::{Frozen, VolumeTree};

/// Covers an election.
const OPEN_TIMEOUT: Duration = Duration::from_secs(12);
/// After a signal, a stuck call may delay the exit this long. Exiting is safe at any point.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const WRITE_BACK_BYTES_MAX: usize = 32 << 20;

/// Keeps incoming files out of the space that applications need.
fn admission(executor: Handle, access: ClusterAccess, volume: VolumeId) -> Admission {
    let allowance = Allowance::default();
    Arc::new(move |bytes| {
        let acquired = executor.block_on(allowance.acquire(&access, volume, bytes));
        acquired.map_err(|Shortage { node, .. }| {
            let text = format!(
                "no space left beside the margin that each node keeps for applications; the fullest node is {node}"
            );
            // Not `StorageFull`, at which the mirror would empty its trash.
            std::io::Error::other(text)
        })
    })
}

/// A session on a volume, which ends when this is dropped.
pub struct Connection {
    executor: Handle,
    access: ClusterAccess,
    config: ClientConfig,
    volume: VolumeIdentity,
    history: String,
    tree: Arc<VolumeTree>,
    stopping: Arc<AtomicBool>,
}

impl Connection {
    /// Connects. From then on, Ctrl-C and SIGTERM cancel the rounds that [`Self::progress`] observes.
    pub fn open(address: ClusterAddress, volume: &str, writable: bool) -> anyhow::Result<Self> {
        open_files::raise_limit();
        let runtime = polyfs_runtime_tokio::executor()?;
        let executor = runtime.handle().clone();
        std::thread::Builder::new()
            .name("executor".into())
            .spawn(move || runtime.block_on(std::future::pending::<()>()))?;
        let config = ClientConfig {
            volume: volume.into(),
            read_only: !writable,
            write_back_bytes_max: WRITE_BACK_BYTES_MAX,
        };
        let (access, session, end) = executor.block_on(async {
            let access = cluster::reach(address).await?;
            let open = async || open_session(client::open(access.clone(), config.clone())).await;
            let session = client::wait_for_volume(Some(std::time::Instant::now()), open).await?;
            access.await_level().await;
            anyhow::Ok((access, session, signals::listen()?))
        })?;
        let stopping = Arc::default();
        access
            .runtime()
            .spawn(stop_on_signal(end, Arc::clone(&stopping)));
        let (spawner, name) = (executor.clone(), config.volume.clone());
        session.client.on_fenced(Box::new(move || {
            drop(spawner.spawn(async move { exit_fenced(&name) }))
        }));
        let volume = session.stat(session.root)?.volume;
        let admission = admission(executor.clone(), access.clone(), volume);
        let history = executor.block_on(history(&access, volume))?;
        let volume = executor.block_on(Identities::fetch(&access))?.of(volume);
        let tree = Arc::new(VolumeTree::new(session, admission)?);
        Ok(Self {
            executor,
            access,
            config,
            volume,
            history,
            tree,
            stopping,
        })
    }

    pub(crate) const fn volume(&self) -> VolumeId {
        self.volume.id
    }

    /// The volume's name and identity.
    pub fn named_volume(&self) -> NamedVolume {
        NamedVolume {
            name: self.config.volume.clone(),
            identity: self.volume,
        }
    }

    /// The cluster's other volumes, removed ones included, except those that have replaced this one or that it has replaced.
    pub fn unrelated_volumes(&self) -> anyhow::Result<Vec<(VolumeInfo, VolumeIdentity)>> {
        let all = self.block_on(volume::list(&self.access))?.into_iter();
        let identities = self.block_on(Identities::fetch(&self.access))?;
        let all = all.map(|it| (identities.of(it.id), it));
        let unrelated = all.filter(|(identity, _)| !identity.is_related_to(self.volume));
        Ok(unrelated.map(|(identity, it)| (it, identity)).collect())
    }

    /// The volume's files.
    pub fn remote(&self) -> Arc<dyn Remote> {
        self.tree.clone()
    }

    /// Identifies the volume's history. A restore, a clone and a recovered cluster each get a new value. A copy that has
    /// replaced the volume shares it with the original.
    pub fn history(&self) -> String {
        self.history.clone()
    }

    /// An observer that cancels its round at a signal.
    pub fn progress(&self, labels: [&'static str; 2], dry_run: bool) -> Progress {
        let stopping = Arc::clone(&self.stopping);
        Progress::new(labels, dry_run).cancelled_by(move || stopping.load(Ordering::Relaxed))
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    pub(crate) fn tree(&self) -> &VolumeTree {
        &self.tree
    }

    pub(crate) const fn access(&self) -> &ClusterAccess {
        &self.access
    }

    /// The boot-time clock, which keeps running while the machine sleeps.
    pub(crate) fn now(&self) -> Instant {
        self.access.runtime().now().mono
    }

    /// Reads the master's clock at the last report of a running mirror, as the time since the Unix epoch.
    pub(crate) fn master_clock(
        &self,
        key: MirrorKey,
    ) -> Box<dyn Fn() -> Option<Duration> + Send + Sync> {
        let (executor, access) = (self.executor.clone(), self.access.clone());
        Box::new(move || {
            let request = polyfs_access::mirrors::request(&access, MirrorRequest::List);
            let MirrorReply::Mirrors(all) = executor.block_on(request)? else {
                return None;
            };
            let reported = all.iter().find(|it| it.key == key)?.record.reported;
            Some(Duration::from_secs(reported.seconds.try_into().ok()?))
        })
    }

    pub(crate) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.executor.block_on(future)
    }

    /// Whether a local path, which need not exist, lies in a mount of this volume.
    pub(crate) fn is_mounted_around(&self, path: &Path) -> bool {
        let Some(point) = polyfs_fuse::polyfs_around(path) else {
            return false;
        };
        let session = self.tree.session();
        let inside = path.ancestors().take_while(|it| it.starts_with(&point));
        inside.flat_map(Path::metadata).any(|local| {
            // Inode numbers repeat between clusters, and a mount renumbers its root.
            let candidates = [Ino(local.ino()), session.root];
            candidates
                .into_iter()
                .flat_map(|ino| session.stat(ino))
                .any(|attr| {
                    attr.volume == self.volume.id
                        && (attr.ctime.seconds, i64::from(attr.ctime.nanos))
                            == (local.ctime(), local.ctime_nsec())
                })
        })
    }

    /// Runs `work` while `files` are read from a temporary snapshot.
    pub(crate) fn with_snapshot<T>(
        &self,
        files: Frozen<'_>,
        work: impl FnOnce() -> T,
    ) -> anyhow::Result<T> {
        let snapshot = self.block_on(snapshot::create_temporary(&self.access, self.volume.id))?;
        let config = ClientConfig {
            read_only: true,
            ..self.config.clone()
        };
        let session = self.block_on(open_session(client::open_snapshot(
            self.access.clone(),
            config,
            snapshot.name.clone(),
        )))?;
        let result = self.tree.freeze(&session, files).map(|()| work());
        self.tree.thaw();
        session.close();
        // If this fails, the master removes the snapshot once it is unused.
        let _ = self.block_on(snapshot::remove(&self.access, snapshot.id));
        Ok(result?)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.tree.session().close();
    }
}

/// See [`Connection::history`].
pub(crate) async fn history(access: &ClusterAccess, volume: VolumeId) -> anyhow::Result<String> {
    let first = succession::first_of(access, volume).await?;
    Ok(format!("{:032x}-{}", access.cluster().0, first.0))
}

async fn open_session(opening: Opening) -> anyhow::Result<Session> {
    let opened = tokio::time::timeout(OPEN_TIMEOUT, opening).await.ok();
    let (client, root) =
        opened.context("cannot reach the master; run `polyfs status` for the cause")??;
    Ok(Session::new(client, root))
}

async fn stop_on_signal(mut end: signals::ShutdownSignals, stopping: Arc<AtomicBool>) {
    end.wait().await;
    stopping.store(true, Ordering::Relaxed);
    let _ = tokio::time::timeout(STOP_TIMEOUT, end.wait()).await;
    output::notice("polyfs: interrupted; run the command again to resume");
    std::process::exit(1);
}

/// No call of a fenced session can ever succeed, so retrying rounds would be pointless.
fn exit_fenced(volume: &str) {
    output::notice(&format!(
        "polyfs: another writer took the exclusive volume {volume} during an outage; run the command again when it is free"
    ));
    std::process::exit(1);
}
