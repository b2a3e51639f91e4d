//! Acceptance tests of the kernel boundary: page cache coherence, and what survives the crash of a mount.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use polyfs_processes::mount::{START_LIMIT, STOP_LIMIT};
use polyfs_processes::{self as process, Daemon};

use super::cluster::Cluster;
use super::{Context, Measurement, Requires, TestCase};

const PACKAGES: &[&str] = &["fuse3", "python3"];
const SCRIPT_LIMIT: Duration = Duration::from_secs(240);
const RACES_SCRIPT: &str = "cache_races.py";

pub(super) const PAGE_CACHE: TestCase = TestCase {
    id: "kernel-page-cache",
    title: "readers and mappings stay coherent with O_APPEND and O_DIRECT writers",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(300),
    run: |context| on_two_mounts(context, "page-cache.py"),
};

pub(super) const CACHE_RACES: TestCase = TestCase {
    id: "kernel-cache-races",
    title: "copies, direct reads, truncations and appends lose nothing beside other calls",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(300),
    run: |context| on_two_mounts(context, RACES_SCRIPT),
};

pub(super) const HIDDEN_CALLERS: TestCase = TestCase {
    id: "kernel-hidden-callers",
    title: "the same races lose nothing if the callers are outside the mount's PID namespace",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(300),
    run: hidden_callers,
};

pub(super) const OWN_WRITES: TestCase = TestCase {
    id: "kernel-own-writes",
    title: "a cached file needs no READ after the mount's own writes, and follows all other changes",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(300),
    run: own_writes,
};

pub(super) const REQUEST_COUNTS: TestCase = TestCase {
    id: "kernel-request-counts",
    title: "warm reads, mappings, SQLite, bulk writes and appends take no further FUSE requests",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(300),
    run: |context| on_two_mounts(context, "request_counts.py"),
};

pub(super) const COHERENCE: TestCase = TestCase {
    id: "kernel-coherence",
    title: "locked writes, appends, aio and mappings lose nothing; closed files stay cached; ID-mapped mounts work",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(300),
    run: coherence,
};

pub(super) const HELD_SYNC: TestCase = TestCase {
    id: "kernel-held-sync",
    title: "fstat passes a held fsync, SEEK_END a held write-back, and O_DIRECT writes each other",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(300),
    run: held_sync,
};

pub(super) const MOUNT_CRASH: TestCase = TestCase {
    id: "kernel-mount-crash",
    title: "per-write sync flags, replaced files, polyfs sync and --sync-on-close survive a killed mount",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(300),
    run: mount_crash,
};

pub(super) const HOST_SYNC: TestCase = TestCase {
    id: "kernel-host-sync",
    title: "sync, syncfs and umount wait for writes; a killed mount leaves no loop device or stuck process",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(300),
    run: |context| host_sync(context, "quick"),
};

pub(super) const HOST_SYNC_LIMITS: TestCase = TestCase {
    id: "kernel-sync-limits",
    title: "sync and umount give up after 30 s of an outage, also without a worker",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(300),
    run: |context| host_sync(context, "limits"),
};

fn on_two_mounts(context: &Context, script: &str) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    let (one, two) = (cluster.mount("m1")?, cluster.mount("m2")?);
    let figure = run_script(context, script, &[&one.point, &two.point])?;
    one.stop()?;
    two.stop()?;
    Ok(figure)
}

fn hidden_callers(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    let (point, other) = (context.directory("m1")?, cluster.mount("m2")?);
    let mut command = process::command("unshare");
    command.args(["--pid", "--kill-child", "--mount-proc"]);
    command.arg(&context.binary).arg("mount").arg(&point);
    command.args(["--waypoint", &cluster.waypoint]);
    let log = context.scratch.join("hidden-mount.log");
    let mut hidden = Daemon::start("polyfs mount", &mut command, &log)?;
    hidden.wait_line("mounted", START_LIMIT)?;
    // Only the new mount namespace has the mount.
    let point = format!("/proc/{}/root{}", hidden.id(), point.display());
    let arguments = [Path::new(&point), &other.point, Path::new("--hidden")];
    let figure = run_script(context, RACES_SCRIPT, &arguments)?;
    // unshare ignores SIGTERM.
    hidden.signal(Signal::SIGKILL)?;
    hidden.wait(STOP_LIMIT)?;
    other.stop()?;
    Ok(figure)
}

fn own_writes(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    let (one, two) = (cluster.mount("m1")?, cluster.mount("m2")?);
    let worker = two.worker_id()?.to_string();
    let figure = run_script(
        context,
        "own_writes.py",
        &[&one.point, &two.point, Path::new(&worker)],
    )?;
    one.stop()?;
    two.stop()?;
    Ok(figure)
}

fn coherence(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    let (one, two) = (cluster.mount("m1")?, cluster.mount("m2")?);
    let waypoint = Path::new(&cluster.waypoint);
    let figure = run_script(
        context,
        "coherence.py",
        &[&one.point, &two.point, &context.binary, waypoint],
    )?;
    one.stop()?;
    two.stop()?;
    Ok(figure)
}

fn held_sync(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    let mount = cluster.mount("m1")?;
    let node = cluster.process_id(0)?.to_string();
    let figure = run_script(context, "held_sync.py", &[&mount.point, Path::new(&node)])?;
    mount.stop()?;
    Ok(figure)
}

fn mount_crash(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    let (waypoint, mounts) = (Path::new(&cluster.waypoint), context.directory("mounts")?);
    run_script(
        context,
        "mount-crash.py",
        &[&context.binary, waypoint, &mounts],
    )
}

fn host_sync(context: &Context, part: &str) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    let (waypoint, mounts) = (Path::new(&cluster.waypoint), context.directory("mounts")?);
    let (part, node) = (Path::new(part), cluster.process_id(0)?.to_string());
    let arguments = [part, &context.binary, waypoint, &mounts, Path::new(&node)];
    run_script(context, "host_sync.py", &arguments)
}

/// `script` names a file in `scripts/`.
pub(super) fn run_script(
    context: &Context,
    script: &str,
    arguments: &[&Path],
) -> Result<Measurement> {
    let output = context.run_python(script, arguments, SCRIPT_LIMIT)?;
    ensure!(
        output.contains("all done"),
        "the script ended early:\n{output}"
    );
    let passed = output.lines().filter(|line| line.starts_with("ok "));
    Ok(Measurement::count(passed.count(), "tests", ""))
}
