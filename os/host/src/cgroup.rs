//! Finds the directories of this process's control group, with cgroup v1 or v2.

use std::fs;
use std::path::{Path, PathBuf};

use crate::mount_table::{Mount, MountTable};

/// This process's cgroup for `controller` and then its ancestors, in each mount of the process `viewer` that shows them.
/// `proc` is `/proc`, except in tests.
#[must_use]
pub fn directories(proc: &Path, viewer: &str, controller: &str) -> Vec<PathBuf> {
    let groups = fs::read(proc.join("self/cgroup")).unwrap_or_default();
    let groups = String::from_utf8_lossy(&groups);
    let group = |wanted: &str| {
        let mut all = groups
            .lines()
            .filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let (_, path) = all.find(|(names, _)| names.split(',').any(|it| it == wanted))?;
        Some(path)
    };
    let (v1, v2, viewer) = (group(controller), group(""), proc.join(viewer));
    let shown_by = |mount: &Mount| {
        // A controller that is bound to a v1 hierarchy is absent from the unified one.
        let path = match &mount.kind[..] {
            "cgroup" if mount.super_options.contains_key(controller) => v1,
            "cgroup2" if v1.is_none() => v2,
            _ => None,
        };
        let below = Path::new(path?).strip_prefix(&mount.root).ok()?;
        let top = viewer
            .join("root")
            .join(mount.point.strip_prefix("/").ok()?);
        Some(Vec::from_iter(below.ancestors().map(|dir| top.join(dir))))
    };
    let table = MountTable::in_directory(&viewer).unwrap_or_default();
    table
        .entries()
        .iter()
        .filter_map(shown_by)
        .flatten()
        .collect()
}
