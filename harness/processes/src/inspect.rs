//! Facts about running processes and mounts, from procfs.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use procfs::process::{MountInfo, Process, Stat};

pub(crate) fn stat(id: u32) -> Option<Stat> {
    process(id).ok()?.stat().ok()
}

fn process(id: u32) -> Result<Process> {
    Ok(Process::new(i32::try_from(id)?)?)
}

/// Whether all threads of a process have exited. Its parent need not have waited for it.
pub fn has_ended(id: u32) -> bool {
    stat(id).is_none_or(|stat| stat.state == 'Z' && stat.num_threads <= 1)
}

/// A running child of a process that has this command name.
pub fn child_named(id: u32, name: &str) -> Result<Option<u32>> {
    let threads = process(id)?.tasks()?.flatten();
    let mut children = threads.flat_map(|thread| thread.children().unwrap_or_default());
    Ok(children
        .find(|child| stat(*child).is_some_and(|stat| stat.comm == name && stat.state != 'Z')))
}

/// The resources that a process uses, without those of its children.
pub struct Usage {
    /// User and system time since its start.
    pub cpu: Duration,
    /// Resident memory now.
    pub resident_bytes: u64,
    /// The most resident memory since its start.
    pub peak_bytes: u64,
}

/// Measures a running process.
pub fn usage(id: u32) -> Result<Usage> {
    let process = process(id)?;
    let (stat, status) = (process.stat()?, process.status()?);
    let bytes = |kib: Option<u64>| kib.map(|kib| kib * 1024).context("the process has exited");
    Ok(Usage {
        cpu: Duration::from_millis((stat.utime + stat.stime) * 1000 / procfs::ticks_per_second()),
        resident_bytes: bytes(status.vmrss)?,
        peak_bytes: bytes(status.vmhwm)?,
    })
}

/// Resident memory, with each shared page divided among its users (PSS).
pub fn proportional_bytes(id: u32) -> Result<u64> {
    let maps = process(id)?.smaps_rollup()?.memory_map_rollup;
    let bytes = maps.iter().find_map(|map| map.extension.map.get("Pss"));
    bytes.copied().context("the process has exited")
}

/// Memory that no file backs, resident or swapped out: heap, stacks and shared memory, but not code.
pub fn anonymous_bytes(id: u32) -> Result<u64> {
    let status = process(id)?.status()?;
    let (private, shared) = status
        .rssanon
        .zip(status.rssshmem)
        .context("the process has exited")?;
    Ok((private + shared + status.vmswap.unwrap_or(0)) * 1024)
}

/// The number of open file descriptors.
pub fn descriptors(id: u32) -> Result<u64> {
    Ok(process(id)?.fd_count()?.try_into()?)
}

/// The number of threads.
pub fn threads(id: u32) -> Result<u64> {
    Ok(process(id)?.status()?.threads)
}

/// Whether something is mounted at exactly this canonical path. Does not touch the mount.
pub fn is_mounted(path: &Path) -> bool {
    mounts().iter().any(|mounted| mounted == path)
}

/// All mount points of this mount namespace, oldest first. Bytes that are not UTF-8 become U+FFFD.
pub fn mounts() -> Vec<PathBuf> {
    // `Process::mountinfo` fails as a whole if any path is not UTF-8.
    let table = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    String::from_utf8_lossy(&table)
        .lines()
        .filter_map(|line| MountInfo::from_line(line).ok())
        .map(|mount| {
            mount
                .mount_point
                .to_string_lossy()
                .replace("\\040", " ")
                .into()
        })
        .collect()
}
