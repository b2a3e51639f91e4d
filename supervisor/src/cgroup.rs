//! The control group that the supervisor shares with the node and all mounts: its PID limit and its OOM policy.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use procfs::process::MountInfo;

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

/// This process's cgroup and then its ancestors, as far as the process `viewer` has them mounted.
fn directories(proc: &Path, viewer: &str, controller: &str) -> Vec<PathBuf> {
    let groups = read(&proc.join("self/cgroup"));
    let group = |wanted: &str| {
        let mut all = groups
            .lines()
            .filter_map(|line| line.split_once(':')?.1.split_once(':'));
        Some(
            all.find(|(names, _)| names.split(',').any(|it| it == wanted))?
                .1,
        )
    };
    let (v1, v2, viewer) = (group(controller), group(""), proc.join(viewer));
    let table = read(&viewer.join("mountinfo"));
    let found = table
        .lines()
        .flat_map(MountInfo::from_line)
        .find_map(|mount| {
            let path = match &mount.fs_type[..] {
                "cgroup" if mount.super_options.contains_key(controller) => v1,
                "cgroup2" if v1.is_none() => v2,
                _ => None,
            };
            let below = Path::new(path?).strip_prefix(&mount.root).ok()?;
            let top = viewer
                .join("root")
                .join(mount.mount_point.strip_prefix("/").ok()?);
            Some(Vec::from_iter(below.ancestors().map(|dir| top.join(dir))))
        });
    found.unwrap_or_default()
}

/// An unreadable file counts as empty. Mount points need not be UTF-8.
fn read(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into()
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
