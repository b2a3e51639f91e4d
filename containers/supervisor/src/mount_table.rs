//! Asks the kernel which PolyFS mounts exist, and which containers have them. It never touches a mount, which may hang.
//!
//! A filesystem is identified by its device number, which is not reused while any namespace has it mounted.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use polyfs_host::mount_table::{Mount, MountTable};
use procfs::process::all_processes;

/// Where a bind mount counts as a use of its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Docker binds a volume only in its container.
    AllNamespaces,
    /// A CSI driver binds it on the host. A copy that some unrelated container has inherited must not keep it mounted.
    ///
    /// The namespaces of the host and of the container runtime count too: this container may lack kubelet's directory.
    OwnNamespace,
}

/// The PolyFS mounts that a process sees, or `None` if it has exited.
fn mounts_of(pid: i32) -> Option<Vec<Mount>> {
    let mut mounts = MountTable::of(pid).ok()?.into_entries();
    mounts.retain(Mount::is_polyfs);
    Some(mounts)
}

pub(crate) fn devices_of(pid: i32) -> BTreeSet<String> {
    let mounts = mounts_of(pid).into_iter().flatten();
    mounts.map(|mount| mount.device).collect()
}

/// The device that this process has mounted at `path`.
pub(crate) fn device_at(path: &Path) -> Option<String> {
    let mut mounts = mounts_of(std::process::id().cast_signed())?.into_iter();
    Some(mounts.find(|mount| mount.point == path)?.device)
}

/// The short ID of the container in whose cgroup a process runs.
fn container_id(cgroups: &str) -> Option<&str> {
    let mut words = cgroups.rsplit(|it: char| !it.is_ascii_hexdigit());
    words.find(|word| word.len() == 64)?.get(..12)
}

/// The devices and mount points of the PolyFS mounts in a [`Scope`], each with a process that sees it.
pub(crate) struct HostMounts(Vec<(String, PathBuf, i32)>);

impl HostMounts {
    pub(crate) fn read(scope: Scope) -> anyhow::Result<Self> {
        if scope == Scope::OwnNamespace {
            let pid = std::process::id().cast_signed();
            let own = mounts_of(pid).context("cannot read the mount table")?;
            let hosts = [1, std::os::unix::process::parent_id().cast_signed()];
            let hosts = hosts.map(|pid| (pid, mounts_of(pid).unwrap_or_default()));
            let all = hosts
                .into_iter()
                .chain([(pid, own)])
                .flat_map(|(pid, mounts)| {
                    mounts.into_iter().map(move |it| (it.device, it.point, pid))
                });
            return Ok(Self(all.collect()));
        }
        let (mut namespaces, mut all) = (BTreeSet::<u64>::new(), Vec::new());
        for process in all_processes()?.flatten() {
            let namespace = std::fs::metadata(format!("/proc/{}/ns/mnt", process.pid));
            let namespace = namespace.ok().map(|namespace| namespace.ino());
            if namespace.is_none_or(|namespace| !namespaces.contains(&namespace))
                && let Some(mounts) = mounts_of(process.pid)
            {
                namespaces.extend(namespace);
                let mounts = mounts.into_iter();
                all.extend(mounts.map(|mount| (mount.device, mount.point, process.pid)));
            }
        }
        Ok(Self(all))
    }

    /// Whether `device`, which the supervisor mounted at `path`, is also mounted elsewhere. Copies made by mount propagation
    /// do not count; they keep the unique name of the directory.
    pub(crate) fn is_bound(&self, device: &str, path: &Path) -> bool {
        self.binders(device, path).next().is_some()
    }

    /// The short ID of a container that has bound `device`.
    pub(crate) fn container_of(&self, device: &str, path: &Path) -> Option<String> {
        self.binders(device, path).find_map(|pid| {
            let cgroups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
            container_id(&cgroups).map(String::from)
        })
    }

    fn binders(&self, device: &str, path: &Path) -> impl Iterator<Item = i32> {
        let binds = self
            .0
            .iter()
            .filter(move |(other, at, _)| other == device && at.file_name() != path.file_name());
        binds.map(|(_, _, pid)| *pid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_is_named_by_its_cgroup() {
        let id = "0123456789abcdef".repeat(4);
        for cgroups in [
            format!("0::/../docker-{id}.scope\n"),
            format!("3:cpu:/docker/{id}\n0::/\n"),
        ] {
            assert_eq!(container_id(&cgroups), Some("0123456789ab"));
        }
        assert_eq!(container_id("0::/system.slice/docker.service\n"), None);
    }

    #[test]
    fn only_a_bind_mount_is_a_use() {
        let mut mounts = HostMounts(vec![
            (
                "0:50".into(),
                "/var/lib/docker/plugins/p/propagated-mount/f00d".into(),
                1,
            ),
            ("0:51".into(), "/data".into(), 2),
        ]);
        assert!(!mounts.is_bound("0:50", Path::new("/mnt/f00d")));
        mounts.0.push(("0:50".into(), "/data".into(), 3));
        assert!(mounts.is_bound("0:50", Path::new("/mnt/f00d")));
    }
}
