//! The host's mounts: one `polyfs mount` process per volume in use, shared by its containers unless the volume is
//! exclusive.
//!
//! Each mount gets a new directory, which is deleted with it. A path that Docker still holds then fails to resolve,
//! instead of giving a container an empty local directory.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use futures::future::join_all;
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use polyfs_schema::task::{MOUNT_ID_VARIABLE, MountId};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::time::{sleep, timeout_at};

use crate::host_dir::{Entry, HostDir};
use crate::mount_point::{self, MountPoint};
use crate::mount_table::{self, HostMounts, Scope};
use crate::process::Process;
use crate::settings::Settings;
use crate::users::Users;
use crate::{cgroup, command, propagation};

/// How much longer than [`Config::wait`] a request for a mount may take.
const START_MARGIN: Duration = Duration::from_secs(10);
const HELD_INTERVAL: Duration = Duration::from_millis(500);
/// Together these stay below the 60 s that Docker allows for an unmount request.
const SYNC_TIMEOUT: Duration = Duration::from_secs(20);
const STOP_GRACE: Duration = Duration::from_secs(15);
/// If no container has a mount this long after the last request for it, Docker has failed to release it.
const STALE_AFTER: Duration = Duration::from_secs(600);
const UPGRADE_RETRY: Duration = Duration::from_secs(100);
/// The threads of a mount or a new worker while it starts.
const START_PIDS: usize = 12;
/// New mounts leave this much of a PID limit for bursts, commands and restarts.
const RESERVED_PIDS: usize = 32;

/// How an orchestrator uses the mounts.
pub struct Config {
    /// The directory of the mount points.
    pub root: PathBuf,
    /// Stands for the mount points in metrics.
    pub label: &'static str,
    /// How long a container waits for the cluster, and for an exclusive volume.
    pub wait: Duration,
    pub scope: Scope,
}

/// What a mount shows. A volume can have a writable and a read-only mount.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Source {
    pub volume: String,
    pub is_read_only: bool,
}

impl Source {
    pub fn writable(volume: &str) -> Self {
        Self {
            volume: volume.into(),
            is_read_only: false,
        }
    }

    pub fn read_only(volume: &str) -> Self {
        Self {
            is_read_only: true,
            ..Self::writable(volume)
        }
    }
}

/// A mount that is running and not fenced.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ActiveMount {
    pub source: Source,
    pub path: PathBuf,
    /// As in the mount table.
    pub device: String,
}

struct Mount {
    id: MountId,
    keeper: Process,
    directory: MountPoint,
    device: String,
    users: Users,
    requested_at: Instant,
    release: String,
    upgrade: Option<Upgrade>,
    /// Whether the last request for it failed, because the engine did not see it.
    is_hidden: bool,
}

/// An upgrade that the keeper was asked for.
struct Upgrade {
    release: String,
    started: Instant,
    /// How many status lines the keeper had printed before.
    lines: usize,
}

impl Mount {
    fn is_bound(&self, host: &HostMounts) -> bool {
        host.is_bound(&self.device, &self.directory.path)
    }

    /// Adds a user, unless the volume is exclusive and another container has it.
    fn admit(&mut self, user: &str, is_shared: bool, scope: Scope) -> bool {
        let now = Instant::now();
        let is_bound = || {
            HostMounts::read(scope).map_or(true, |host| {
                host.is_bound(&self.device, &self.directory.path)
            })
        };
        let is_admitted = is_shared || self.users.admit_alone(user, now, is_bound);
        if is_admitted {
            self.users.add(user, now);
            self.requested_at = now;
        }
        is_admitted
    }

    /// Names the container that has the mount.
    fn holder(&self, scope: Scope) -> String {
        let host = HostMounts::read(scope).ok();
        let id = host.and_then(|host| host.container_of(&self.device, &self.directory.path));
        id.map_or_else(
            || "another container".into(),
            |id| format!("container {id}"),
        )
    }

    fn may_be_unused(&self) -> bool {
        self.users.is_empty() || self.requested_at.elapsed() > STALE_AFTER
    }

