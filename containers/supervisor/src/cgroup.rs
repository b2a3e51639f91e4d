//! The control group that the supervisor shares with the node and all mounts: its PID limit and its OOM policy.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use polyfs_host::cgroup::directories;

/// How many more threads and processes may start, or `None` if no limit is visible.
pub(crate) fn spare_pids() -> Option<usize> {
    spare_pids_in(Path::new("/proc"))
}

fn spare_pids_in(proc: &Path) -> Option<usize> {
    // The limit is the pod's. With cgroup v1, only the host has that mounted.
    let all = ["self", "1"].map(|viewer| directories(proc, viewer, "pids"));
    let spare = |dir: &PathBuf| {
        let number = |name: &str| read(&dir.join(name)).trim().parse::<usize>().ok();
        Some(number("pids.max")?.saturating_sub(number("pids.current")?))
    };
    all.iter().flatten().filter_map(spare).min()
}

/// Makes the OOM killer end one process of this container, which is then restarted. With cgroup v2, kubelet has it end all.
///
/// # Errors
/// If the cgroup is not writable.
pub fn disable_group_kill() -> Result<()> {
    disable_group_kill_in(Path::new("/proc"))
}

fn disable_group_kill_in(proc: &Path) -> Result<()> {
    let own = directories(proc, "self", "memory")
        .first()
        .map(|dir| dir.join("memory.oom.group"));
    match own.filter(|file| read(file).trim() == "1") {
        Some(file) => fs::write(file, "0").context(
            "one OOM kill would end the storage node and all mounts; set kubelet's singleProcessOOMKill. Cannot clear memory.oom.group",
        ),
        None => Ok(()),
    }
}

/// An unreadable file counts as empty.
fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNIFIED: &str = "5 4 0:9 / /cg rw - cgroup2 cgroup2 rw";

    fn proc_with(files: &[(&str, &str)]) -> tempfile::TempDir {
        let proc = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = proc.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        proc
    }

    #[test]
    fn the_limit_of_the_pod_is_found_through_the_host() {
        let legacy = "5 4 0:9 / /cg rw - cgroup cgroup rw,pids";
        for (groups, table) in [("0::/pod/a", UNIFIED), ("8:pids:/pod/a\n0::/", legacy)] {
            let proc = proc_with(&[
                ("self/cgroup", groups),
                ("1/mountinfo", table),
                ("1/root/cg/pod/a/pids.max", "max\n"),
                ("1/root/cg/pod/a/pids.current", "999\n"),
                ("1/root/cg/pod/pids.max", "1024\n"),
                ("1/root/cg/pod/pids.current", "1000\n"),
            ]);
            assert_eq!(spare_pids_in(proc.path()), Some(24));
        }
        assert_eq!(spare_pids_in(proc_with(&[]).path()), None);
    }

    #[test]
    fn only_the_own_group_loses_its_group_kill() {
        let files = [
            "self/root/cg/memory.oom.group",
            "self/root/cg/a:b/memory.oom.group",
        ];
        for (groups, wanted) in [
            ("0::/", ["0", "1\n"]),
            ("0::/a:b", ["1\n", "0"]),
            ("4:memory:/\n0::/", ["1\n", "1\n"]),
        ] {
            let proc = proc_with(&[
                ("self/cgroup", groups),
                ("self/mountinfo", UNIFIED),
                (files[0], "1\n"),
                (files[1], "1\n"),
            ]);
            disable_group_kill_in(proc.path()).unwrap();
            assert_eq!(files.map(|it| read(&proc.path().join(it))), wanted);
        }
    }
}
