//! Measures snapshots and clones of a small and a large volume.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::LIMIT;
use crate::cases::cluster::Cluster;
use crate::cases::files::Files;
use crate::cases::{Context, Measurement, Requires, TestCase, up};

pub(in crate::cases) const BENCHMARK: TestCase = TestCase {
    id: "snapshot-benchmark",
    title: "a snapshot of a mounted volume takes under 1 s at 1,000 and at 100,000 files",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(3600),
    run,
};

const TARGET: Duration = Duration::from_secs(1);
const SAMPLES: usize = 9;

fn run(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::whole(&context.binary, &context.scratch, 3)?;
    let time = |arguments: &[&str]| {
        let started = Instant::now();
        cluster.ask(arguments, LIMIT).map(|_| started.elapsed())
    };
    let (mut results, mut slowest) = (Vec::new(), Duration::ZERO);
    for count in [1_000, 100_000] {
        let (volume, clone) = (format!("files{count}"), format!("clone{count}"));
        time(&["volume", "create", &volume])?;
        let (mount, files) = (
            cluster.mount_with(&volume, &["--volume", &volume])?,
            Files {
                count,
                average: 1000,
            },
        );
        files.write(&mount.point, 0)?;
        let mut times = Vec::new();
        for name in (0..SAMPLES).map(|number| format!("s{number}")) {
            std::fs::write(mount.point.join("unsynced"), &name)?;
            times.push(time(&["snapshot", "create", &volume, &name])?);
        }
        mount.stop()?;
        let cloning = time(&["volume", "clone", &volume, &clone, "--snapshot", "s3"])?;
        let mount = cluster.mount_with(&clone, &["--volume", &clone])?;
        ensure!(
            std::fs::read(mount.point.join("unsynced"))? == b"s3",
            "the snapshot has the wrong content"
        );
        files.check(&mount.point)?;
        mount.stop()?;
        times.sort_unstable();
        let (median, most) = (times[SAMPLES / 2], times[SAMPLES - 1]);
        slowest = slowest.max(most);
        results.push(format!(
            "{count} files: median {median:.1?}, slowest {most:.1?}, clone {cloning:.1?}"
        ));
    }
    let results = results.join("; ");
    Measurement::within(slowest, TARGET, &results).context(results)
}
