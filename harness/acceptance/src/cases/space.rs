//! Acceptance tests for full disks: one of four and then all, and a disk that a node shares with its host.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nix::sys::statvfs::statvfs;

use super::bad_input::{ERROR_TIME_MAX, SMALL_DISK, block, fill_up, store, stored};
use super::cluster::{Cluster, HEAL_LIMIT};
use super::files::{BATCH, Files};
use super::{Context, Measurement, Requires, TestCase, up};

/// One more than a region has replicas.
pub(super) const NODES: usize = 4;
pub(super) const MIB: u64 = 1 << 20;
/// A disk with so much free has room beyond doubt: data files and the log grow by 64 MiB.
const AMPLE_FREE_BYTES: u64 = 128 * MIB;
/// What the data files of all nodes may keep free: each some for the next burst, and runs too short to give back.
pub(super) const SPARE: u64 = NODES as u64 * 64 * MIB;
/// What truncated files keep.
const TRUNCATED_BYTES: usize = 5_000;
const RETURN_LIMIT: Duration = Duration::from_secs(120);

/// See the module.
pub(super) const FULL: TestCase = TestCase {
    id: "cluster-full",
    title: "one full disk of four fails no write; with all full, removing works, space returns, and nothing is lost",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(900),
    run: full,
};

pub(super) const HEADROOM: TestCase = TestCase {
    id: "headroom",
    title: "a node leaves headroom on a shared disk: status warns, df agrees with ENOSPC, and deletes work inside it",
    requires: Requires::Mount,
    packages: &["fuse3", "iproute2"],
    limit: Duration::from_secs(600),
    run: headroom,
};

pub(super) const SMALL_FILES: TestCase = TestCase {
    id: "small-files-space",
    title: "a disk that small files have filled takes large files once they are deleted",
    run: small_files,
    ..HEADROOM
};

fn small_files(context: &Context) -> Result<Measurement> {
    std::fs::write(
        context.scratch.join("small_files.sh"),
        include_str!("../../scripts/small_files.sh"),
    )?;
    let script = r#"unshare --mount --net bash small_files.sh "$1""#;
    let limit = Duration::from_secs(540);
    let output = context.bash("small files", script, &[&context.binary], limit)?;
    Ok(Measurement::count(
        output.trim().parse()?,
        "MiB",
        "stay in the database",
    ))
}

fn headroom(context: &Context) -> Result<Measurement> {
    std::fs::write(
        context.scratch.join("headroom.sh"),
        include_str!("../../scripts/headroom.sh"),
    )?;
    let script = r#"unshare --mount --net bash headroom.sh "$1""#;
    let limit = Duration::from_secs(540);
    let output = context.bash("headroom", script, &[&context.binary], limit)?;
    let more = "of 1000 left free at ENOSPC, with a headroom of 100";
    Ok(Measurement::count(output.trim().parse()?, "MiB", more))
}

/// Bytes that a filesystem has left.
fn free(path: &Path) -> Result<u64> {
    let found = statvfs(path)?;
    Ok(found.blocks_available() * found.fragment_size())
}

/// Bytes that a filesystem says are in use.
pub(super) fn used(path: &Path) -> Result<u64> {
    let found = statvfs(path)?;
    Ok((found.blocks() - found.blocks_free()) * found.fragment_size())
}

/// The files of a node that hold the content of files.
pub(super) fn data_files(data: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(data)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("data-") {
            found.push(entry.path());
        }
    }
    Ok(found)
}

/// Bytes of their disks that the data files of all nodes take.
pub(super) fn taken(cluster: &Cluster) -> Result<u64> {
    let mut bytes = 0;
    for node in 0..NODES {
        for path in data_files(cluster.data(node))? {
            bytes += std::fs::metadata(path)?.blocks() * 512;
        }
    }
    Ok(bytes)
}

/// Somebody else takes all that is left of a node's disk.
pub(super) fn fill(context: &Context, cluster: &Cluster, node: usize) -> Result<()> {
    let script =
        r#"said=$(LC_ALL=C cat /dev/zero 2>&1 >>"$1/filler") || [[ $said == *"No space"* ]]"#;
    let filled = context.bash("filling a disk", script, &[cluster.data(node)], HEAL_LIMIT);
    filled.map(drop)
}

pub(super) fn start(context: &Context) -> Result<Cluster> {
    for node in 1..=NODES {
        let disk = context.directory(&format!("n{node}"))?;
        let script = r#"mount -t tmpfs -o "$1" none "$2""#;
        let arguments = [SMALL_DISK.as_ref(), disk.as_os_str()];
        context.bash("a small disk", script, &arguments, ERROR_TIME_MAX)?;
    }
    let cluster = Cluster::on_own_disks(&context.binary, &context.scratch, NODES)?;
    cluster.set("region_size", "64MiB")?;
    Ok(cluster)
}

