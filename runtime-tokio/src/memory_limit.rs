//! The memory of the machine, and the limit of this process's control group.

use std::path::Path;

use procfs::process::{MountInfo, Process};
use procfs::{Current as _, Meminfo};

/// The machine's memory in bytes.
#[must_use]
pub fn machine_memory_bytes() -> Option<u64> {
    Some(Meminfo::current().ok()?.mem_total)
}

/// The lowest memory limit of this process's cgroup and its visible ancestors, in bytes. Without one, cgroup v1 reports
/// a huge number.
#[must_use]
pub fn cgroup_memory_bytes() -> Option<u64> {
    let process = Process::myself().ok()?;
    let groups = process.cgroups().ok()?.0;
    // Other mount points need not be UTF-8.
    let table = std::fs::read("/proc/self/mountinfo").ok()?;
    let table = String::from_utf8_lossy(&table);
    let mounts = table.lines().flat_map(MountInfo::from_line);
    let limits = mounts.filter_map(|mount| {
        let group = groups.iter().find(|group| match &mount.fs_type[..] {
            "cgroup2" => group.hierarchy == 0,
            "cgroup" => group.controllers.iter().any(|name| name == "memory"),
            _ => false,
        })?;
        lowest_limit(&mount.mount_point, &mount.root, &group.pathname)
    });
    limits.min()
}

/// The limit of `group`, if the cgroup `root` is mounted at `point`.
fn lowest_limit(point: &Path, root: &str, group: &str) -> Option<u64> {
    let below = Path::new(group).strip_prefix(root).ok()?;
    let names = ["memory.max", "memory.high", "memory.limit_in_bytes"];
    let files = below
        .ancestors()
        .flat_map(|dir| names.map(|name| point.join(dir).join(name)));
    files
        .filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok())
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_a_cgroup_and_its_ancestors_counts() {
        for name in ["memory.max", "memory.high", "memory.limit_in_bytes"] {
            let point = tempfile::tempdir().unwrap();
            for (dir, text) in [("", "900\n"), ("pod", "500\n"), ("pod/node", "max\n")] {
                std::fs::create_dir_all(point.path().join(dir)).unwrap();
                std::fs::write(point.path().join(dir).join(name), text).unwrap();
            }
            let limit = |root, group| lowest_limit(point.path(), root, group);
            assert_eq!(limit("/", "/pod/node"), Some(500));
            assert_eq!(limit("/", "/"), Some(900));
            assert_eq!(limit("/docker/a", "/docker/a"), Some(900));
            assert_eq!(limit("/docker/a", "/docker/b"), None);
        }
    }
}
