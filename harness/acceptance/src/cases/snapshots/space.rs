//! Removing snapshots returns their space, even when every disk is full.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::{LIMIT, eventually};
use crate::cases::bad_input::{block, fill_up, store, stored};
use crate::cases::cluster::Cluster;
use crate::cases::space::{MIB, NODES, SPARE, fill, start, taken, used};
use crate::cases::{Context, Measurement, Requires, TestCase, up};

pub(in crate::cases) const FULL: TestCase = TestCase {
    id: "snapshot-full",
    title: "on full disks, snapshots stay readable, and removing them returns their space",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(900),
    run,
};

/// What an empty cluster's records may take.
const EMPTY_BYTES_MAX: u64 = 24 * MIB;

/// Waits until statfs and the nodes' data files show an empty cluster.
pub(super) fn await_empty(cluster: &Cluster, point: &Path) -> Result<Duration> {
    eventually(|| {
        let (counted, on_disks) = (used(point)?, taken(cluster)?);
        ensure!(
            counted <= EMPTY_BYTES_MAX && on_disks <= SPARE,
            "statfs counts {} MiB, and data files take {} MiB",
            counted / MIB,
            on_disks / MIB
        );
        Ok(())
    })
}

fn run(context: &Context) -> Result<Measurement> {
    let cluster = start(context)?;
    let snapshot = |verb, name| cluster.ask(&["snapshot", verb, "default", name], LIMIT);
    let mount = cluster.mount("m")?;
    let first = mount.point.join("first");
    store(&first, &block(1))?;
    snapshot("create", "early")?;
    let (blocks, _) = fill_up(&mount.point)?;
    (0..NODES).try_for_each(|node| fill(context, &cluster, node))?;
    snapshot("create", "full")?;
    context.bash("deleting all files", r#"rm "$1"/*"#, &[&mount.point], LIMIT)?;

    let old = cluster.mount_with("full", &["--snapshot", "full"])?;
    for number in 0..blocks {
        ensure!(
            stored(&old.point.join(format!("fill-{number}")))? == block(number),
            "the snapshot has lost block {number}"
        );
    }
    old.stop()?;
    let held = used(&mount.point)?;
    ensure!(
        held > EMPTY_BYTES_MAX * 4,
        "statfs counts only {held} bytes for {blocks} blocks"
    );
    snapshot("remove", "full")?;
    let took = await_empty(&cluster, &mount.point)?;
    eventually(|| Ok(store(&first, &block(2))?))?;

    let old = cluster.mount_with("early", &["--snapshot", "early"])?;
    ensure!(
        stored(&old.point.join("first"))? == block(1),
        "the remaining snapshot has changed"
    );
    old.stop()?;
    mount.stop()?;
    cluster.fsck()?;
    Ok(Measurement::new(
        took.as_secs_f64(),
        "s",
        &format!("to free {} MiB", held / MIB),
    ))
}
