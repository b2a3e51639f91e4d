//! Acceptance test for latent corruption: a scrub finds it, and the page is repaired from its peers.

use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;

use super::cluster::{Cluster, HEAL_LIMIT};
use super::files::{BATCH, Files};
use super::space::data_files;
use super::{Context, Measurement, Requires, TestCase, up};

const NODES: usize = 3;
const FILES: Files = Files {
    count: BATCH,
    average: 100_000,
};
pub(super) const BLOCK: usize = 4096;
/// The scrub that finds the damage repairs it, so the next one is clean.
const REPAIR_LIMIT: Duration = Duration::from_secs(20);

/// See the module.
pub(super) const SCRUB: TestCase = TestCase {
    id: "scrub",
    title: "flipped bytes in a follower's data file: polyfs scrub names the node, and the page is repaired",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(600),
    run: scrub,
};

/// Scrubs until all is well and all three copies were read; how long that took.
fn until_clean(cluster: &Cluster, limit: Duration) -> Result<Duration> {
    let started = Instant::now();
    // The smallest files lie beside their names.
    let least = 3 * FILES.total() / 100 * 99;
    loop {
        let ((code, scrub), status) = (cluster.scrub()?, cluster.status()?);
        if code == Some(0) && scrub.clean && scrub.bytes >= least && status.health == "ok" {
            return Ok(started.elapsed());
        }
        ensure!(
            started.elapsed() < limit,
            "no clean scrub of {least} bytes in {limit:?}: exit code {code:?}, {scrub:?}; {}",
            status.brief()
        );
        std::thread::sleep(Duration::from_secs(1));
    }
}

/// Where the data files of a node hold these bytes.
fn copies(data: &Path, wanted: &[u8]) -> Result<Vec<(PathBuf, u64)>> {
    let mut found = Vec::new();
    for path in data_files(data)? {
        let held = std::fs::read(&path)?;
        let blocks = (0..).step_by(BLOCK).zip(held.chunks(BLOCK));
        let same = blocks.filter(|(_, block)| *block == wanted);
        found.extend(same.map(|(at, _)| (path.clone(), at)));
    }
    Ok(found)
}

/// Turns some bytes over in one block of the largest file.
fn flip(data: &Path) -> Result<()> {
    let bytes = FILES.bytes(0);
    let flipped = flip_block(data, &bytes[7 * BLOCK..][..BLOCK])?;
    ensure!(
        flipped > 0,
        "no data file in {} has the block",
        data.display()
    );
    Ok(())
}

/// Damages each copy of a block in a node's data files. Returns their number.
pub(super) fn flip_block(data: &Path, block: &[u8]) -> Result<usize> {
    let wrong: Vec<u8> = block[..16].iter().map(|byte| !byte).collect();
    let places = copies(data, block)?;
    for (path, at) in &places {
        let file = std::fs::File::options().write(true).open(path)?;
        file.write_all_at(&wrong, *at)?;
        file.sync_all()?;
    }
    Ok(places.len())
}

fn scrub(context: &Context) -> Result<Measurement> {
    let mut cluster = Cluster::whole(&context.binary, &context.scratch, NODES)?;
    let mount = cluster.mount("m")?;
    FILES.write(&mount.point, 0)?;
    mount.stop()?;
    until_clean(&cluster, HEAL_LIMIT).context("before any damage")?;
    let status = cluster.status()?;
    let line = status.nodes.iter().min_by_key(|line| line.leaders);
    let line = line.context("status lists no node")?;
    let (id, index) = (line.id, cluster.index_of(line)?);
    // Whatever it led goes to the others while it stands still.
    cluster.signal(index, Signal::SIGSTOP)?;
    let flipped = cluster
        .missed(index)
        .and_then(|_| flip(cluster.data(index)));
    cluster.signal(index, Signal::SIGCONT)?;
    flipped?;
    cluster.heal(NODES)?;
    let (code, found) = cluster.scrub()?;
    ensure!(
        code == Some(1) && matches!(&found.damaged[..], [only] if only.node == id),
        "one replica on n{id} is damaged; scrub ends with {code:?} and says {found:?}"
    );
    let mended = until_clean(&cluster, REPAIR_LIMIT).context("after the damage was found")?;
    // The repaired replica is needed for a majority now.
    let other = (index + 1) % NODES;
    cluster.kill(other)?;
    let fresh = cluster.mount("fresh")?;
    FILES.check(&fresh.point)?;
    fresh.stop()?;
    cluster.launch(other)?;
    cluster.ready(other)?;
    cluster.heal(NODES)?;
    cluster.fsck()?;
    let more = format!(
        "until g{} on n{id} was whole again; the scrub read {} MB",
        found.damaged[0].group,
        found.bytes / 1_000_000
    );
    Ok(Measurement::new(mended.as_secs_f64(), "s", &more))
}
