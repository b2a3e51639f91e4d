//! Refuses to write a copy into the container that runs the PolyFS image, where it would vanish with that container.

use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::output::usage;
use crate::paths;

/// Only the image has this file; docker/rootfs.sh writes it.
const IMAGE_MARKER: &str = "/etc/polyfs-runtime";
/// The filesystems that Docker creates for each container.
const EPHEMERAL: [&str; 3] = ["/", "/dev", "/dev/shm"];

/// Checks a local destination, which need not exist yet. Outside the image, every path passes.
///
/// # Errors
/// A usage error if `path` is on the container's own filesystem, instead of a volume or bind mount.
pub fn require_persistent(path: &Path) -> anyhow::Result<()> {
    if !Path::new(IMAGE_MARKER).exists() || !may_be_on_any(path, &EPHEMERAL, mount_id) {
        return Ok(());
    }
    Err(usage(format!(
        "{} is in this container's own filesystem, and would be lost with the container; name a path on a volume or \
         bind mount (docker run -v HOST_DIR:DIR), or run the host's own command: POLYFS_DIR/polyfs-docker/polyfs, \
         by default in /var/lib, or on Kubernetes /var/lib/polyfs-kubernetes/polyfs",
        path.display()
    )))
}

/// Whether the deepest existing directory of `path` may be on the same mount as one of `directories`.
///
/// Device numbers are only the fallback: with some storage drivers the root and a bind mount share one, so they refuse more.
fn may_be_on_any(path: &Path, directories: &[&str], mount_id: fn(&Path) -> Option<u64>) -> bool {
    let real = paths::real(path);
    let Some(directory) = real.ancestors().find(|ancestor| ancestor.is_dir()) else {
        return true;
    };
    let device = |path: &Path| fs::metadata(path).ok().map(|it| it.dev());
    let mut others = directories.iter().map(Path::new);
    others.any(|other| match (mount_id(directory), mount_id(other)) {
        (Some(id), Some(other_id)) => id == other_id,
        _ => device(directory).is_none_or(|own| device(other) == Some(own)),
    })
}

/// `None` without /proc, or if the directory cannot be read.
fn mount_id(directory: &Path) -> Option<u64> {
    let file = File::open(directory).ok()?;
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd())).ok()?;
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?;
    id.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_belongs_to_the_mount_where_it_would_be_created() {
        let is_on_root = |path| may_be_on_any(Path::new(path), &["/"], mount_id);
        assert!(is_on_root("/no such/directory"));
        assert!(is_on_root("/proc/../no such"));
        assert!(is_on_root("/proc/self/root/no such"), "a symbolic link");
        assert!(!is_on_root("/proc/no such/directory"));
        assert!(!is_on_root("/proc/version"));
    }

    #[test]
    fn without_mount_ids_the_device_decides() {
        let is_on_root = |path| may_be_on_any(Path::new(path), &["/", "/no such"], |_| None);
        assert!(is_on_root("/no such/directory"));
        assert!(!is_on_root("/proc/no such"));
    }
}
