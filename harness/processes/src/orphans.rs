//! Kills the processes that a command left behind, such as a server that daemonised.

use std::ffi::OsStr;
use std::path::Path;
use std::time::Instant;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs::process::{Process, all_processes};

use super::{GRACE, POLL_INTERVAL};

/// The environment variable that marks a command and all its descendants.
pub const MARK: &str = "POLYFS_ACCEPT_LINE";

/// Kills, by id, every process that carries this mark, and waits until none does.
pub fn end(value: &Path) {
    let started = Instant::now();
    loop {
        let found = marked(value);
        if found.is_empty() || started.elapsed() > GRACE {
            return;
        }
        for id in found {
            let _gone = kill(Pid::from_raw(id), Signal::SIGKILL);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

pub(crate) fn marked(value: &Path) -> Vec<i32> {
    let is_marked = |process: &Process| {
        let environment = process.environ().unwrap_or_default();
        environment
            .get(OsStr::new(MARK))
            .is_some_and(|mark| mark == value.as_os_str())
    };
    let all = all_processes().into_iter().flatten().flatten();
    all.filter(is_marked).map(|process| process.pid).collect()
}
