//! Checks that the supervisor's mounts reach the container runtime, which would otherwise bind a local directory.
//!
//! The runtime's mount namespace is that of its shim, the supervisor's parent.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::process::parent_id;
use std::path::Path;

use polyfs_host::mount_table::{Mount, MountTable, mount_id};

use crate::host_disks::below;
use crate::mount_point::GUARD;

/// The components of a CSI target from the pod's ID on. The host may reach the rest through a symbolic link.
const TARGET_COMPONENTS: usize = 5;

/// Whether the runtime sees the mount of `device` on the guarded mount point `path`. In doubt it does: the guard still
/// keeps a container off the local disk.
pub(crate) fn runtime_sees(device: &str, path: &Path) -> bool {
    let Ok(table) = MountTable::of(parent_id()) else {
        return true;
    };
    let root = format!("/proc/{}/root", parent_id());
    let guard = |path: &Path| mount_id(&File::open(below(root.as_ref(), path).with_file_name(""))?);
    // The table also lists the copies that Docker's propagated mount covers.
    let is_reachable = |copy: &Mount| match guard(&copy.point) {
        Ok(id) => id.is_none_or(|id| id == copy.parent),
        Err(error) => error.kind() == ErrorKind::PermissionDenied,
    };
    table.entries().iter().any(|it| {
        it.device == device && it.point.file_name() == path.file_name() && is_reachable(it)
    })
}

/// Whether new mounts in `root` are known not to reach the runtime.
pub(crate) fn is_lost(root: &Path) -> bool {
    let tables = MountTable::read()
        .ok()
        .zip(MountTable::of(parent_id()).ok());
    tables.is_some_and(|(own, runtime)| own.at(root).is_some_and(|it| !reaches(it, &runtime)))
}

fn reaches(root: &Mount, runtime: &MountTable) -> bool {
    let mut groups = runtime.entries().iter().map(|it| it.shared);
    root.shared.is_some() && groups.any(|group| group == root.shared)
}

/// Whether the container with this process has bound a mount point in `root` without its mount.
pub(crate) fn has_bare_mount_point(pid: i32, root: &Path) -> bool {
    let tables = MountTable::read().ok().zip(MountTable::of(pid).ok());
    tables.is_some_and(|(own, container)| {
        let mut binds = container.entries().iter();
        own.at(root)
            .is_some_and(|root| binds.any(|bind| is_bare(bind, root)))
    })
}

fn is_bare(bind: &Mount, root: &Mount) -> bool {
    let is_below = |directory: &Path| bind.root != directory && bind.root.starts_with(directory);
    bind.device == root.device && is_below(&root.root)
        || bind.source == GUARD && is_below(Path::new("/"))
}

/// Whether the host and the runtime are both known to lack a PolyFS mount at a CSI driver's `target`.
pub(crate) fn host_lacks(target: &Path) -> bool {
    let mut tables = [1, parent_id()].into_iter().map(MountTable::of);
    tables.all(|table| table.is_ok_and(|table| !has_target(&table, target)))
}

fn has_target(table: &MountTable, target: &Path) -> bool {
    table.entries().iter().any(|it| {
        let pairs = it.point.iter().rev().zip(target.iter().rev());
        it.is_polyfs()
            && pairs
                .take(TARGET_COMPONENTS)
                .all(|(one, other)| one == other)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLUGIN: &str = "5 4 8:1 /p/propagated-mount /mnt rw shared:2 - ext4 /dev/sda1 rw";

    #[test]
    fn mounts_reach_only_a_peer() {
        let plugin = MountTable::parse(PLUGIN);
        for (field, wanted) in [("shared:2", true), ("shared:3", false), ("", false)] {
            let line = format!("1 0 8:1 / / rw {field} - ext4 /dev/sda1 rw");
            let runtime = MountTable::parse(&line);
            assert_eq!(reaches(&plugin.entries()[0], &runtime), wanted, "{line}");
        }
    }

    #[test]
    fn a_bind_of_the_whole_host_is_no_bare_mount_point() {
        let plugin = MountTable::parse(PLUGIN);
        for (mount, source, wanted) in [
            ("8:1 /p/propagated-mount/f00d", "/dev/sda1", true),
            ("8:1 /p/propagated-mount/f00d//deleted", "/dev/sda1", true),
            ("0:50 /f00d", GUARD, true),
            ("8:1 /p/propagated-mount", "/dev/sda1", false),
            ("8:2 /p/propagated-mount/f00d", "/dev/sda2", false),
            ("0:50 /", GUARD, false),
        ] {
            let container = MountTable::parse(format!("7 6 {mount} /v rw - any {source} rw"));
            let found = is_bare(&container.entries()[0], &plugin.entries()[0]);
            assert_eq!(found, wanted, "{mount}");
        }
    }

    #[test]
    fn a_target_is_found_in_a_moved_kubelet_directory_but_not_in_another_pod() {
        let tail = "volumes/kubernetes.io~csi/pv/mount";
        let line = format!("7 6 0:50 / /data/k/pods/a/{tail} rw - fuse.polyfs polyfs rw");
        let table = MountTable::parse(&line);
        let has = |pod| {
            has_target(
                &table,
                format!("/var/lib/kubelet/pods/{pod}/{tail}").as_ref(),
            )
        };
        assert!(has("a") && !has("b"));
    }
}
