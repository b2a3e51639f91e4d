//! Asks the kernel which PolyFS mounts exist, and which containers have them. It never touches a mount, which may hang.
//!
//! A filesystem is identified by its device number, which is not reused while any namespace has it mounted.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use procfs::process::{MountInfo, MountOptFields, all_processes};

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

/// A line of this process's mount table.
#[derive(Debug)]
pub struct MountEntry {
    pub path: PathBuf,
    pub device: String,
    /// Those of the mount, such as `ro` and `nodev`.
    pub options: Vec<String>,
    pub is_polyfs: bool,
    /// Whether mounts below it propagate to its peers.
    pub is_shared: bool,
    pub(crate) parent_id: i32,
    pub(crate) peer_group: Option<u32>,
    /// The directory of the filesystem that it shows.
    pub(crate) root: PathBuf,
    pub(crate) source: String,
}

/// All mounts that this process sees.
pub struct MountTable(Vec<MountEntry>);

impl MountTable {
    pub fn read() -> anyhow::Result<Self> {
        Self::of("self")
    }

    /// The table of another process.
    pub(crate) fn of(pid: impl std::fmt::Display) -> anyhow::Result<Self> {
        let table = std::fs::read(format!("/proc/{pid}/mountinfo"))
            .context("cannot read the mount table")?;
        Ok(Self::parse(&String::from_utf8_lossy(&table)))
    }

    pub(crate) fn parse(table: &str) -> Self {
        let entries = table.lines().flat_map(MountInfo::from_line).map(|mount| {
            // The backslash comes last, so that nothing is unescaped twice.
            let escapes = [
                (r"\040", " "),
                (r"\011", "\t"),
                (r"\012", "\n"),
                (r"\134", r"\"),
            ];
            let path = mount.mount_point.to_string_lossy().into_owned();
            let path = escapes
                .iter()
                .fold(path, |path, (from, to)| path.replace(from, to));
            let peer_group = mount.opt_fields.iter().find_map(|field| match field {
                MountOptFields::Shared(group) => Some(*group),
                _ => None,
            });
            MountEntry {
                path: path.into(),
                is_polyfs: is_polyfs(&mount),
                is_shared: peer_group.is_some(),
                parent_id: mount.pid,
                peer_group,
                root: mount.root.into(),
                source: mount.mount_source.unwrap_or_default(),
                device: mount.majmin,
                options: mount.mount_options.into_keys().collect(),
            }
        });
        Self(entries.collect())
    }

    pub fn entries(&self) -> &[MountEntry] {
        &self.0
    }

    /// The last mount at `path`.
    pub fn at(&self, path: &Path) -> Option<&MountEntry> {
        self.0.iter().rfind(|entry| entry.path == path)
    }

    /// The mount that holds the directory entry of `path`.
    pub fn containing(&self, path: &Path) -> Option<&MountEntry> {
        path.ancestors().skip(1).find_map(|parent| self.at(parent))
    }
}

/// The PolyFS mounts that a process sees, or `None` if it has exited.
fn mounts_of(pid: i32) -> Option<Vec<MountInfo>> {
    let table = std::fs::read(format!("/proc/{pid}/mountinfo")).ok()?;
    // One path that is not UTF-8 must not hide the other mounts.
    let table = String::from_utf8_lossy(&table);
    let mounts = table.lines().flat_map(MountInfo::from_line);
    Some(mounts.filter(is_polyfs).collect())
}

fn is_polyfs(mount: &MountInfo) -> bool {
    match &*mount.fs_type {
        "fuse.polyfs" | "fuseblk.polyfs" => true,
        "fuse" | "fuseblk" => mount.mount_source.as_deref() == Some("polyfs"),
        _ => false,
    }
}

pub(crate) fn devices_of(pid: i32) -> BTreeSet<String> {
    let mounts = mounts_of(pid).into_iter().flatten();
    mounts.map(|mount| mount.majmin).collect()
}

/// The device that this process has mounted at `path`.
pub(crate) fn device_at(path: &Path) -> Option<String> {
    let mut mounts = mounts_of(std::process::id().cast_signed())?.into_iter();
    Some(mounts.find(|mount| mount.mount_point == path)?.majmin)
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
                    mounts
                        .into_iter()
                        .map(move |it| (it.majmin, it.mount_point, pid))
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
                all.extend(mounts.map(|mount| (mount.majmin, mount.mount_point, process.pid)));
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
    fn a_path_is_found_by_its_real_name() {
        let table = MountTable::parse(concat!(
            "5 4 8:1 / /k rw shared:2 - ext4 /dev/sda1 rw\n",
            r"6 5 0:50 / /k/a\040b ro,nodev - fuse.polyfs polyfs rw",
        ));
        let path = Path::new("/k/a b");
        assert!(
            table
                .at(path)
                .is_some_and(|it| it.is_polyfs && !it.is_shared)
        );
        assert!(table.containing(path).unwrap().is_shared);
    }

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