    /// Starting an upgrade takes one of the `slots`.
    fn poll_upgrade(&mut self, release: &str, slots: &mut usize) {
        let lines = self.keeper.lines();
        let succeeded = self.keeper.last_line().starts_with("upgraded");
        if let Some(done) = self
            .upgrade
            .take_if(|upgrade| succeeded && lines > upgrade.lines)
        {
            self.release = done.release;
        }
        self.upgrade
            .take_if(|upgrade| upgrade.started.elapsed() > UPGRADE_RETRY);
        if self.release != release && self.upgrade.is_none() && *slots > 0 {
            *slots -= 1;
            self.keeper.signal(Signal::SIGUSR2);
            self.upgrade = Some(Upgrade {
                release: release.into(),
                started: Instant::now(),
                lines,
            });
        }
    }
}

pub struct Mounts {
    dir: HostDir,
    config: Config,
    table: Mutex<BTreeMap<Source, Mount>>,
    /// Mounts that have lost their exclusive volume. They stay until their containers have stopped.
    fenced: Mutex<Vec<Mount>>,
    /// Serialises mounting and unmounting per volume. Volumes never wait for each other.
    locks: Mutex<BTreeMap<Source, Weak<AsyncMutex<()>>>>,
    instance: String,
    deaths: AtomicU64,
    /// Each mount that is starting holds a reference.
    starting: Arc<()>,
    /// Whether the engine binds the mount points, without checking them as the CSI driver does.
    is_for_engine: bool,
}

impl Mounts {
    /// Clears the mount points that an earlier supervisor left.
    pub fn new(dir: HostDir, config: Config) -> Result<Self> {
        for entry in fs::read_dir(&config.root)? {
            mount_point::remove(&entry?.path());
        }
        Ok(Self {
            dir,
            config,
            table: Mutex::default(),
            fenced: Mutex::default(),
            locks: Mutex::default(),
            instance: crate::unique_id()?,
            deaths: AtomicU64::new(0),
            starting: Arc::default(),
            is_for_engine: false,
        })
    }

    /// For a Docker plugin: guards the mount points, and refuses a mount that the engine does not see.
    #[must_use]
    pub const fn for_engine(mut self) -> Self {
        self.is_for_engine = true;
        self
    }

    /// Whether mounts fail to reach the engine, which takes a restart of the plugin to repair.
    pub fn has_lost_propagation(&self) -> bool {
        self.table.lock().values().any(|mount| mount.is_hidden)
            || propagation::is_lost(&self.config.root)
    }

    /// As [`Self::path`], but `None` unless the engine sees the mount.
    pub fn visible_path(&self, source: &Source) -> Option<PathBuf> {
        let table = self.table.lock();
        let mount = table.get(source).filter(|mount| self.is_visible(mount))?;
        Some(mount.directory.path.clone())
    }

    fn is_visible(&self, mount: &Mount) -> bool {
        !self.is_for_engine || propagation::runtime_sees(&mount.device, &mount.directory.path)
    }

    pub fn path(&self, source: &Source) -> Option<PathBuf> {
        Some(self.table.lock().get(source)?.directory.path.clone())
    }

    /// The name under which the master keeps the claims of the mount's containers.
    pub fn id(&self, source: &Source) -> Option<MountId> {
        Some(self.table.lock().get(source)?.id)
    }

    /// Whether the volume is mounted at `path`, and no container has it.
    pub fn is_unbound(&self, source: &Source, path: &Path) -> bool {
        self.table.lock().get(source).is_some_and(|mount| {
            mount.directory.path == path
                && self.host_mounts().is_ok_and(|host| !mount.is_bound(&host))
        })
    }

    /// Adds a user to the volume's mount, which is started if necessary. Waits while another container has an exclusive volume.
    pub async fn acquire(
        self: &Arc<Self>,
        source: &Source,
        user: &str,
        is_shared: impl Fn() -> bool,
    ) -> Result<PathBuf> {
        let end = Instant::now() + self.config.wait;
        self.acquire_until(source, user, end, is_shared).await
    }

