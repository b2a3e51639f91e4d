//! A cluster with its volumes, snapshots, tokens and mounts, and what each volume is expected to hold.
//!
//! The workload `features` and the soak run on it. Wrong content is recorded in its log, as a violation.
//!
//! | module | responsibility |
//! |---|---|
//! | `volumes` | the commands that make volumes and snapshots, and their expected content |
//! | `checks` | reading that content back |
//! | `writer`, `image` | what programs write, and its encoding |
//! | `ledger` | the checker |

mod checks;
pub(crate) mod image;
pub(crate) mod ledger;
mod volumes;
pub(crate) mod writer;

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use polyfs_processes::cluster::Host;
use polyfs_processes::metadata::Metadata;
use polyfs_processes::mount::Mount;
use rand_chacha::ChaCha8Rng;

use self::image::Reading;
pub(crate) use self::volumes::AMPLE_QUOTA;
use self::volumes::Volume;
use self::writer::Writer;
use crate::client::Cache;
use crate::cluster::{Cluster, Plan};
use crate::log::Log;
use crate::seats::Seat;

/// The [file](Deployment::file) that is the disk cache of all mounts.
pub(crate) const CACHE_DIRECTORY: &str = "cache";
pub(crate) const CACHE_BYTES: u64 = 64 << 20;
/// A mount returns its leases after 2 s. Recalling that of a directory would stop it from deferring for 10 s.
pub(crate) const LEASES_RETURNED: Duration = Duration::from_millis(2500);
/// Longer than the takeover of an exclusive volume. Other workloads judge availability.
const WAIT: &str = "--wait=45s";
/// The steps of a writer on a temporary mount.
const STEPS: usize = 20;

/// Which mounts use the disk cache.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskCache {
    Unused,
    /// Those of the plan.
    Lasting,
    /// Also those that read a volume back.
    All,
}

pub(crate) struct Options {
    /// Whether the mounts of the plan have a token of their volume.
    pub(crate) has_tokens: bool,
    pub(crate) disk_cache: DiskCache,
    /// Whether reads of whole volumes use the page cache.
    pub(crate) image_cache: Cache,
}

pub(crate) struct Deployment {
    pub(crate) cluster: Cluster,
    pub(crate) plan: Plan,
    /// The clock of the ledgers, the acknowledgements and the violations.
    pub(crate) log: Log,
    options: Options,
    volumes: Vec<Volume>,
    /// The name of each mount's volume.
    placement: Vec<String>,
    /// Numbers snapshots and clones.
    last_name: u32,
}

impl Deployment {
    /// Starts the cluster. Its mounts have no tracked volume until [`Self::remount`].
    pub(crate) fn start(plan: Plan, options: Options, log: &Log) -> Result<Self> {
        let cluster = Cluster::start(&plan, log)?;
        cluster.driver.await_level_above(0)?;
        Ok(Self {
            cluster,
            placement: vec![String::new(); plan.mounts],
            plan,
            log: log.clone(),
            options,
            volumes: Vec::new(),
            last_name: 0,
        })
    }

    /// Runs a volume, snapshot or backup command that must succeed.
    pub(crate) fn admin(&self, arguments: &[&str]) -> Result<()> {
        self.cluster.admin(arguments).map(drop)
    }

    /// The path of a local file or directory. Its prefix has it deleted with the nodes' data.
    pub(crate) fn file(&self, name: &str) -> String {
        format!("{}/disk-{name}", self.plan.home.display())
    }

    /// Writes a credential to the file `name`, and returns its path.
    pub(crate) fn save_private(&self, name: &str, text: &str) -> Result<String> {
        let (path, mut options) = (self.file(name), File::options());
        options.write(true).create(true).truncate(true).mode(0o600);
        options.open(&path)?.write_all(text.as_bytes())?;
        Ok(path)
    }

