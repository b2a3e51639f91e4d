//! Starves a process of processor time, with a cgroup of its own.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

const ROOT: &str = "/sys/fs/cgroup";
const PREFIX: &str = "polyfs-jepsen-";
/// 1% of the default period of 100 ms.
const QUOTA_MICROS: &str = "1000";

/// Limits a process to 1% of a core. Dropping it returns the process to its former cgroup.
pub(crate) struct CpuQuota {
    group: PathBuf,
    former: PathBuf,
    process: String,
}

impl CpuQuota {
    pub(crate) fn starve(process: u32) -> Result<Self> {
        let memberships = fs::read_to_string(format!("/proc/{process}/cgroup"))?;
        let path_in = |controller: &str| {
            memberships.lines().find_map(|line| {
                let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
                controllers
                    .split(',')
                    .any(|it| it == controller)
                    .then_some(path)
            })
        };
        // With cgroup v2, a cgroup that has processes cannot pass a controller on, so the new one is below the root.
        let (former, parent, limit) = match path_in("cpu") {
            Some(path) => {
                let former = Path::new(ROOT).join("cpu").join(path);
                (former.clone(), former, "cpu.cfs_quota_us")
            }
            None => {
                let path = path_in("").context("this machine has no cgroups")?;
                (Path::new(ROOT).join(path), ROOT.into(), "cpu.max")
            }
        };
        remove_abandoned(&parent)?;
        let quota = Self {
            group: parent.join(format!("{PREFIX}{process}")),
            former,
            process: process.to_string(),
        };
        fs::create_dir(&quota.group)
            .and_then(|()| fs::write(quota.group.join(limit), QUOTA_MICROS))
            .and_then(|()| fs::write(quota.group.join("cgroup.procs"), &quota.process))
            .with_context(|| {
                let group = quota.group.display();
                format!("cannot set up {group}; a starved node needs root and the cpu controller")
            })?;
        Ok(quota)
    }
}

impl Drop for CpuQuota {
    fn drop(&mut self) {
        let _may_have_ended = fs::write(self.former.join("cgroup.procs"), &self.process);
        let _left_to_the_next_run = fs::remove_dir(&self.group);
    }
}

/// Removes the cgroups that killed runs have left.
fn remove_abandoned(parent: &Path) -> Result<()> {
    for entry in fs::read_dir(parent)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if (name.strip_prefix(PREFIX)).is_some_and(|id| !Path::new("/proc").join(id).exists()) {
            let _removed_by_another_run = fs::remove_dir(parent.join(name));
        }
    }
    Ok(())
}
