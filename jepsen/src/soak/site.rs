//! The soak's cluster with its volumes and mounts, and the content that each volume is expected to have.

use std::fs::File;
use std::io::Write as _;
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use polyfs_processes::cluster::Host;
use polyfs_processes::metadata::Metadata;
use polyfs_processes::mount::Mount;
use polyfs_processes::{self as processes, Echo};
use rand_chacha::ChaCha8Rng;

use crate::client::Cache;
use crate::cluster::{Cluster, HEAL_LIMIT, Plan, until};
use crate::features::image::{self, Image, Reading};
use crate::features::ledger::{Damage, Ledger, Time};
use crate::features::writer::Writer;
use crate::log::Log;
use crate::seats::Seat;

/// The fewest that can seal and drain.
pub(super) const NODES: usize = 4;
/// No fault ends the nodes below this index.
pub(super) const LASTING_NODES: usize = 2;
/// Each node has a network namespace, and so a loopback interface, of its own.
pub(super) const HTTP_ADDRESS: &str = "127.0.0.1:7780";
/// A quota that the load does not reach.
pub(super) const AMPLE_QUOTA: &str = "8GiB";
/// Longer than the takeover of an exclusive volume. Delays are not judged.
const WAIT: &str = "--wait=45s";
pub(super) const HEAP_REPORTS: &str = "heap";
pub(super) const CACHE_BYTES: u64 = 64 << 20;
pub(super) const SCHEDULED_SNAPSHOTS: usize = 3;

pub(super) const DURABLE_WRITER: usize = 0;
pub(super) const DEFERRED_WRITER: usize = 1;
/// A second writer of the durable volume. Only its worker is ever replaced, and its host has the temporary mounts.
pub(super) const CRASHING_WRITER: usize = 2;
/// Only one task uses it, so it is dormant most of the time.
pub(super) const IDLE_MOUNT: usize = 3;
const DEFERRED_READER: usize = 4;
/// The name and the volume of each mount.
pub(super) const MOUNTS: [(&str, Metadata); 5] = [
    ("durable", Metadata::Durable),
    ("deferred", Metadata::Deferred),
    ("crashing", Metadata::Durable),
    ("idle", Metadata::Durable),
    ("reader", Metadata::Deferred),
];
pub(super) const WRITERS: [usize; 3] = [DURABLE_WRITER, DEFERRED_WRITER, CRASHING_WRITER];
/// The two volumes are named for their metadata modes.
pub(super) const VOLUMES: [Metadata; 2] = [Metadata::Durable, Metadata::Deferred];

/// Each writer has the directory of its index. This one holds the files that stay unchanged long enough to be sealed.
const COLD_DIRECTORY: usize = WRITERS.len();
/// Two chunks.
pub(super) const COLD_FILE_BLOCKS: usize = 512;
pub(super) const COLD_FILES: usize = 3;
/// The steps of a writer on a temporary volume.
const STEPS: usize = 20;

pub(super) type SharedLedger = Arc<Mutex<Ledger>>;

pub(super) struct Site {
    pub(super) cluster: Cluster,
    binary: PathBuf,
    home: PathBuf,
    /// The clock, acknowledgements and violations of the current round.
    pub(super) log: Log,
    durable: SharedLedger,
    deferred: SharedLedger,
}

impl Site {
    /// Starts the cluster, and mounts its volumes with tokens and a shared disk cache.
    pub(super) fn start(binary: &Path, home: &Path) -> Result<Self> {
        let heap_reports = home.canonicalize()?.join(HEAP_REPORTS);
        std::fs::create_dir(&heap_reports)?;
        let plan = Plan {
            binary: binary.into(),
            home: home.into(),
            nodes: NODES,
            mounts: MOUNTS.len(),
            own_disks: true,
            slow_disks: false,
            heap_reports: Some(heap_reports),
            secure: true,
            node_arguments: vec![format!("--http={HTTP_ADDRESS}")],
            metadata: Metadata::Durable,
            cache: Cache::Bypassed,
        };
        let log = Log::new();
        let mut site = Self {
            cluster: Cluster::start(&plan, &log)?,
            binary: plan.binary,
            home: plan.home,
            log,
            durable: Arc::default(),
            deferred: Arc::default(),
        };
        site.cluster.driver.await_level_above(0)?;
        site.create_volumes()?;
        for (mount, (_, volume)) in MOUNTS.into_iter().enumerate() {
            let arguments = vec![
                format!("--token-file={}", site.file(volume.name())),
                format!("--cache-dir={}", site.file("cache")),
                WAIT.into(),
                // A paused mount is to lose its session.
                "--timeout=30s".into(),
                format!("--cache-size={CACHE_BYTES}"),
            ];
            site.cluster.set_mount_arguments(mount, arguments);
            site.cluster.mount_fresh(mount)?;
        }
        for mount in WRITERS {
            std::fs::create_dir(site.point(mount).join(image::directory_of(mount)))?;
        }
        let mut cold = site.cold_writer(DURABLE_WRITER);
        std::fs::create_dir(site.point(DURABLE_WRITER).join(&cold.directory))?;
        for _ in 0..COLD_FILES {
            cold.create(COLD_FILE_BLOCKS, true)?;
        }
        site.check_and_begin_round()?;
        Ok(site)
    }

