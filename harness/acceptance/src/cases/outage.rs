//! Buffered writes through outages: they are saved afterwards, or their files are named.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nix::errno::Errno;
use nix::sys::signal::Signal;
use polyfs_processes::{self as process, Echo};

use super::cluster::{Cluster, HEAL_LIMIT};
use super::mount::{Mount, STOP_LIMIT};
use super::{Context, Measurement, Requires, TestCase};

/// Longer than a session lives without renewal.
const SESSION_EXPIRY: Duration = Duration::from_secs(13);
/// Longer than any wait that a mount limits by itself.
const LONG_OUTAGE: Duration = Duration::from_secs(70);

pub(super) const QUORUM: TestCase = TestCase {
    id: "outage-quorum",
    title: "without a quorum fsync times out and discards nothing; an unmount names unsaved files",
    requires: Requires::Mount,
    packages: &["fuse3"],
    limit: Duration::from_secs(300),
    run: |context| lost_quorum(context, Duration::ZERO),
};

pub(super) const QUORUM_LONG: TestCase = TestCase {
    id: "outage-long",
    title: "buffered writes survive 70 s without a quorum",
    run: |context| lost_quorum(context, LONG_OUTAGE),
    ..QUORUM
};

pub(super) const PAUSED: TestCase = TestCase {
    id: "outage-paused",
    title: "a mount paused beyond its session saves its writes, except over another writer's",
    run: paused_mount,
    ..QUORUM
};

pub(super) const REPLACED: TestCase = TestCase {
    id: "outage-replaced",
    title: "a paused mount fences only the programs that were replaced, through reloads and crashes",
    packages: &["fuse3", "python3"],
    run: replaced_programs,
    ..QUORUM
};

/// A mount and its log file.
fn mount(
    context: &Context,
    cluster: &Cluster,
    name: &str,
    timeout: &str,
) -> Result<(Mount, PathBuf)> {
    let point = context.scratch.join(name);
    let log = point.with_extension("log");
    let mut command = process::command(&context.binary);
    command.arg("mount").arg(&point).arg("--log-file").arg(&log);
    command.args(["--waypoint", &cluster.waypoint, "--timeout", timeout]);
    Ok((
        Mount::start(name, &mut command, &point, &context.scratch)?,
        log,
    ))
}

fn content() -> Vec<u8> {
    (0..=250).collect::<Vec<u8>>().repeat(12_000)
}

/// Creates a file. After its first write the mount can buffer more without the cluster.
fn create(path: &Path) -> Result<File> {
    let mut file = File::create(path)?;
    file.write_all(b"x")?;
    file.sync_all()?;
    std::io::Seek::rewind(&mut file)?;
    Ok(file)
}

fn is_eio(result: std::io::Result<()>) -> bool {
    result.is_err_and(|error| error.raw_os_error() == Some(Errno::EIO as i32))
}

fn lost_quorum(context: &Context, outage: Duration) -> Result<Measurement> {
    let mut cluster = Cluster::whole(&context.binary, &context.scratch, 3)?;
    let (staying, _) = mount(context, &cluster, "staying", "5s")?;
    let (mut leaving, _) = mount(context, &cluster, "leaving", "5s")?;
    let content = content();
    let mut kept = create(&staying.point.join("kept"))?;
    let mut lost = create(&leaving.point.join("lost\x1b"))?;
    (0..2).try_for_each(|node| cluster.signal(node, Signal::SIGSTOP))?;
    lost.write_all(b"unsaved")?;
    kept.write_all(&content)?;
    drop(lost);
    (0..2).try_for_each(|node| cluster.kill(node))?;
    let began = Instant::now();
    ensure!(is_eio(kept.sync_all()), "fsync did not fail with EIO");
    let waited = began.elapsed();
    drop(kept);

    let mut umount = process::command(&context.binary);
    let umount = process::run(
        umount.arg("umount").arg(&leaving.point),
        HEAL_LIMIT,
        Echo::Hide,
    )?;
    let daemon = leaving.daemon()?;
    let exit = (daemon.wait(STOP_LIMIT)?.success(), daemon.output());
    for (succeeded, output) in [(umount.success(), umount.text), exit] {
        ensure!(
            !succeeded && output.contains("leaving/lost\\x1b"),
            "the unmount did not report its loss:\n{output}"
        );
    }

    std::thread::sleep(outage);
    (0..2).try_for_each(|node| cluster.launch(node))?;
    cluster.heal(3)?;
    let reader = cluster.mount("reader")?;
    let healed = Instant::now();
    while fs::read(reader.point.join("kept"))? != content {
        ensure!(healed.elapsed() < HEAL_LIMIT, "the file was not saved");
        std::thread::sleep(Duration::from_millis(200));
    }
    staying.stop()?;
    reader.stop()?;
    Measurement::within(
        waited,
        Duration::from_secs(20),
        "until EIO with --timeout 5s",
    )
}

