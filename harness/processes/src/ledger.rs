//! Records the processes started for a directory, so that a caller can kill them if their parent was killed.

use std::io::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const NAME: &str = "processes";

/// A process's start time in clock ticks since boot. Together with the PID, it identifies the process.
fn start_time(id: u32) -> Option<String> {
    crate::inspect::stat(id).map(|stat| stat.starttime.to_string())
}

/// Records a process in the directory that holds its log.
pub(super) fn note(log: &Path, id: u32) -> Result<()> {
    let path = log.with_file_name(NAME);
    let mut file = std::fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(&path)
        .with_context(|| format!("{}", path.display()))?;
    writeln!(file, "{id} {}", start_time(id).unwrap_or_default())?;
    Ok(())
}

/// Kills every recorded process, unless its PID has been reused.
pub fn kill_all(directory: &Path) {
    let text = std::fs::read_to_string(directory.join(NAME)).unwrap_or_default();
    for line in text.lines() {
        let Some((id, since)) = line.split_once(' ') else {
            continue;
        };
        if let Ok(id) = id.parse::<u32>()
            && start_time(id).as_deref() == Some(since)
            && let Ok(raw) = i32::try_from(id)
        {
            let _gone = kill(Pid::from_raw(raw), Signal::SIGKILL);
        }
    }
}
