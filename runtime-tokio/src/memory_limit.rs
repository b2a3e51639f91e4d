//! The memory of the machine, and the limit of this process's control group.

use std::path::Path;

use polyfs_host::cgroup::directories;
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
    lowest_limit(Path::new("/proc"))
}

fn lowest_limit(proc: &Path) -> Option<u64> {
    let names = ["memory.max", "memory.high", "memory.limit_in_bytes"];
    let groups = directories(proc, "self", "memory");
    let files = groups
        .iter()
        .flat_map(|dir| names.map(|name| dir.join(name)));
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
            let proc = tempfile::tempdir().unwrap();
            let own = proc.path().join("self");
            for (dir, text) in [("", "900\n"), ("pod", "500\n"), ("pod/node", "max\n")] {
                let dir = own.join("root/cg").join(dir);
                std::fs::create_dir_all(&dir).unwrap();
                std::fs::write(dir.join(name), text).unwrap();
            }
            let limit = |root: &str, group: &str| {
                let table = format!("5 4 0:9 {root} /cg rw - cgroup2 cgroup2 rw");
                std::fs::write(own.join("mountinfo"), table).unwrap();
                std::fs::write(own.join("cgroup"), format!("0::{group}")).unwrap();
                lowest_limit(proc.path())
            };
            assert_eq!(limit("/", "/pod/node"), Some(500));
            assert_eq!(limit("/", "/"), Some(900));
            assert_eq!(limit("/docker/a", "/docker/a"), Some(900));
            assert_eq!(limit("/docker/a", "/docker/b"), None);
        }
    }
}