    fn create_volumes(&self) -> Result<()> {
        let (durable, deferred) = (Metadata::Durable.name(), Metadata::Deferred.name());
        // One uses the shared regions, and the other a pool.
        self.admin(&["volume", "create", durable, "--metadata", durable])?;
        self.admin(&[
            "volume",
            "create",
            deferred,
            "--metadata",
            deferred,
            "--local",
        ])?;
        for volume in [durable, deferred] {
            self.create_token(volume, volume)?;
        }
        self.admin(&[
            "volume",
            "set",
            durable,
            "--size",
            AMPLE_QUOTA,
            "--erasure-after=10s",
        ])?;
        let schedule = format!("15s:{SCHEDULED_SNAPSHOTS}");
        self.admin(&["volume", "set", deferred, "--schedule", &schedule])
    }

    /// Runs a volume, snapshot or backup command that must succeed.
    pub(super) fn admin(&self, arguments: &[&str]) -> Result<()> {
        self.cluster.admin(arguments).map(drop)
    }

    /// Saves a new token of a volume in the file `name`, and returns its ID.
    pub(super) fn create_token(&self, volume: &str, name: &str) -> Result<String> {
        let reply = self.cluster.query(&["token", "create", volume])?;
        let (id, token) = (reply["id"].as_str().zip(reply["token"].as_str()))
            .with_context(|| format!("cannot create a token: {}", reply["why"]))?;
        self.save_private(name, token)?;
        Ok(id.into())
    }

    /// Writes a credential to the file `name`, and returns its path.
    pub(super) fn save_private(&self, name: &str, text: &str) -> Result<String> {
        let (path, mut options) = (self.file(name), File::options());
        options.write(true).create(true).truncate(true).mode(0o600);
        options.open(&path)?.write_all(text.as_bytes())?;
        Ok(path)
    }

    /// The path of a local file or directory. Its prefix has it deleted with the nodes' data.
    pub(super) fn file(&self, name: &str) -> String {
        format!("{}/disk-{name}", self.home.display())
    }

    /// The directory of the logs.
    pub(super) fn home(&self) -> &Path {
        &self.home
    }

    pub(super) fn point(&self, mount: usize) -> &Path {
        self.cluster.seats()[mount].path()
    }

    /// `polyfs NAME MOUNTPOINT` on a mount's host.
    pub(super) fn mount_command(&self, name: &str, mount: usize) -> Command {
        let machine = self.cluster.mount_machine(mount);
        let mut command = self.cluster.network().command(machine, &self.binary);
        command.arg(name).arg(self.point(mount));
        command
    }

    /// Starts the temporary mount. It replaces a killed one.
    pub(super) fn mount_temporarily(&self, arguments: &[&str]) -> Result<Mount> {
        let host = Host::Client(CRASHING_WRITER);
        let arguments = [arguments, &[WAIT]].concat();
        self.cluster.driver.mount_on(host, "temporary", &arguments)
    }

    /// Reads the files of a temporary mount.
    pub(super) fn read_mounted(&self, arguments: &[&str]) -> Result<Image> {
        let mount = self.mount_temporarily(arguments)?;
        let image = read(&mount.point)?;
        mount.stop()?;
        Ok(image)
    }

    pub(super) fn ledger(&self, volume: Metadata) -> &SharedLedger {
        match volume {
            Metadata::Durable => &self.durable,
            Metadata::Deferred => &self.deferred,
        }
    }