fn replaced_programs(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    let (paused, log) = mount(context, &cluster, "paused", "never")?;
    let other = cluster.mount("other")?;
    let keeper = paused.id().context("the mount has ended")?;
    let mut python = context.python("replaced.py");
    python.args([&paused.point, &other.point]);
    python.arg(keeper.to_string()).arg(&context.binary);
    let output = process::check("replaced.py", &mut python, REPLACED.limit)?;
    ensure!(output.contains("all done"), "it ended early:\n{output}");
    paused.stop()?;
    other.stop()?;
    let log = fs::read_to_string(log)?;
    for cause in ["wrote its file", "took its lock on"] {
        ensure!(log.contains(cause), "the log lacks {cause:?}:\n{log}");
    }
    cluster.fsck()?;
    Ok(Measurement::count(3, "programs", "fenced, and 4 not"))
}

fn paused_mount(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    let (paused, log) = mount(context, &cluster, "paused", "never")?;
    let other = cluster.mount("other")?;
    let content = content();
    fs::create_dir(paused.point.join("dir"))?;
    // In a directory of its own, this process would be fenced.
    fs::write(other.point.join("dir/shared"), "x")?;
    let names = [
        "dir/untouched",
        "dir/read",
        "dir/written\n1",
        "dir/written\n2",
    ];
    let files = names.iter().map(|name| create(&paused.point.join(name)));
    let mut files: Vec<File> = files.collect::<Result<_>>()?;
    // The node is stopped meanwhile, so that no write-back can finish first.
    cluster.signal(0, Signal::SIGSTOP)?;
    let written = files
        .iter_mut()
        .try_for_each(|file| file.write_all(&content));
    paused.signal_worker(Signal::SIGSTOP)?;
    cluster.signal(0, Signal::SIGCONT)?;
    std::thread::sleep(SESSION_EXPIRY);
    let seen = fs::read(other.point.join(names[1]));
    let overwritten = names[2..]
        .iter()
        .try_for_each(|name| fs::write(other.point.join(name), "newer"));
    paused.signal_worker(Signal::SIGCONT)?;
    written.and(overwritten)?;
    ensure!(seen? == b"x", "the writes were not buffered");

    for (name, file) in names.iter().zip(files) {
        let synced = file.sync_all();
        let found = fs::read(other.point.join(name))?;
        if name.contains("written") {
            ensure!(is_eio(synced), "fsync of {name:?} did not report the loss");
            ensure!(found == b"newer", "{name:?} was overwritten");
        } else {
            synced?;
            ensure!(found == content, "{name:?} was not saved");
        }
    }
    paused.stop()?;
    other.stop()?;
    let log = fs::read_to_string(log)?;
    for path in ["paused/dir/written\\n1", "paused/dir/written\\n2"] {
        ensure!(log.contains(path), "the log does not name {path}:\n{log}");
    }
    cluster.fsck()?;
    Ok(Measurement::count(
        names.len(),
        "files",
        "each saved or reported",
    ))
}
