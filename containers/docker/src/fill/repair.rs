//! `polyfs docker refill`: makes a volume usable again after its first fill was interrupted.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::Root;
use crate::command;
use crate::host_dir::{Entry, HostDir};

/// Longer than a dead host keeps the lock.
const LOCK_WAIT: Duration = Duration::from_secs(45);
const LOCK_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the snapshot that holds the removed files, if it has removed any.
pub(crate) fn run(dir: &HostDir, volume: &str, keeps_files: bool) -> Result<Option<String>> {
    let id = polyfs_supervisor::unique_id()?;
    let point = format!("/run/polyfs-refill-{id}");
    fs::create_dir(&point).with_context(|| format!("cannot create {point}"))?;
    let mounted = polyfs(
        dir,
        &["mount", "--daemon", &format!("--volume={volume}"), &point],
    );
    let result = mounted.and_then(|()| {
        let snapshot = (!keeps_files).then(|| format!("before-refill-{id}"));
        let repaired = repair(dir, volume, Path::new(&point), snapshot.as_deref());
        repaired.and(polyfs(dir, &["umount", &point]))?;
        Ok(snapshot)
    });
    let _still_mounted = fs::remove_dir(&point);
    result
}

fn repair(dir: &HostDir, volume: &str, point: &Path, snapshot: Option<&str>) -> Result<()> {
    let (mut root, deadline) = (Root::open(point)?, Instant::now() + LOCK_WAIT);
    while !root.try_lock()? {
        ensure!(
            Instant::now() < deadline,
            "a host is still filling volume {volume}; wait until it has finished"
        );
        std::thread::sleep(LOCK_INTERVAL);
    }
    ensure!(
        root.has_copy_begun()?,
        "volume {volume} has no interrupted fill; nothing was changed"
    );
    if let Some(snapshot) = snapshot {
        polyfs(dir, &["snapshot", "create", "--", volume, snapshot])?;
        remove_entries(point).with_context(|| {
            format!("cannot empty volume {volume}; its files are in the snapshot {snapshot}")
        })?;
        // The marker stays, because an existing container would start on the empty volume without a copy.
        return Ok(root.commit()?);
    }
    Ok(root.unmark()?)
}

fn remove_entries(directory: &Path) -> std::io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        } else {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Runs the script, because the binary may need the image's libraries.
fn polyfs(dir: &HostDir, arguments: &[&str]) -> Result<()> {
    let output = Command::new(dir.path(Entry::Wrapper))
        .args(arguments)
        .output();
    command::checked(output.context("cannot run polyfs")?).map(drop)
}