    /// A writer of one directory below `root`, for the current round.
    pub(super) fn writer_at(
        &self,
        root: &Path,
        directory: usize,
        mode: Metadata,
        ledger: &SharedLedger,
    ) -> Writer {
        let seat = Seat::new(root, Cache::Bypassed, mode, &self.log);
        seat.occupy();
        Writer {
            seat: Arc::new(seat),
            directory: image::directory_of(directory),
            ledger: Arc::clone(ledger),
            log: self.log.clone(),
            reading: Reading {
                cache: Cache::Bypassed,
                expects_damage: false,
            },
            is_deferred: mode == Metadata::Deferred,
            unsynced: Vec::new(),
        }
    }

    pub(super) fn writer(&self, mount: usize) -> Writer {
        let (_, volume) = MOUNTS[mount];
        self.writer_at(self.point(mount), mount, volume, self.ledger(volume))
    }

    /// A writer of the cold files, on a mount of the durable volume.
    pub(super) fn cold_writer(&self, mount: usize) -> Writer {
        self.writer_at(
            self.point(mount),
            COLD_DIRECTORY,
            Metadata::Durable,
            &self.durable,
        )
    }

    /// Changes the first directory of a temporary volume. The last change is an fsync.
    pub(super) fn write_some(
        &self,
        root: &Path,
        mode: Metadata,
        ledger: &SharedLedger,
        random: &mut ChaCha8Rng,
    ) -> Result<()> {
        std::fs::create_dir_all(root.join(image::directory_of(0)))?;
        let mut writer = self.writer_at(root, 0, mode, ledger);
        (0..STEPS).for_each(|_| writer.step(random));
        writer.create(1, true)?;
        Ok(())
    }

    /// Waits until the cluster is healthy, and every writer has completed an fsync since.
    pub(super) fn await_service(&self) -> Result<()> {
        self.cluster.heal()?;
        let since = self.log.now();
        until("every writer completes an fsync", || {
            let promises = self.log.noted().promises;
            Ok(WRITERS.map(image::directory_of).iter().all(|directory| {
                promises
                    .iter()
                    .any(|(at, by)| *at > since && by == directory)
            }))
        })
    }

    /// Checks the content of both volumes, and makes it the base of the next round. No writer may be running.
    ///
    /// That keeps the ledgers small, and lets the writers remove the files whose removal failed during a fault.
    /// Returns the durable volume's content.
    pub(super) fn check_and_begin_round(&mut self) -> Result<Image> {
        none(self.log.noted().violations).context("a read returned wrong data")?;
        for mount in WRITERS {
            // The first attempt fails if a fault has lost unsynced writes.
            until("`polyfs sync` succeeds", || {
                let mut sync = self.mount_command("sync", mount);
                Ok(processes::run(&mut sync, HEAL_LIMIT, Echo::Hide)?.success())
            })?;
        }
        self.check_mounts(DEFERRED_WRITER, DEFERRED_READER)?;
        let image = self.check_mounts(DURABLE_WRITER, CRASHING_WRITER)?;
        self.log = Log::new();
        Ok(image)
    }

    /// Two mounts of a volume must show the same content, which its ledger must allow.
    fn check_mounts(&self, one: usize, other: usize) -> Result<Image> {
        let (ledger, now) = (self.ledger(MOUNTS[one].1), self.log.now());
        let read_checked = |mount: usize| {
            let image = read(self.point(mount)).and_then(|image| {
                check(ledger, &image, now..now)?;
                Ok(image)
            });
            image.with_context(|| format!("the mount `{}`", MOUNTS[mount].0))
        };
        let image = read_checked(one)?;
        let changes =
            crate::features::ledger::changes(&image, &read_checked(other)?, Damage::Nothing);
        none(changes).context("two mounts differ")?;
        *ledger.lock() = Ledger::inheriting(&image);
        Ok(image)
    }
}

/// Reads the writers' and the cold files below `root`, through the page cache.
pub(super) fn read(root: &Path) -> Result<Image> {
    let reading = Reading {
        cache: Cache::Used,
        expects_damage: false,
    };
    image::read_image(root, COLD_DIRECTORY + 1, reading)
}

/// Fails unless a volume may have had this content at some time in `during`.
pub(super) fn check(ledger: &SharedLedger, image: &Image, during: Range<Time>) -> Result<()> {
    none(ledger.lock().check(image, &during, Damage::Nothing))
}

/// Fails if a checker has findings.
pub(super) fn none(findings: Vec<String>) -> Result<()> {
    ensure!(findings.is_empty(), "{}", findings.join("; "));
    Ok(())
}