fn full(context: &Context) -> Result<Measurement> {
    let cluster = start(context)?;
    let mount = cluster.mount("m")?;
    let point = &mount.point;
    let files = one_full(context, &cluster, point).context("with one disk full")?;
    let (blocks, refusal) = until_refused(&cluster, point)?;
    (0..NODES).try_for_each(|node| fill(context, &cluster, node))?;
    files.check(point).context("with all disks full")?;
    let back = free_space(&cluster, point, blocks, files.total()).context("with all disks full")?;
    for node in 0..NODES {
        std::fs::remove_file(cluster.data(node).join("filler"))?;
    }
    cluster.heal(NODES)?;
    mount.stop()?;
    let fresh = cluster.mount("fresh")?;
    files.check(&fresh.point)?;
    for number in (0..blocks).step_by(2) {
        let found = stored(&fresh.point.join(format!("fill-{number}")))?;
        let is_right = found == block(number)[..TRUNCATED_BYTES];
        ensure!(
            is_right,
            "truncated block {number} is another, of {} bytes",
            found.len()
        );
    }
    let after = stored(&fresh.point.join("after"))?;
    ensure!(
        after == block(0),
        "what was written when there was room again is lost"
    );
    fresh.stop()?;
    cluster.fsck()?;
    let written = files.total() / MIB + 4 * blocks;
    let more = format!("until ENOSPC, which took {refusal:.2?}; {back}");
    Ok(Measurement::count(usize::try_from(written)?, "MiB", &more))
}

/// Writes some files, fills the disk of who holds most, and writes twice as many: the other three are a placement.
fn one_full(context: &Context, cluster: &Cluster, point: &Path) -> Result<Files> {
    let mut files = Files {
        count: BATCH,
        average: 300_000,
    };
    files.write(point, 0)?;
    let status = cluster.status()?;
    let line = status.nodes.iter().max_by_key(|line| line.replicas);
    let line = line.context("status lists no node")?;
    fill(context, cluster, cluster.index_of(line)?)?;
    files.count = 3 * BATCH;
    files.write(point, BATCH)?;
    files.check(point)?;
    Ok(files)
}

/// Writes until ENOSPC, which must not come while three disks have room: how many blocks, and how long the refusal took.
fn until_refused(cluster: &Cluster, point: &Path) -> Result<(u64, Duration)> {
    let (blocks, refusal) = fill_up(point)?;
    let left = (0..NODES).map(|node| free(cluster.data(node)));
    let left = left.collect::<Result<Vec<u64>>>()?;
    ensure!(
        left.iter()
            .filter(|left| **left >= AMPLE_FREE_BYTES)
            .count()
            < NODES - 1
            && blocks >= 8,
        "ENOSPC after {blocks} blocks of 4 MiB, with {left:?} bytes free on the disks"
    );
    cluster.reach("status says that a disk is full", HEAL_LIMIT, |status| {
        status.why.iter().any(|why| why.contains("is full"))
    })?;
    Ok((blocks, refusal))
}

/// Truncates every other block and removes the rest; the space must come back, and be usable. `live` bytes are others'.
fn free_space(cluster: &Cluster, point: &Path, blocks: u64, live: u64) -> Result<String> {
    let taken_before = taken(cluster)?;
    for number in 0..blocks {
        let path = point.join(format!("fill-{number}"));
        let is_right = stored(&path)? == block(number);
        ensure!(is_right, "block {number} was acknowledged and is another");
        let done = match number % 2 {
            0 => nix::unistd::truncate(&path, i64::try_from(TRUNCATED_BYTES)?).map_err(Into::into),
            _ => std::fs::remove_file(&path),
        };
        done.with_context(|| format!("truncating or removing block {number} of {blocks}"))?;
    }
    let (started, freed) = (Instant::now(), blocks * 4 * MIB);
    loop {
        // Not by what has changed: a full node lacks copies, which others make once they have room.
        let (in_statfs, on_disks) = (used(point)?, taken(cluster)?);
        let is_back = in_statfs <= live + freed / 4 && on_disks <= 3 * in_statfs + SPARE;
        let written = is_back.then(|| store(&point.join("after"), &block(0)));
        let text = format!(
            "{:.0?} after freeing {} MiB, with {} MiB left, statfs counts {} MiB, and the disks {} MiB of {} before",
            started.elapsed(),
            freed / MIB,
            live / MIB,
            in_statfs / MIB,
            on_disks / MIB,
            taken_before / MIB
        );
        if matches!(written, Some(Ok(()))) {
            return Ok(text);
        }
        ensure!(
            started.elapsed() < RETURN_LIMIT,
            "{text}; writing: {written:?}"
        );
        std::thread::sleep(Duration::from_millis(500));
    }
}
