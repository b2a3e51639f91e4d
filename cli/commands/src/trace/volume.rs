//! Finds the mount to trace by its path, or by the name of the volume that a container host has mounted.

use std::fs;
use std::path::Path;

use anyhow::Context as _;
use polyfs_fuse::trace::TraceTarget;
use polyfs_schema::volume::check_name;

/// A path wins over a volume of the same name.
pub(super) fn find(path: &Path) -> anyhow::Result<TraceTarget> {
    let by_path = TraceTarget::find(path);
    let Some(name) = path
        .to_str()
        .filter(|it| by_path.is_err() && check_name(it).is_ok())
    else {
        return Ok(by_path?);
    };
    let mounts = fs::read_dir("/proc")?.flatten().filter_map(|process| {
        let words = fs::read_to_string(process.path().join("cmdline")).ok()?;
        let (is_read_only, directory) = mount_of(&words, name)?;
        let target = TraceTarget::find(&process.path().join("root").join(directory));
        Some((is_read_only, target.ok()?))
    });
    match mounts.min_by_key(|(is_read_only, _)| *is_read_only) {
        Some((_, target)) => Ok(target),
        None => by_path.with_context(|| {
            format!("no container of this host has a volume {name}; `polyfs volume list` shows its hosts")
        }),
    }
}

/// If this is the command line of a supervisor's mount of `volume`: whether it is read-only, and its directory below the root.
fn mount_of<'a>(command_line: &'a str, volume: &str) -> Option<(bool, &'a str)> {
    let words = Vec::from_iter(command_line.split_terminator('\0'));
    let is_mount =
        words.get(1) == Some(&"mount") && words.contains(&format!("--volume={volume}").as_str());
    let directory = words.last().filter(|_| is_mount)?.strip_prefix('/')?;
    Some((words.contains(&"--read-only"), directory))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mount_of_that_volume_counts() {
        let mount = "polyfs\0mount\0--wait=80s\0--volume=db\0/mnt/1f\0";
        assert_eq!(mount_of(mount, "db"), Some((false, "mnt/1f")));
        assert_eq!(mount_of(mount, "d"), None);
        assert_eq!(
            mount_of("polyfs\0backup\0--volume=db\0/target\0", "db"),
            None
        );
    }
}
