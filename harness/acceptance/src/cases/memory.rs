//! Measures the memory of nodes under twelve busy mounts.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::cluster::{Cluster, Options};
use super::{Context, Measurement, Requires, TestCase, up};

const NODES: usize = 3;
const MOUNTS: usize = 12;
const BUDGET_BYTES: u64 = 256_000_000;

/// Each mount writes three large files and many small ones. Then it verifies those of the previous mount.
const LOAD: &str = r#"
mkdir -p source/small
head -c 48M /dev/urandom >source/large
head -c 1200K source/large | split -b 4K - source/small/
pids=()
finish() { for pid in "${pids[@]}"; do wait "$pid"; done; pids=(); }
for mount; do
    for file in 1 2 3; do
        dd if=source/large of="$mount/${mount##*/}.$file" bs=1M conv=fsync status=none & pids+=($!)
    done
    cp -r source/small "$mount/${mount##*/}" & pids+=($!)
done
finish
previous=${mount##*/}
for mount; do
    for file in 1 2 3; do
        cmp source/large "$mount/$previous.$file" & pids+=($!)
    done
    diff -r source/small "$mount/$previous" & pids+=($!)
    previous=${mount##*/}
done
finish
"#;

pub(super) const BUDGET: TestCase = TestCase {
    id: "memory-budget",
    title: "with --memory 256MB, nodes stay within it while twelve mounts write and read",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(900),
    run: budget,
};

fn budget(context: &Context) -> Result<Measurement> {
    let mut cluster = Cluster::new(&context.binary, &context.scratch, Options::default())?;
    cluster.add_with(NODES, |_| Ok(vec![format!("--memory={BUDGET_BYTES}")]))?;
    cluster.heal(NODES)?;
    let mounts = (0..MOUNTS).map(|number| cluster.mount(&format!("m{number}")));
    let mounts = mounts.collect::<Result<Vec<_>>>()?;
    let points: Vec<_> = mounts.iter().map(|mount| &mount.point).collect();
    let started = Instant::now();
    context.bash("the load", LOAD, &points, Duration::from_secs(600))?;
    let more = format!("at the peak, in a load of {:.0?}", started.elapsed());
    cluster.heal(NODES)?;
    let peak = cluster.peak_memory()?;
    ensure!(peak <= BUDGET_BYTES, "a node used {peak} bytes {more}");
    Ok(Measurement::count(
        (peak / 1_000_000).try_into()?,
        "MB",
        &more,
    ))
}
