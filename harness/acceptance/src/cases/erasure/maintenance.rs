//! The operator's tools on a cluster with sealed blocks.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::sys::statvfs::statvfs;
use polyfs_processes as process;

use super::dataset::Dataset;
use super::{BASIC, LIMIT, await_blocks, eventually, largest_holder, seal};
use crate::cases::cluster::Cluster;
use crate::cases::scrub::{BLOCK, flip_block};
use crate::cases::space::used;
use crate::cases::{Context, Measurement, TestCase};

pub(in crate::cases) const MAINTENANCE: TestCase = TestCase {
    id: "erasure-tools",
    title: "df, scrub, drain, fsck and salvage handle shards",
    limit: Duration::from_secs(1800),
    run,
    ..BASIC
};

const NODES: usize = 6;
const DATA: Dataset = Dataset {
    files: 16,
    file_mib: 8,
};

fn run(context: &Context) -> Result<Measurement> {
    let mut cluster = Cluster::whole(&context.binary, &context.scratch, NODES)?;
    cluster.set("replicas", "5")?;
    DATA.write(&cluster)?;
    let df = seal_and_check_df(&cluster).context("df")?;
    scrub(&cluster).context("scrub")?;
    let removed = drain(&mut cluster).context("drain")?;
    cluster.fsck()?;

    cluster.kill_all()?;
    let survivors = (0..=NODES).filter(|index| *index != removed).skip(2);
    let out = context.scratch.join("out");
    let mut salvage = process::command(&context.binary);
    salvage.args(["salvage", "--to"]).arg(&out).arg("--data");
    salvage.args(survivors.map(|index| cluster.data(index)));
    process::check("polyfs salvage", &mut salvage, LIMIT)?;
    DATA.verify_in(&out.join("default"))?;
    Ok(Measurement::new(
        DATA.chunks() as f64,
        "blocks",
        &format!("salvaged from four disks of six; {df}"),
    ))
}

/// Sealed files still count as used, and the space that sealing saves becomes available.
fn seal_and_check_df(cluster: &Cluster) -> Result<String> {
    let mount = cluster.mount("m")?;
    let available = || -> Result<u64> {
        let (used, expected) = (used(&mount.point)?, DATA.bytes());
        ensure!(
            used.abs_diff(expected) <= expected / 5,
            "df counts {used} bytes for {expected} bytes of files"
        );
        let found = statvfs(&mount.point)?;
        Ok(found.blocks_available() * found.fragment_size())
    };
    let before = eventually(available)?;
    seal(cluster, DATA.chunks())?;
    let gained = eventually(|| {
        let gained = available()?.saturating_sub(before);
        ensure!(
            gained >= DATA.bytes() / 4,
            "sealing made only {gained} bytes available"
        );
        Ok(gained)
    })?;
    mount.stop()?;
    Ok(format!("df gained {} MiB", gained >> 20))
}

/// Scrub finds a damaged data shard that nothing has read, and the shard is rebuilt.
fn scrub(cluster: &Cluster) -> Result<()> {
    let is_clean = || -> Result<()> {
        let (code, report) = cluster.scrub()?;
        ensure!(
            code == Some(0) && report.clean && report.bytes >= DATA.bytes() * 3 / 2,
            "exit code {code:?}: {report:?}"
        );
        Ok(())
    };
    eventually(is_clean)?;
    // A data shard holds the file's bytes as they are. Other matches are in freed space.
    let (content, mut flipped) = (DATA.content(0), 0);
    for index in 0..NODES {
        flipped += flip_block(cluster.data(index), &content[7 * BLOCK..][..BLOCK])?;
    }
    ensure!(flipped > 0, "no data file has the shard");
    let (code, report) = cluster.scrub()?;
    ensure!(
        code == Some(1) && !report.clean,
        "the damage was missed: exit code {code:?}, {report:?}"
    );
    DATA.verify(cluster)?;
    eventually(is_clean)?;
    await_blocks(cluster, DATA.chunks()).map(drop)
}

/// Replaces a node with a new one. Returns the old one's index.
fn drain(cluster: &mut Cluster) -> Result<usize> {
    let (id, index) = largest_holder(cluster)?;
    cluster.add(1)?;
    cluster.heal(NODES + 1)?;
    cluster.order("drain", id)?;
    // Removal is refused while the node has shards, so no block may be degraded after it.
    eventually(|| cluster.order("remove", id))?;
    let after = cluster.find("all regions report", LIMIT, |status| {
        status.erasure.filter(|it| it.unreported_regions == 0)
    })?;
    ensure!(
        after.degraded_blocks + after.lost_blocks == 0,
        "the node was removed too early: {after:?}"
    );
    cluster.await_end(index)?;
    await_blocks(cluster, DATA.chunks())?;
    DATA.verify(cluster)?;
    Ok(index)
}