    /// As [`Self::acquire`], for a request that has used a part of its time.
    pub async fn acquire_until(
        self: &Arc<Self>,
        source: &Source,
        user: &str,
        end: Instant,
        is_shared: impl Fn() -> bool,
    ) -> Result<PathBuf> {
        let acquire = async {
            loop {
                let guard = self.lock(source).await;
                let is_new = self.ensure_started(source, end).await?;
                let is_shared = is_new || is_shared();
                {
                    let mut table = self.table.lock();
                    let mount = table.get_mut(source).context("the mount has exited")?;
                    mount.is_hidden = !self.is_visible(mount);
                    ensure!(
                        !mount.is_hidden,
                        "the Docker engine does not see the mount of volume {}; the PolyFS agent restarts the plugin to repair this, so try again shortly",
                        source.volume
                    );
                    if mount.admit(user, is_shared, self.config.scope) {
                        return Ok(mount.directory.path.clone());
                    }
                    if Instant::now() >= end {
                        let (name, holder) = (&source.volume, mount.holder(self.config.scope));
                        bail!(
                            "volume {name} is exclusive, and {holder} on this host uses it; stop that one first"
                        );
                    }
                }
                drop(guard);
                sleep(HELD_INTERVAL).await;
            }
        };
        let late = |_| anyhow!("the cluster is unavailable; run `polyfs status` for the cause");
        timeout_at((end + START_MARGIN).into(), acquire)
            .await
            .map_err(late)?
    }

    /// Returns whether the mount is new. The caller holds the volume's lock.
    async fn ensure_started(self: &Arc<Self>, source: &Source, end: Instant) -> Result<bool> {
        self.discard_dead();
        if self.path(source).is_some() {
            return Ok(false);
        }
        let mount = self
            .start(source, end.saturating_duration_since(Instant::now()))
            .await?;
        let (mounts, keeper) = (self.clone(), mount.keeper.clone());
        self.table.lock().insert(source.clone(), mount);
        tokio::spawn(async move {
            keeper.failed().await;
            mounts.discard_dead();
        });
        Ok(true)
    }

    /// Removes a user, known or not. Saves the mount's writes, and stops it if it is now unused.
    pub async fn release(&self, source: &Source, user: &str) {
        if let Some(mount) = self.table.lock().get_mut(source) {
            mount.users.remove(user);
        }
        self.save_and_stop(source, |mount| mount.users.is_empty())
            .await;
    }

    /// Removes a user, known or not. The mount then stays for as long as the mount table shows it in use.
    pub fn forget(&self, source: &Source, user: &str) {
        if let Some(mount) = self.table.lock().get_mut(source) {
            mount.users.remove(user);
        }
    }

    /// Whether Docker's mount ID `user` has the mount.
    pub fn has_user(&self, source: &Source, user: &str) -> bool {
        let table = self.table.lock();
        table.get(source).is_some_and(|it| it.users.contains(user))
    }

    /// Stops a mount that one of the processes `pids` has, unless it was requested after `since`. Returns whether it did.
    /// Their containers then count as disconnected.
    pub async fn evict(&self, source: &Source, pids: &[i32], since: Instant) -> bool {
        let devices = Vec::from_iter(pids.iter().flat_map(|it| mount_table::devices_of(*it)));
        let is_due = |it: &Mount| it.requested_at < since && devices.contains(&it.device);
        if !self.table.lock().get(source).is_some_and(is_due) || self.save(source).await.is_err() {
            return false;
        }
        let _guard = self.lock(source).await;
        let is_still_due = self.table.lock().get(source).is_some_and(is_due);
        let Some(mount) = is_still_due
            .then(|| self.table.lock().remove(source))
            .flatten()
        else {
            return false;
        };
        mount.keeper.stop(STOP_GRACE).await;
        self.deaths.fetch_add(1, Ordering::Relaxed);
        true
    }

    /// Keeps the mount's users from becoming stale, although no container has it.
    pub fn renew(&self, source: &Source) {
        if let Some(mount) = self.table.lock().get_mut(source) {
            mount.requested_at = Instant::now();
        }
    }

    pub fn active(&self) -> Vec<ActiveMount> {
        let table = self.table.lock();
        let mounts = table.iter().map(|(source, mount)| ActiveMount {
            source: source.clone(),
            path: mount.directory.path.clone(),
            device: mount.device.clone(),
        });
        mounts.collect()
    }

    /// Whether [`Self::sweep`] has a mount to stop.
    pub fn has_unused(&self) -> bool {
        self.host_mounts().is_ok_and(|host| {
            let table = self.table.lock();
            table
                .values()
                .any(|mount| mount.may_be_unused() && !mount.is_bound(&host))
        })
    }

    /// Drops all users. Docker removes only a volume that no container refers to, so any that remain are stale.
    pub async fn release_all(&self, source: &Source) {
        if let Some(mount) = self.table.lock().get_mut(source) {
            mount.users = Users::default();
        }
        self.release(source, "").await;
    }

