//! Acceptance tests for deferred metadata: how a volume gets it, and what survives kill -9.

use std::fs::{self, File};
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use polyfs_processes::metadata::Metadata;

use super::cluster::{Cluster, free_address};
use super::{Context, Measurement, Requires, TestCase, up};

pub(super) const CRASH: TestCase = TestCase {
    id: "deferred-crash",
    title: "deferred changes are coherent, durable at fsync of a directory, and lost only from the end",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(180),
    run,
};

pub(super) const MODES: TestCase = TestCase {
    id: "deferred-modes",
    title: "up --metadata, default_metadata and --exclusive choose the mode, and top suggests it",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(300),
    run: modes,
};

const FILES: usize = 100;

fn modes(context: &Context) -> Result<Measurement> {
    let address = free_address()?;
    let arguments = [context.binary.as_path(), Path::new(&address)];
    let script = include_str!("../../scripts/metadata_modes.sh");
    context.bash("modes", script, &arguments, MODES.limit)?;
    Ok(Measurement::count(3, "starts", ""))
}

fn create(dir: &Path, numbers: Range<usize>) -> Result<()> {
    for number in numbers {
        File::create_new(dir.join(number.to_string()))?;
    }
    Ok(())
}

/// The number of files in a directory, which must be numbered from 0 without a gap.
fn prefix(dir: &Path) -> Result<usize> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(dir)? {
        numbers.push(entry?.file_name().to_string_lossy().parse::<usize>()?);
    }
    numbers.sort_unstable();
    ensure!(
        numbers.iter().copied().eq(0..numbers.len()),
        "{} has a gap: {numbers:?}",
        dir.display()
    );
    Ok(numbers.len())
}

fn run(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    cluster.set_metadata(Metadata::Deferred)?;
    let reader = cluster.mount("reader")?;
    let mut lost = 0;
    for unsynced in [0, FILES] {
        let writer = cluster.mount("writer")?;
        let [shared, private] = ["shared", "private"].map(|name| format!("{name}-{unsynced}"));
        fs::create_dir(writer.point.join(&shared))?;
        create(&writer.point.join(&shared), 0..FILES)?;
        let seen = prefix(&reader.point.join(&shared))?;
        ensure!(
            seen == FILES,
            "the other mount sees {seen} of {FILES} files"
        );

        let (dir, worker) = (writer.point.join(&private), writer.worker_id()?);
        fs::create_dir(&dir)?;
        create(&dir, 0..FILES)?;
        File::open(&dir)?.sync_all()?;
        create(&dir, FILES..FILES + unsynced)?;
        // Finding and killing both processes would give the worker time to send its queue.
        nix::sys::signal::kill(
            nix::unistd::Pid::from_raw(worker.try_into()?),
            nix::sys::signal::SIGSTOP,
        )?;
        writer.kill()?;
        let kept = prefix(&reader.point.join(&private))?;
        ensure!(kept >= FILES, "{kept} of {FILES} synced files survived");
        lost += FILES + unsynced - kept;
    }
    reader.stop()?;
    cluster.fsck()?;
    Ok(Measurement::count(
        lost,
        "files lost",
        &format!("of {FILES} unsynced"),
    ))
}
