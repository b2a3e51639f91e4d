//! Sealing as a user meets it, on the smallest cluster that can seal.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::dataset::{Dataset, compare, path};
use super::{ENABLE, LIMIT, await_blocks, largest_holder, seal};
use crate::cases::cluster::Cluster;
use crate::cases::{Context, Measurement, Requires, TestCase, up};

pub(in crate::cases) const BASIC: TestCase = TestCase {
    id: "erasure-basic",
    title: "three nodes refuse to seal; on four, sealed files and their snapshot survive overwrites and a killed node",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(900),
    run,
};

const DATA: Dataset = Dataset {
    files: 3,
    file_mib: 3,
};

fn run(context: &Context) -> Result<Measurement> {
    let mut cluster = Cluster::whole(&context.binary, &context.scratch, 3)?;
    cluster.await_level_above(0)?;
    let refusal = cluster
        .ask(ENABLE, LIMIT)
        .err()
        .context("three nodes accepted --erasure-after")?;
    ensure!(
        format!("{refusal:#}").contains("at least 4 nodes"),
        "unclear refusal: {refusal:#}"
    );
    DATA.write(&cluster)?;
    cluster.add(1)?;
    cluster.heal(4)?;
    seal(&cluster, DATA.chunks())?;
    // The blocks survive two failures, but three replicas of their layouts only one.
    cluster.reach(
        "status shows 2+2 and a fault tolerance of 1",
        LIMIT,
        |status| {
            status.erasure.is_some_and(|it| {
                (it.sealed_bytes, it.stored_bytes) == (DATA.bytes(), 2 * DATA.bytes())
                    && (it.block_tolerance, it.fault_tolerance) == (Some(2), 1)
            })
        },
    )?;
    DATA.verify(&cluster).context("after sealing")?;
    cluster.ask(&["snapshot", "create", "default", "sealed"], LIMIT)?;

    let (_, victim) = largest_holder(&cluster)?;
    cluster.kill(victim)?;
    DATA.verify(&cluster).context("with a node down")?;
    cluster.reach("status shows degraded blocks", LIMIT, |status| {
        status
            .erasure
            .is_some_and(|it| it.degraded_blocks == DATA.chunks())
    })?;
    let changed = change(&cluster).context("changing sealed files with a node down")?;
    cluster.restart(victim)?;
    let snapshot = cluster.mount_with("snapshot", &["--snapshot", "sealed"])?;
    DATA.verify_in(&snapshot.point)?;
    snapshot.stop()?;
    cluster.ask(&["snapshot", "remove", "default", "sealed"], LIMIT)?;

    // The first file keeps three chunks, and the second two.
    await_blocks(&cluster, 5)?;
    let mount = cluster.mount("m")?;
    for (number, expected) in (0..).zip(&changed) {
        compare(&path(&mount.point, number), expected)?;
    }
    mount.stop()?;
    cluster.fsck()?;
    Ok(Measurement::new(
        DATA.chunks() as f64,
        "blocks",
        "sealed, changed with a node down, and sealed again",
    ))
}

/// Overwrites a chunk boundary of the first file, truncates the second and deletes the third. Returns the new contents.
fn change(cluster: &Cluster) -> Result<[Vec<u8>; 2]> {
    let mount = cluster.mount("m")?;
    let open = |number| File::options().write(true).open(path(&mount.point, number));
    let [mut first, mut second] = [0, 1].map(|number| DATA.content(number));
    let (offset, patch) = (1_040_000_usize, [7; 20_000]);
    first[offset..][..patch.len()].copy_from_slice(&patch);
    open(0)?.write_all_at(&patch, offset as u64)?;
    open(0)?.sync_all()?;
    second.truncate(1_700_001);
    open(1)?.set_len(second.len() as u64)?;
    std::fs::remove_file(path(&mount.point, 2))?;
    mount.stop()?;
    Ok([first, second])
}
