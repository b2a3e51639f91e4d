//! Saves and ends a mount at shutdown, after the services that may write to it.
//!
//! Most of those are not ordered after the mount, so this waits until systemd is stopping no service. The units that are
//! ordered before the caller, such as the network's, wait meanwhile.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use polyfs_host::mount_table::MountTable;

/// By default, systemd kills a service after 90 s.
const SERVICES_LIMIT: Duration = Duration::from_secs(100);
/// With `timeout=never`, a write-back would outlast an outage.
const SAVE_LIMIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// One poll may fall between two jobs.
const IDLE_POLLS: u8 = 3;

pub(super) fn save(point: &Path) -> anyhow::Result<()> {
    if polyfs_fuse::polyfs_around(point).is_none_or(|it| it != point) {
        return Ok(());
    }
    let start_write_back = || {
        let ((sender, receiver), point) = (std::sync::mpsc::channel(), point.to_owned());
        let work = move || drop(sender.send(polyfs_fuse::write_back(&point)));
        polyfs_threads::spawn("polyfs-save", work).map(|_| receiver)
    };
    // Other machines may be shutting down too.
    let _repeated_below = start_write_back();
    await_services(|unit| !unit.starts_with("polyfs-save@"));
    let result = start_write_back()?.recv_timeout(SAVE_LIMIT).ok();
    Ok(result.context("the write-back is slow, and continues until the unmount")??)
}

/// Leaves a bind mount or a dead mount to umount(8).
pub(super) fn stop(point: &Path) -> anyhow::Result<()> {
    await_services(|_| true);
    let Ok(device) = polyfs_fuse::device(point) else {
        return Ok(());
    };
    let mounts = MountTable::read().unwrap_or_default();
    match mounts.entries().iter().find(|it| it.device == device) {
        Some(first) if first.point == point => polyfs_mount::shutdown::terminate(&device),
        _ => Ok(()),
    }
}

fn await_services(counts: fn(&str) -> bool) {
    let mut list = Command::new("systemctl");
    list.args(["list-jobs", "--no-legend", "--full"]);
    let (started, mut idle_polls) = (Instant::now(), 0);
    while idle_polls < IDLE_POLLS && started.elapsed() < SERVICES_LIMIT {
        std::thread::sleep(POLL_INTERVAL);
        let jobs = list.output().map(|it| it.stdout).unwrap_or_default();
        let jobs = String::from_utf8_lossy(&jobs);
        let is_busy = jobs.lines().filter_map(stopping_service).any(counts);
        idle_polls = if is_busy { 0 } else { idle_polls + 1 };
    }
}

/// The unit in a row of `systemctl list-jobs`, if its processes are being stopped.
fn stopping_service(job: &str) -> Option<&str> {
    let [_, unit, "stop", "running"] = Vec::from_iter(job.split_whitespace())[..] else {
        return None;
    };
    (unit.ends_with(".service") || unit.ends_with(".scope")).then_some(unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_that_wait_for_the_mount_are_not_awaited() {
        let jobs = "1 db.service  stop running\n2 networking.service stop waiting\n\
            3 srv-web.mount stop running\n4 session-1.scope stop running\n5 a.service start running";
        let awaited = Vec::from_iter(jobs.lines().filter_map(stopping_service));
        assert_eq!(awaited, ["db.service", "session-1.scope"]);
    }
}
