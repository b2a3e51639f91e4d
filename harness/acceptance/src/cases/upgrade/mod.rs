//! A rolling upgrade from a release, under load through an old and a new mount.
//!
//! This file uses only the default volume. [`volumes`] adds the other features.

mod stopped;
mod traffic;
mod volumes;

use std::fs::{self, File, TryLockError};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};

pub(crate) use self::stopped::STOPPED;
use self::traffic::{Totals, Traffic, finish};
pub(crate) use self::volumes::VOLUMES;
use super::cluster::Cluster;
use super::format::{compare, write_part};
use super::tree::content;
use super::{Context, Measurement, Requires, TestCase};

const NODES: usize = 3;
const PARTS: [&str; 2] = ["settled", "more"];
/// The feature level that every upgrade must reach.
const NEW_LEVEL: u16 = 11;
const BULK_BYTES: u64 = 24 << 20;

/// Run by `cargo xtask nightly upgrade`, which supplies the old binary.
pub(crate) const ROLLING: TestCase = TestCase {
    id: "rolling-upgrade",
    title: "a cluster of a release is upgraded node by node under load, and no call fails",
    requires: Requires::Mount,
    packages: &["attr", "fuse3"],
    limit: Duration::from_secs(30 * 60),
    run: |context| with_logs(context, rolling(context)),
};

/// Adds the end of each log to a failure, because the logs are deleted with the work directory.
fn with_logs(context: &Context, result: Result<Measurement>) -> Result<Measurement> {
    result.map_err(|error| {
        let limit = Duration::from_secs(60);
        let logs = context.bash("tail", "tail -n 8 -- *.log", &[""; 0], limit);
        anyhow!("{error:#}\n{}", logs.unwrap_or_default())
    })
}

fn fill(context: &Context, root: &Path) -> Result<()> {
    PARTS
        .iter()
        .try_for_each(|part| write_part(context, root, part))?;
    let mut bulk = File::create(root.join("bulk"))?;
    bulk.write_all(&content(1, BULK_BYTES))?;
    Ok(bulk.sync_all()?)
}

fn verify(context: &Context, expected: &Path, root: &Path) -> Result<()> {
    for part in PARTS {
        compare(context, &expected.join(part), &root.join(part))?;
    }
    ensure!(
        fs::read(root.join("bulk"))? == fs::read(expected.join("bulk"))?,
        "the bulk file differs in {}",
        root.display()
    );
    Ok(())
}

/// Runs `upgrade` while the old mount holds a lock and an unlinked file. Both must survive.
fn with_open_files(old: &Path, new: &Path, upgrade: impl FnOnce() -> Result<()>) -> Result<()> {
    let locked = File::create(old.join("locked"))?;
    locked.lock()?;
    let bytes = content(2, 200_000);
    let mut orphan = File::create_new(old.join("orphan"))?;
    orphan.write_all(&bytes)?;
    orphan.sync_all()?;
    fs::remove_file(old.join("orphan"))?;
    upgrade()?;
    let rival = File::open(new.join("locked"))?.try_lock();
    ensure!(
        matches!(rival, Err(TryLockError::WouldBlock)),
        "the old mount's lock does not exclude the new mount: {rival:?}"
    );
    orphan.write_all(&bytes)?;
    orphan.sync_all()?;
    let mut found = vec![0; 2 * bytes.len()];
    orphan.read_exact_at(&mut found, 0)?;
    ensure!(found == bytes.repeat(2), "the unlinked file changed");
    Ok(())
}

/// Lowers `region_size`, waits for a split, and raises it again.
fn split(cluster: &Cluster, size: &str) -> Result<()> {
    let status = cluster.status()?;
    let before = status.region_count();
    cluster.set("region_size", size)?;
    cluster.until("a region is split", |status| status.region_count() > before)?;
    cluster.set("region_size", "1GiB")?;
    cluster.heal(status.nodes.len()).map(drop)
}

fn upgrade_nodes(cluster: &mut Cluster, traffic: &[Traffic]) -> Result<()> {
    let stage = || traffic.iter().try_for_each(Traffic::run_stage);
    stage()?;
    cluster.restart_waypoint(&[])?;
    for node in 0..NODES {
        cluster.stop(node)?;
        stage().with_context(|| format!("while node {} is down", node + 1))?;
        cluster.restart(node)?;
        cluster.heal(NODES)?;
        if node == 1 {
            // Both builds must apply a split in the same way.
            split(cluster, "2MiB")?;
        }
        stage().with_context(|| format!("after node {} was upgraded", node + 1))?;
    }
    Ok(())
}

fn rolling(context: &Context) -> Result<Measurement> {
    let released = context
        .old_binary
        .as_ref()
        .context("no old binary was given")?;
    let expected = context.directory("expected")?;
    fill(context, &expected)?;
    let mut cluster = Cluster::whole(released, &context.scratch, NODES)?;
    // A new cluster reaches its release's level a moment after it has formed.
    let old_level = cluster.await_level_above(0)?;
    let old = cluster.mount("old")?;
    fill(context, &old.point)?;
    split(&cluster, "4MiB")?;

    cluster.set_binary(&context.binary);
    let new = cluster.mount("new")?;
    verify(context, &expected, &new.point).context("new mount, old nodes")?;
    let mut totals = Totals::default();
    with_open_files(&old.point, &new.point, || {
        let traffic = vec![
            Traffic::start(context, "by-old", &old.point, &new.point)?,
            Traffic::start(context, "by-new", &new.point, &old.point)?,
        ];
        let upgraded = upgrade_nodes(&mut cluster, &traffic);
        finish(traffic, upgraded, &mut totals)
    })?;
    verify(context, &expected, &old.point).context("old mount, new nodes")?;
    cluster.stays("the old mount holds the level back", |status| {
        status.level() <= Some(old_level)
    })?;

    let second = cluster.mount("second")?;
    let traffic = Traffic::start(context, "rising", &new.point, &second.point)?;
    traffic.run_stage()?;
    old.stop()?;
    let new_level = cluster.await_level_above(NEW_LEVEL - 1)?;
    let risen = traffic.run_stage();
    finish(vec![traffic], risen, &mut totals)?;
    new.stop()?;
    second.stop()?;

    // The logs now hold entries of both builds and both levels.
    cluster.kill_all()?;
    cluster.start_again()?;
    cluster.heal(NODES)?;
    let fresh = cluster.mount("fresh")?;
    verify(context, &expected, &fresh.point).context("after the upgrade")?;
    fresh.stop()?;
    cluster.fsck()?;
    let (_, scrub) = cluster.scrub()?;
    ensure!(scrub.clean, "the replicas differ or are damaged: {scrub:?}");
    let Totals {
        syncs,
        files,
        longest_sync,
    } = totals;
    let more = format!(
        "{files} files, no failed call; longest fsync {longest_sync:.1?}; level {old_level} to {new_level}; fsck and scrub clean"
    );
    Ok(Measurement::count(usize::try_from(syncs)?, "fsyncs", &more))
}
