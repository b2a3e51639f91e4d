//! Measures the disk space, memory and read speed of sealed data on six nodes.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

use super::dataset::{Dataset, path};
use super::{BASIC, eventually, largest_holder, seal};
use crate::cases::cluster::Cluster;
use crate::cases::space::data_files;
use crate::cases::{Context, Measurement, TestCase};

pub(in crate::cases) const SPACE: TestCase = TestCase {
    id: "erasure-space",
    title: "2 GB sealed on six nodes take at most 1.6 bytes per byte beyond the preallocated logs and reserves",
    limit: Duration::from_secs(1800),
    run: space,
    ..BASIC
};

pub(in crate::cases) const BENCHMARK: TestCase = TestCase {
    id: "erasure-benchmark",
    title: "measures cold reads of sealed against replicated files, also with a node down",
    run: benchmark,
    ..SPACE
};

const NODES: usize = 6;
const MB: u64 = 1_000_000;
const RATIO_MAX: f64 = 1.6;
const SAMPLES: usize = 5;

/// What `du` counts in all data directories for the files whose names have this prefix.
fn allocated_bytes(cluster: &Cluster, prefix: &str) -> Result<u64> {
    let mut bytes = 0;
    for index in 0..NODES {
        for entry in std::fs::read_dir(cluster.data(index))? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(prefix) {
                bytes += entry.metadata()?.blocks() * 512;
            }
        }
    }
    Ok(bytes)
}

fn space(context: &Context) -> Result<Measurement> {
    let data = Dataset {
        files: 60,
        file_mib: 32,
    };
    let cluster = Cluster::whole(&context.binary, &context.scratch, NODES)?;
    // Measured on the empty cluster, so that any growth counts against the data.
    let (logs, reserves) = (
        allocated_bytes(&cluster, "log-")?,
        allocated_bytes(&cluster, "ballast")?,
    );
    data.write(&cluster)?;
    let (writing_peak, started) = (cluster.peak_memory()?, Instant::now());
    seal(&cluster, data.chunks())?;
    let (sealing, peak) = (started.elapsed(), cluster.peak_memory()?);
    let figure = eventually(|| {
        let total = allocated_bytes(&cluster, "")?;
        let ratio = total.saturating_sub(logs + reserves) as f64 / data.bytes() as f64;
        let more = format!(
            "{} MB sealed in {sealing:.0?}; du {} MB after {:.0?}, with {} MB of data files, {} MB of logs and {} MB of reserves; \
             peak node memory {} MB (target 400), {} MB before sealing",
            data.bytes() / MB,
            total / MB,
            started.elapsed(),
            allocated_bytes(&cluster, "data-")? / MB,
            logs / MB,
            reserves / MB,
            peak / MB,
            writing_peak / MB
        );
        ensure!(ratio <= RATIO_MAX, "{ratio:.3} bytes per byte; {more}");
        Ok(Measurement::new(ratio, "bytes per byte", &more))
    })?;
    data.verify(&cluster)?;
    cluster.fsck()?;
    Ok(figure)
}

/// One sequential reader's speed in MB/s, through a new mount and with the nodes' page caches emptied.
fn read_cold(cluster: &Cluster, data: Dataset) -> Result<f64> {
    for index in 0..NODES {
        for file in data_files(cluster.data(index))? {
            posix_fadvise(
                File::open(file)?,
                0,
                0,
                PosixFadviseAdvice::POSIX_FADV_DONTNEED,
            )?;
        }
    }
    let mount = cluster.mount("m")?;
    let (mut buffer, started) = (vec![0; 1 << 20], Instant::now());
    for number in 0..data.files {
        let mut file = File::open(path(&mount.point, number))?;
        (0..data.file_mib).try_for_each(|_| file.read_exact(&mut buffer))?;
    }
    let took = started.elapsed();
    mount.stop()?;
    Ok(data.bytes() as f64 / MB as f64 / took.as_secs_f64())
}

/// The median speed, and the same as text with the range.
fn measure(cluster: &Cluster, data: Dataset) -> Result<(f64, String)> {
    data.verify(cluster)?;
    let mut speeds = (0..SAMPLES)
        .map(|_| read_cold(cluster, data))
        .collect::<Result<Vec<_>>>()?;
    speeds.sort_by(f64::total_cmp);
    let median = speeds[SAMPLES / 2];
    Ok((
        median,
        format!(
            "{median:.0} MB/s ({:.0} to {:.0})",
            speeds[0],
            speeds[SAMPLES - 1]
        ),
    ))
}

fn benchmark(context: &Context) -> Result<Measurement> {
    let data = Dataset {
        files: 4,
        file_mib: 128,
    };
    let mut cluster = Cluster::whole(&context.binary, &context.scratch, NODES)?;
    data.write(&cluster)?;
    cluster.until("no replica moves", |status| status.moves.is_empty())?;
    let replicated = measure(&cluster, data)?;
    seal(&cluster, data.chunks())?;
    let sealed = measure(&cluster, data)?;
    let (_, victim) = largest_holder(&cluster)?;
    cluster.kill(victim)?;
    cluster.missed(victim)?;
    let degraded = measure(&cluster, data)?;
    let more = format!(
        "{:.2} with a node down (targets 0.8 and 0.5); replicated {}, sealed {}, degraded {}",
        degraded.0 / replicated.0,
        replicated.1,
        sealed.1,
        degraded.1
    );
    Ok(Measurement::new(
        sealed.0 / replicated.0,
        "of replicated speed",
        &more,
    ))
}
