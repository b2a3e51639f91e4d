//! The nodes, volumes and mounts of a soak, and the checks between its rounds.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use polyfs_processes::metadata::Metadata;
use polyfs_processes::{self as processes, Echo};

use crate::client::Cache;
use crate::cluster::{HEAL_LIMIT, Plan, until};
use crate::deployment::image::{self, Image};
use crate::deployment::ledger::{self, Damage, Ledger};
use crate::deployment::writer::Writer;
use crate::deployment::{AMPLE_QUOTA, Deployment, DiskCache, Options};
use crate::log::Log;

/// The fewest that can seal and drain.
pub(super) const NODES: usize = 4;
/// No fault ends the nodes below this index.
pub(super) const LASTING_NODES: usize = 2;
/// Each node has a network namespace, and so a loopback interface, of its own.
pub(super) const HTTP_ADDRESS: &str = "127.0.0.1:7780";
pub(super) const HEAP_REPORTS: &str = "heap";
pub(super) const SCHEDULED_SNAPSHOTS: usize = 3;

/// The two volumes are named for their metadata modes.
pub(super) const REPLICATED: &str = Metadata::Replicated.name();
pub(super) const DEFERRED: &str = Metadata::Deferred.name();
pub(super) const VOLUMES: [&str; 2] = [REPLICATED, DEFERRED];

pub(super) const REPLICATED_WRITER: usize = 0;
pub(super) const DEFERRED_WRITER: usize = 1;
/// A second writer of the replicated volume. Only its worker is ever replaced.
pub(super) const CRASHING_WRITER: usize = 2;
/// Only one task uses it, so it is dormant most of the time. Its directory holds the cold files.
pub(super) const IDLE_MOUNT: usize = 3;
const DEFERRED_READER: usize = 4;
/// The name and the volume of each mount.
pub(super) const MOUNTS: [(&str, &str); 5] = [
    ("replicated", REPLICATED),
    ("deferred", DEFERRED),
    ("crashing", REPLICATED),
    ("idle", REPLICATED),
    ("reader", DEFERRED),
];
pub(super) const WRITERS: [usize; 3] = [REPLICATED_WRITER, DEFERRED_WRITER, CRASHING_WRITER];

/// Cold files stay unchanged long enough to be sealed.
pub(super) const COLD_FILES: usize = 3;
/// Two chunks.
pub(super) const COLD_FILE_BLOCKS: usize = 512;

/// Starts the cluster, and mounts its volumes with tokens and a shared disk cache.
pub(super) fn start(binary: &Path, home: &Path) -> Result<Deployment> {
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
        metadata: Metadata::Replicated,
        cache: Cache::Bypassed,
    };
    let options = Options {
        has_tokens: true,
        disk_cache: DiskCache::Lasting,
        image_cache: Cache::Used,
    };
    let mut site = Deployment::start(plan, options, &Log::new())?;
    // One uses the shared regions, and the other a pool.
    site.create_volume(
        REPLICATED,
        Metadata::Replicated,
        &["--metadata", REPLICATED],
    )?;
    let pooled = ["--metadata", DEFERRED, "--local"];
    site.create_volume(DEFERRED, Metadata::Deferred, &pooled)?;
    let quota = format!("--size={AMPLE_QUOTA}");
    site.admin(&["volume", "set", REPLICATED, &quota, "--erasure-after=10s"])?;
    let schedule = format!("15s:{SCHEDULED_SNAPSHOTS}");
    site.admin(&["volume", "set", DEFERRED, "--schedule", &schedule])?;
    for (mount, (_, volume)) in MOUNTS.into_iter().enumerate() {
        site.remount(mount, volume)?;
    }
    let mut cold = cold_writer(&site);
    for _ in 0..COLD_FILES {
        cold.create(COLD_FILE_BLOCKS, true)?;
    }
    check_and_begin_round(&mut site)?;
    Ok(site)
}

/// `polyfs NAME MOUNTPOINT` on a mount's host.
pub(super) fn mount_command(site: &Deployment, name: &str, mount: usize) -> Command {
    let machine = site.cluster.mount_machine(mount);
    let mut command = site.cluster.network().command(machine, &site.plan.binary);
    command.arg(name).arg(site.point(mount));
    command
}

pub(super) fn cold_writer(site: &Deployment) -> Writer {
    Writer {
        directory: image::directory_of(IDLE_MOUNT),
        ..site.writer(REPLICATED_WRITER)
    }
}

/// Waits until the cluster is healthy, and every writer has completed an fsync since.
pub(super) fn await_service(site: &Deployment) -> Result<()> {
    site.cluster.heal()?;
    let since = site.log.now();
    until("every writer completes an fsync", || {
        let promises = site.log.noted().promises;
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
/// Returns the replicated volume's content.
pub(super) fn check_and_begin_round(site: &mut Deployment) -> Result<Image> {
    for mount in WRITERS {
        // The first attempt fails if a fault has lost unsynced writes.
        until("`polyfs sync` succeeds", || {
            let mut sync = mount_command(site, "sync", mount);
            Ok(processes::run(&mut sync, HEAL_LIMIT, Echo::Hide)?.success())
        })?;
    }
    let check_both = |one, other| -> Result<Image> {
        let image = site.check_mount(one)?;
        let changes = ledger::changes(&image, &site.check_mount(other)?, Damage::Nothing);
        site.report(&format!("the mounts {one} and {other} differ"), changes);
        *site.volume_of(one).ledger.lock() = Ledger::inheriting(&image);
        Ok(image)
    };
    check_both(DEFERRED_WRITER, DEFERRED_READER)?;
    let image = check_both(REPLICATED_WRITER, CRASHING_WRITER)?;
    none(site.log.noted().violations)?;
    site.log = Log::new();
    Ok(image)
}

/// Fails if a checker has findings.
pub(super) fn none(findings: Vec<String>) -> Result<()> {
    ensure!(findings.is_empty(), "{}", findings.join("; "));
    Ok(())
}
