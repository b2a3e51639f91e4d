//! The failure of any two nodes of six, and their replacement.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::dataset::Dataset;
use super::{BASIC, LIMIT, is_complete, seal};
use crate::cases::cluster::Cluster;
use crate::cases::{Context, Measurement, TestCase};

pub(in crate::cases) const PAIRS: TestCase = TestCase {
    id: "erasure-pairs",
    title: "with replicas 5, sealed files are equal with any two of six nodes killed, and replacements restore redundancy",
    limit: Duration::from_secs(1800),
    run,
    ..BASIC
};

const NODES: usize = 6;
const DATA: Dataset = Dataset {
    files: 8,
    file_mib: 3,
};

fn await_redundancy(cluster: &Cluster) -> Result<()> {
    cluster
        .reach("any two nodes may fail", LIMIT, |status| {
            is_complete(status, DATA.chunks())
                && status.moves.is_empty()
                && status.erasure.is_some_and(|it| it.fault_tolerance == 2)
        })
        .map(drop)
}

fn read_without(cluster: &mut Cluster, pair: [usize; 2]) -> Result<()> {
    pair.iter().try_for_each(|index| cluster.kill(*index))?;
    DATA.verify(cluster)
        .with_context(|| format!("without nodes {pair:?}"))
}

fn run(context: &Context) -> Result<Measurement> {
    let mut cluster = Cluster::whole(&context.binary, &context.scratch, NODES)?;
    cluster.set("replicas", "5")?;
    DATA.write(&cluster)?;
    seal(&cluster, DATA.chunks())?;
    await_redundancy(&cluster)?;
    let pairs: Vec<_> = (0..NODES)
        .flat_map(|high| (0..high).map(move |low| [low, high]))
        .collect();
    for pair in &pairs {
        read_without(&mut cluster, *pair)?;
        pair.iter().try_for_each(|index| cluster.launch(*index))?;
        pair.iter().try_for_each(|index| cluster.ready(*index))?;
        await_redundancy(&cluster)?;
    }

    cluster.set("dead_after", "20s")?;
    read_without(&mut cluster, [0, 1])?;
    cluster.reach(
        "status shows that no more nodes may fail",
        LIMIT,
        |status| {
            status
                .erasure
                .is_some_and(|it| it.block_tolerance == Some(0) && it.fault_tolerance == 0)
        },
    )?;
    cluster.add(2)?;
    let joined = Instant::now();
    await_redundancy(&cluster)?;
    let took = joined.elapsed();
    cluster.fsck()?;
    // Every read now needs rebuilt shards.
    read_without(&mut cluster, [2, 3])?;
    let more = format!(
        "redundancy returned {took:.0?} after two replacements joined, with dead_after 20s"
    );
    Ok(Measurement::count(pairs.len(), "pairs", &more))
}