    /// Stops the mounts that Docker did not release, or that could not be saved when it did.
    pub async fn sweep(&self, exists: impl Fn(&str) -> bool) {
        self.stop_fenced().await;
        let has_candidates = self.table.lock().values().any(Mount::may_be_unused);
        let Some(Ok(host)) = has_candidates.then(|| self.host_mounts()) else {
            return;
        };
        let mut unused = Vec::new();
        for (source, mount) in self.table.lock().iter_mut() {
            if mount.is_bound(&host) {
                mount.requested_at = Instant::now();
            } else if mount.may_be_unused() {
                unused.push(source.clone());
            }
        }
        join_all(unused.iter().map(async |source| {
            if exists(&source.volume) {
                self.save_and_stop(source, Mount::may_be_unused).await;
            } else {
                self.stop_if(source, Mount::may_be_unused).await;
            }
        }))
        .await;
    }

    /// Stops the fenced mounts that no container has any more.
    async fn stop_fenced(&self) {
        let has_any = !self.fenced.lock().is_empty();
        let Some(Ok(host)) = has_any.then(|| self.host_mounts()) else {
            return;
        };
        let unused: Vec<_> = self
            .fenced
            .lock()
            .extract_if(.., |mount| !mount.is_bound(&host))
            .collect();
        join_all(unused.iter().map(|mount| mount.keeper.stop(STOP_GRACE))).await;
    }

    /// Has the keepers replace their workers with `release`. Returns whether all have done so.
    pub fn upgrade(&self, release: &str) -> bool {
        let mut table = self.table.lock();
        // Until it ends, an upgrade has two workers.
        let is_due = table.values().any(|mount| mount.release != release);
        let spare = is_due.then(cgroup::spare_pids).flatten();
        let mut slots = spare.map_or(usize::MAX, |spare| (spare / (2 * START_PIDS)).max(1));
        for mount in table.values_mut() {
            mount.poll_upgrade(release, &mut slots);
        }
        table.values().all(|mount| mount.release == release)
    }

    pub fn epoch(&self) -> String {
        let deaths = self.deaths.load(Ordering::Relaxed);
        let table = self.table.lock();
        let fencing = table.values().filter(|it| it.keeper.fences() > 0);
        let fences = fencing.map(|it| format!("/{}={}", it.device, it.keeper.fences()));
        format!("{}/{deaths}{}", self.instance, String::from_iter(fences))
    }

    /// The first process of each container that a mount has fenced.
    pub fn fenced_programs(&self) -> Vec<i32> {
        let keepers = Vec::from_iter(self.table.lock().values().map(|it| it.keeper.clone()));
        keepers.iter().flat_map(Process::fenced_programs).collect()
    }

    /// Whether the container with this process lacks the live mount of one of its volumes, and has an unknown one or a
    /// bare mount point instead.
    pub fn is_disconnected(&self, pid: i32, volumes: &[String]) -> bool {
        let mut devices = mount_table::devices_of(pid);
        let table = self.table.lock();
        let is_live = |name: &String| {
            table
                .get(&Source::writable(name))
                .is_some_and(|mount| devices.contains(&mount.device))
        };
        let has_all = volumes.iter().all(is_live);
        devices.retain(|device| table.values().all(|mount| mount.device != *device));
        !has_all
            && (!devices.is_empty() || propagation::has_bare_mount_point(pid, &self.config.root))
    }

    /// Whether the container with this first process is fenced, or has a mount that is.
    pub fn is_fenced(&self, pid: i32) -> bool {
        if self.fenced_programs().contains(&pid) {
            return true;
        }
        let devices = mount_table::devices_of(pid);
        self.fenced
            .lock()
            .iter()
            .any(|mount| devices.contains(&mount.device))
    }

    pub async fn stop(&self) {
        let mut mounts = std::mem::take(&mut *self.fenced.lock());
        mounts.extend(std::mem::take(&mut *self.table.lock()).into_values());
        join_all(mounts.iter().map(|mount| mount.keeper.stop(STOP_GRACE))).await;
    }

    fn host_mounts(&self) -> Result<HostMounts> {
        HostMounts::read(self.config.scope)
    }

    async fn lock(&self, source: &Source) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.locks.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks
                .get(source)
                .and_then(Weak::upgrade)
                .unwrap_or_default();
            locks.insert(source.clone(), Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }

    async fn start(&self, source: &Source, wait: Duration) -> Result<Mount> {
        let needed = RESERVED_PIDS + START_PIDS * Arc::strong_count(&self.starting);
        let spare = cgroup::spare_pids().unwrap_or(usize::MAX);
        ensure!(
            spare >= needed,
            "the PID limit of this host's PolyFS container leaves {spare} threads, but another mount needs {needed}; raise it (kubelet's podPidsLimit), or use fewer volumes on this host"
        );
        let _starting = Arc::clone(&self.starting);
        let (name, settings) = (&source.volume, Settings::load(&self.dir)?);
        let directory = MountPoint::create(&self.config.root, self.is_for_engine)?;
        let mut command = command::polyfs(&self.dir, &settings);
        command.args([
            "mount",
            &format!("--wait={}s", wait.as_secs()),
            &format!("--volume={name}"),
        ]);
        command
            .arg("--config")
            .arg(self.dir.path(Entry::MountConfig));
        command.args(source.is_read_only.then_some("--read-only"));
        // The directory is new for each mount, so as a label it would start new series.
        command.env("POLYFS_MOUNT_LABEL", self.config.label);
        // Without this, the mount keeps the type `fuse`, the only one that a supervisor of 0.4.0 recognises.
        let method = std::env::var_os("POLYFS_MOUNT_SYNC");
        command.env("POLYFS_MOUNT_SYNC", method.unwrap_or_else(|| "auto".into()));
        let id = u128::from_str_radix(&crate::unique_id()?.replace('-', ""), 16)?;
        let id = MountId(u64::try_from(id % u128::from(u64::MAX))?);
        if self.is_for_engine && !source.is_read_only {
            command.env(MOUNT_ID_VARIABLE, id.0.to_string());
        }
        command.args(&settings.mount_flags).arg(&directory.path);
        let keeper = Process::spawn(&format!("mount {name}"), &mut command)?;
        keeper.printed(1).await?;
        Ok(Mount {
            id,
            keeper,
            device: mount_table::device_at(&directory.path).context("the mount has disappeared")?,
            directory,
            users: Users::default(),
            requested_at: Instant::now(),
            release: settings.release,
            upgrade: None,
            is_hidden: false,
        })
    }

    fn discard_dead(&self) {
        let mut table = self.table.lock();
        let has_failed = |keeper: &Process| keeper.is_fenced() || !keeper.is_running();
        for (Source { volume, .. }, mount) in
            table.extract_if(.., |_, mount| has_failed(&mount.keeper))
        {
            if mount.keeper.is_fenced() {
                tracing::error!(volume, "mount was fenced; its container will be stopped");
                self.fenced.lock().push(mount);
            } else {
                tracing::error!(volume, "mount exited unexpectedly");
            }
            self.deaths.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits until the writes to the volume's mount, if it has one, are durable.
    pub async fn save(&self, source: &Source) -> Result<()> {
        let Some(path) = self.path(source) else {
            return Ok(());
        };
        let path = path.to_string_lossy();
        command::checked(command::output(&self.dir, &["sync", &path], SYNC_TIMEOUT).await?)?;
        Ok(())
    }

    /// A mount that cannot save its writes keeps running, and saves them when the cluster is back.
    async fn save_and_stop(&self, source: &Source, is_unused: fn(&Mount) -> bool) {
        let started = Instant::now();
        match self.save(source).await {
            Ok(()) => {
                self.stop_if(source, |mount| {
                    is_unused(mount) && mount.requested_at <= started
                })
                .await
            }
            Err(error) => {
                tracing::warn!(volume = source.volume, %error, "sync failed; keeping the mount")
            }
        }
    }

    /// Never stops a mount that a container has, whatever Docker's requests add up to.
    async fn stop_if(&self, source: &Source, is_unused: impl Fn(&Mount) -> bool) {
        let _guard = self.lock(source).await;
        let may_stop = self.table.lock().get(source).is_some_and(|mount| {
            is_unused(mount) && self.host_mounts().is_ok_and(|host| !mount.is_bound(&host))
        });
        let mount = may_stop.then(|| self.table.lock().remove(source)).flatten();
        if let Some(mount) = mount {
            mount.keeper.stop(STOP_GRACE).await;
        }
    }
}