    /// Saves a new token of a volume in the file `name`, and returns its ID.
    pub(crate) fn create_token(&self, volume: &str, name: &str) -> Result<String> {
        let reply = self.cluster.query(&["token", "create", volume])?;
        let (id, token) = (reply["id"].as_str().zip(reply["token"].as_str()))
            .with_context(|| format!("cannot create a token: {}", reply["why"]))?;
        self.save_private(name, token)?;
        Ok(id.into())
    }

    fn cache_arguments(&self) -> [String; 2] {
        [
            format!("--cache-dir={}", self.file(CACHE_DIRECTORY)),
            format!("--cache-size={CACHE_BYTES}"),
        ]
    }

    /// Replaces an unused mount by one of `volume`.
    pub(crate) fn remount(&mut self, mount: usize, volume: &str) -> Result<()> {
        self.cluster.unmount(mount)?;
        self.mount(mount, volume)
    }

    /// Also creates the mount's own directory.
    fn mount(&mut self, mount: usize, volume: &str) -> Result<()> {
        // A paused mount is to lose its session, and writers must stop while a quorum is lost.
        let timeout = "--timeout=30s".into();
        let mut arguments = vec![format!("--volume={volume}"), WAIT.into(), timeout];
        if self.options.disk_cache != DiskCache::Unused {
            arguments.extend(self.cache_arguments());
        }
        if self.options.has_tokens {
            // A token belongs to the volume's name, so it outlasts a restore.
            let name = format!("token-{volume}");
            if !Path::new(&self.file(&name)).exists() {
                self.create_token(volume, &name)?;
            }
            arguments.push(format!("--token-file={}", self.file(&name)));
        }
        self.cluster.set_mount_arguments(mount, arguments);
        self.cluster.mount(mount)?;
        self.placement[mount] = volume.into();
        let directory = self.point(mount).join(image::directory_of(mount));
        std::fs::create_dir_all(&directory)?;
        Ok(File::open(directory)?.sync_all()?)
    }

    pub(crate) fn point(&self, mount: usize) -> &Path {
        self.cluster.seats()[mount].path()
    }

    /// Starts the temporary mount, on the first mount's host. It replaces a killed one.
    pub(crate) fn mount_temporarily(&self, arguments: &[&str]) -> Result<Mount> {
        let arguments = [arguments, &[WAIT]].concat();
        (self.cluster.driver).mount_on(Host::Client(0), "temporary", &arguments)
    }

    /// The writer of a mount's own directory.
    pub(crate) fn writer(&self, mount: usize) -> Writer {
        let seat = Arc::clone(&self.cluster.seats()[mount]);
        self.writer_on(seat, mount, self.volume_of(mount))
    }

    fn writer_on(&self, seat: Arc<Seat>, directory: usize, volume: &Volume) -> Writer {
        Writer {
            seat,
            directory: image::directory_of(directory),
            ledger: Arc::clone(&volume.ledger),
            log: self.log.clone(),
            reading: Reading {
                cache: self.plan.cache,
                expects_damage: false,
            },
            is_deferred: volume.metadata == Metadata::Deferred,
            unsynced: Vec::new(),
        }
    }

    /// Changes a volume's first directory through the temporary mount, and returns that. The last change is an fsync.
    pub(crate) fn write_some(&self, volume: &str, random: &mut ChaCha8Rng) -> Result<Mount> {
        let mount = self.mount_temporarily(&["--volume", volume])?;
        std::fs::create_dir_all(mount.point.join(image::directory_of(0)))?;
        let volume = self.volume(volume);
        let seat = Seat::new(&mount.point, self.plan.cache, volume.metadata, &self.log);
        seat.occupy();
        let mut writer = self.writer_on(Arc::new(seat), 0, volume);
        (0..STEPS).for_each(|_| writer.step(random));
        writer.create(1, true)?;
        Ok(mount)
    }

    /// Runs `body` while the writers of these mounts work.
    pub(crate) fn while_writing(
        &mut self,
        mounts: impl IntoIterator<Item = usize>,
        seed: u64,
        mut body: impl FnMut(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let writers = mounts.into_iter().map(|it| self.writer(it)).collect();
        writer::while_running(writers, seed, &mut || body(self))
    }
}
