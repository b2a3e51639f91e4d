//! Acceptance tests for coherence between the mounts of one volume.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::cluster::Cluster;
use super::tree::generate;
use super::{Context, Measurement, Requires, TestCase};

const PACKAGES: &[&str] = &["fuse3", "python3"];
const LIMIT: Duration = Duration::from_secs(300);
/// The same for 100,000 new entries.
const MANY_LIMIT: Duration = Duration::from_secs(600);

/// What one does, the other sees.
pub(super) const SHARED: TestCase = TestCase {
    id: "cluster-share",
    title: "what one mount writes the other reads at once; locks hold across mounts",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(400),
    run: shared,
};

/// The kernel's caches are coherent.
pub(super) const KERNEL_CACHES: TestCase = TestCase {
    id: "kernel-caches",
    title: "cached names, listings and xattrs follow another mount's changes at once",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(400),
    run: kernel_caches,
};

/// A rename claims a job.
pub(super) const RENAME_CLAIMS: TestCase = TestCase {
    id: "rename-claims",
    title: "exactly one of two mounts' renames of a file or directory succeeds",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(400),
    run: rename_claims,
};

/// Everybody wants the same.
pub(super) const CONTENDED: TestCase = TestCase {
    id: "cluster-contended",
    title: "three mounts that read and write one file at once all make progress",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(400),
    run: contended,
};

/// Nobody's turn takes so long, seconds; it takes some milliseconds on a machine that does nothing else.
const TURN_MAX: f64 = 9.0;

/// A tree copied by one, compared and removed by the other.
pub(super) const TREE: TestCase = TestCase {
    id: "cluster-tree",
    title: "cp -a of 5,000 files equals on the other mount; rm -rf gives the space back",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(900),
    run: tree,
};

/// The far ends.
pub(super) const LIMITS: TestCase = TestCase {
    id: "cluster-limits",
    title: "8 TiB of holes, punches, exchange, suid, 100,000 entries: done by one mount, seen by the other",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: Duration::from_secs(700),
    run: limits,
};

fn contended(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::whole(&context.binary, &context.scratch, 3)?;
    let mounts = [
        cluster.mount("m1")?,
        cluster.mount("m2")?,
        cluster.mount("m3")?,
    ];
    let points = mounts.each_ref().map(|mount| &mount.point);
    let output = context.run_python("contended.py", &points, LIMIT)?;
    let slowest: f64 = output.trim().parse()?;
    ensure!(slowest < TURN_MAX, "somebody waited for {slowest} s");
    cluster.fsck()?;
    for mount in mounts {
        mount.stop()?;
    }
    let more = "the longest call, with three machines that read and write one file";
    Ok(Measurement::new(slowest, "s", more))
}

fn shared(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::whole(&context.binary, &context.scratch, 3)?;
    on_two_mounts(context, &cluster, "two-mounts.py", "both done", LIMIT)
}

/// On one node, so that a change takes less time than a name stays cached.
fn kernel_caches(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    on_two_mounts(context, &cluster, "kernel_caches.py", "all done", LIMIT)
}

/// On one node, so that a rename is short enough to fall between the other mount's lookups.
fn rename_claims(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    on_two_mounts(context, &cluster, "rename_claims.py", "all done", LIMIT)
}

/// On one node: it is not about replicas, and each of 100,000 entries would wait for their logs.
fn limits(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    on_two_mounts(context, &cluster, "limits.py", "all done", MANY_LIMIT)
}

/// Runs a script with both mount points as its arguments, whose last line must be this.
fn on_two_mounts(
    context: &Context,
    cluster: &Cluster,
    script: &str,
    last: &str,
    limit: Duration,
) -> Result<Measurement> {
    let (one, two) = (cluster.mount("m1")?, cluster.mount("m2")?);
    let output = context.run_python(script, &[&one.point, &two.point], limit)?;
    ensure!(
        output.lines().last() == Some(last),
        "it ended early:\n{output}"
    );
    let steps = output
        .lines()
        .filter(|line| line.starts_with("ok "))
        .count();
    cluster.fsck()?;
    one.stop()?;
    two.stop()?;
    Ok(Measurement::count(steps, "steps", ""))
}

/// Free space may differ by this much after everything was removed: tables, logs, what is reclaimed lazily.
const SPACE_SLACK: u64 = 24 << 20;
/// The tree takes at least this much while it is there, bytes: it has 110 MB.
const TREE_BYTES_MIN: u64 = 100_000_000;

fn free(context: &Context, point: &std::path::Path) -> Result<u64> {
    let text = context.bash("statfs", r#"stat -f -c '%f %S' "$1""#, &[point], LIMIT)?;
    let numbers: Vec<u64> = text.split_whitespace().flat_map(str::parse).collect();
    ensure!(numbers.len() == 2, "stat -f says {text:?}");
    Ok(numbers[0] * numbers[1])
}

fn tree(context: &Context) -> Result<Measurement> {
    let source = context.directory("source")?;
    generate(&source)?;
    let cluster = Cluster::whole(&context.binary, &context.scratch, 3)?;
    let (one, two) = (cluster.mount("m1")?, cluster.mount("m2")?);
    let before = free(context, &one.point)?;
    let target = one.point.join("target");
    let started = Instant::now();
    context.bash("cp -a", r#"cp -a "$1" "$2""#, &[&source, &target], LIMIT)?;
    let took = started.elapsed();
    context.compare(&source, &two.point.join("target"), LIMIT)?;
    let full = free(context, &two.point)?;
    ensure!(
        full + TREE_BYTES_MIN <= before,
        "of {before} bytes free before the copy {full} are free with it"
    );
    let started = Instant::now();
    context.bash(
        "rm -rf",
        r#"rm -rf "$1""#,
        &[two.point.join("target")],
        LIMIT,
    )?;
    let removed = started.elapsed();
    ensure!(
        std::fs::read_dir(&one.point)?.next().is_none(),
        "something is left"
    );
    let started = Instant::now();
    while free(context, &one.point)? + SPACE_SLACK < before {
        ensure!(
            started.elapsed() < Duration::from_secs(60),
            "of {before} bytes free before only {} came back ({full} while it was there)",
            free(context, &one.point)?
        );
        std::thread::sleep(Duration::from_millis(200));
    }
    let back = free(context, &one.point)?;
    one.stop()?;
    two.stop()?;
    let more = format!(
        "rm -rf {:.2} s; {} MB less free with it, {} after it",
        removed.as_secs_f64(),
        (before - full) / 1_000_000,
        before.saturating_sub(back) / 1_000_000
    );
    Ok(Measurement::new(took.as_secs_f64(), "s", &more))
}
