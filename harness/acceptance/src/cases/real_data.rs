//! An acceptance test that takes a million files and 10 GB of random data through a node's replacement, a backup and a restore.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::cluster::{Cluster, Options};
use super::files::for_each;
use super::tree::content;
use super::{Context, Measurement, Requires, TestCase, up};

const NODES: usize = 3;
const FILES: u64 = 1_000_000;
const PER_DIRECTORY: u64 = 1000;
/// One file in so many is large. The others have up to 4,000 bytes.
const LARGE_EVERY: u64 = 3907;
const LARGE_BYTES: u64 = 32 << 20;
const NODE_BYTES_MAX: u64 = 400_000_000;
const STEP_LIMIT: Duration = Duration::from_secs(3600);

pub(super) const REPLACE_AND_RESTORE: TestCase = TestCase {
    id: "real-data",
    title: "a million files of 10 GB survive a node's replacement, a backup and a restore, in 400 MB per node; needs 60 GB of disk",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(4 * 3600),
    run,
};

fn length(number: u64) -> u64 {
    match number % LARGE_EVERY {
        0 => LARGE_BYTES,
        _ => 1 + number % 4000,
    }
}

fn directory(point: &Path, index: u64) -> PathBuf {
    point.join(format!("d{index}"))
}

/// Visits each file of a directory, with its content.
fn visit(point: &Path, index: u64, work: impl Fn(&Path, Vec<u8>) -> Result<()>) -> Result<()> {
    (index * PER_DIRECTORY..(index + 1) * PER_DIRECTORY).try_for_each(|number| {
        let path = directory(point, index).join(format!("f{number}"));
        work(&path, content(number, length(number))).with_context(|| path.display().to_string())
    })
}

/// One thread, because deferred changes form batches only while they stay in one region.
fn write(point: &Path) -> Result<()> {
    (0..FILES / PER_DIRECTORY).try_for_each(|index| {
        std::fs::create_dir(directory(point, index))?;
        visit(point, index, |path, bytes| Ok(std::fs::write(path, bytes)?))
    })
}

fn check(point: &Path) -> Result<()> {
    for_each(0..FILES / PER_DIRECTORY, |index| {
        let listed = std::fs::read_dir(directory(point, index))?.count() as u64;
        ensure!(listed == PER_DIRECTORY, "d{index} has {listed} names");
        visit(point, index, |path, bytes| {
            ensure!(std::fs::read(path)? == bytes, "the content differs");
            Ok(())
        })
    })
}

/// The time of each step, and the nodes' peak memory.
#[derive(Default)]
struct Steps {
    figures: Vec<String>,
    peak_bytes: u64,
}

impl Steps {
    fn run(
        &mut self,
        name: &str,
        cluster: &mut Cluster,
        step: impl FnOnce(&mut Cluster) -> Result<()>,
    ) -> Result<()> {
        let started = Instant::now();
        step(cluster).with_context(|| format!("{name}, after {:?}", self.figures))?;
        let (took, peak) = (started.elapsed(), cluster.peak_memory()?);
        self.peak_bytes = self.peak_bytes.max(peak);
        let figure = format!("{name} {took:.0?} ({} MB)", peak / 1_000_000);
        println!("{figure}");
        self.figures.push(figure);
        Ok(())
    }
}

fn start(context: &Context, home: &Path) -> Result<Cluster> {
    let options = Options {
        capacity: None,
        ..Options::default()
    };
    let mut cluster = Cluster::new(&context.binary, home, options)?;
    cluster.add(NODES)?;
    cluster.heal(NODES)?;
    Ok(cluster)
}

/// Destroys the master's node with its disk, and adds an empty one.
fn replace_master(cluster: &mut Cluster) -> Result<()> {
    let status = cluster.reach("health is ok", STEP_LIMIT, |it| it.health == "ok")?;
    let lost = status.master.and_then(|id| status.node(id));
    let lost = lost.context("there is no master")?;
    let index = cluster.index_of(lost)?;
    cluster.kill(index)?;
    std::fs::remove_dir_all(cluster.data(index))?;
    cluster.add(1)?;
    cluster.missed(index)?;
    cluster.order("remove", lost.id)?;
    cluster.reach("the node is replaced", STEP_LIMIT, |status| {
        status.health == "ok" && status.moves.is_empty() && status.node(lost.id).is_none()
    })?;
    Ok(())
}

fn run(context: &Context) -> Result<Measurement> {
    let (mut steps, home) = (Steps::default(), context.directory("original")?);
    let (target, passphrase) = (context.directory("backup")?, context.scratch.join("key"));
    std::fs::write(&passphrase, "the passphrase of a test")?;
    let (target, passphrase) = (target.to_string_lossy(), passphrase.to_string_lossy());
    let backup = |cluster: &Cluster, words: &[&str]| {
        let words = [
            &["backup"],
            words,
            &[&target, "--passphrase-file", &passphrase],
        ];
        cluster.ask(&words.concat(), STEP_LIMIT).map(drop)
    };

    let mut cluster = start(context, &home)?;
    cluster.set_metadata(polyfs_processes::metadata::Metadata::Deferred)?;
    steps.run("write", &mut cluster, |cluster| {
        let mount = cluster.mount("m")?;
        write(&mount.point)?;
        mount.stop().map(drop)
    })?;
    steps.run("replace", &mut cluster, replace_master)?;
    // It compares the replicas, including the new ones.
    steps.run("scrub", &mut cluster, |it| {
        it.ask(&["scrub"], STEP_LIMIT).map(drop)
    })?;
    steps.run("backup", &mut cluster, |it| {
        backup(it, &["create", "default"])
    })?;
    cluster.kill_all()?;
    for index in (0..=NODES).filter(|it| cluster.data(*it).exists()) {
        std::fs::remove_dir_all(cluster.data(index))?;
    }

    let mut cluster = start(context, &context.directory("restored")?)?;
    steps.run("restore", &mut cluster, |it| {
        backup(it, &["restore", "--to-volume", "restored"])
    })?;
    steps.run("read", &mut cluster, |cluster| {
        let mount = cluster.mount_with("m", &["--volume", "restored"])?;
        check(&mount.point)?;
        mount.stop().map(drop)
    })?;
    steps.run("fsck", &mut cluster, |it| it.fsck_within(STEP_LIMIT))?;

    let megabytes = (0..FILES).map(length).sum::<u64>() / 1_000_000;
    let figures = format!("{megabytes} MB; {}", steps.figures.join(", "));
    ensure!(
        steps.peak_bytes <= NODE_BYTES_MAX,
        "a node used too much memory: {figures}"
    );
    Ok(Measurement::count(FILES.try_into()?, "files", &figures))
}
