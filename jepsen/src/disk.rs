//! A small disk for one node: a file with a filesystem in it.
//!
//! Owns its making, filling and going. The size has room for a node's reserve and a short run.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use polyfs_processes as processes;

const SIZE: &str = "3G";
const LIMIT: Duration = Duration::from_secs(60);

fn bash(name: &str, script: &str, arguments: &[&Path]) -> Result<()> {
    processes::check(name, &mut processes::bash(script, arguments), LIMIT).map(drop)
}

fn image(disk: &Path) -> PathBuf {
    disk.with_extension("image")
}

/// Makes one and mounts it at `disk`. Nothing of it is reserved for root, who runs the nodes.
pub(crate) fn make(disk: &Path) -> Result<()> {
    let script = format!(
        r#"mkdir -p "$1"; truncate -s {SIZE} "$2"; mkfs.ext4 -q -m 0 "$2"; mount -o loop "$2" "$1""#
    );
    bash("a disk for a node", &script, &[disk, &image(disk)])
}

/// Takes all the room that is left.
pub(crate) fn fill(disk: &Path) -> Result<()> {
    // Both fail, and keep what they got.
    let script =
        format!(r#"fallocate -l {SIZE} "$1/filler" || cat /dev/zero >>"$1/filler" || true"#);
    bash("filling a disk", &script, &[disk])
}

/// Gives it back.
pub(crate) fn make_room(disk: &Path) -> Result<()> {
    Ok(std::fs::remove_file(disk.join("filler"))?)
}

/// Unmounts it; the file goes with the directory it is in.
pub(crate) fn take_away(disk: &Path) {
    let _reported_by_the_removal = bash("taking a disk away", r#"umount "$1""#, &[disk]);
}

/// Unmounts what a run that was killed has left mounted in its directory.
pub(crate) fn unmount_below(home: &Path) -> Result<()> {
    let script = r#"findmnt --list --noheadings --output TARGET | while IFS= read -r point; do
        if [[ $point == "$1"/* ]]; then umount --lazy "$point"; fi
    done"#;
    bash("unmounting", script, &[&home.canonicalize()?])
}

/// The space of the files in and below a directory whose names start with `prefix`. They may vanish meanwhile.
pub(crate) fn allocated_bytes(directory: &Path, prefix: &str) -> Result<u64> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(0),
        entries => entries?,
    };
    let mut bytes = 0;
    for entry in entries {
        let entry = entry?;
        let is_counted = entry.file_name().to_string_lossy().starts_with(prefix);
        bytes += match entry.metadata() {
            Ok(found) if found.is_dir() => allocated_bytes(&entry.path(), prefix)?,
            Ok(found) if is_counted => found.blocks() * 512,
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
            Ok(_) | Err(_) => 0,
        };
    }
    Ok(bytes)
}
