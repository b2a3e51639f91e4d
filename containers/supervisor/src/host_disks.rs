//! The data disks of a container host.
//!
//! Neither Docker's plugin nor the host pod can get new mounts while volumes are in use. Both share the host's PID namespace,
//! so the nodes reach its disks through the root directory of its first process.

use std::path::{Component, Path, PathBuf};

use anyhow::{Result, ensure};

use crate::host_dir::{Entry, HostDir};
use crate::install::MANIFEST;
use crate::settings::Settings;

/// The host's root directory, as the supervisor and its children see it.
pub const HOST_ROOT: &str = "/proc/1/root";
/// The node's subdirectory on each listed disk, which `rejoin` can rename.
const NODE_DIRECTORY: &str = "polyfs-node";
const FLAG: &str = "--data-list=";
/// The kernel's limit on the symbolic links in a path.
const LINKS_MAX: u32 = 40;

/// The flag of `polyfs node` for the disks in a host's `label`, or else for the `configured` ones. Without either, the host
/// keeps its list: a forgotten setting must not move its data to the system disk.
pub fn flag(dir: &HostDir, label: Option<&str>, configured: &[PathBuf]) -> Result<Option<String>> {
    let previous = listed(&Settings::load(dir).unwrap_or_default());
    let lists = [
        split(label.unwrap_or_default()),
        configured.into(),
        previous,
    ];
    let Some(list) = lists.iter().find(|it| !it.is_empty()) else {
        return Ok(None);
    };
    for (index, path) in list.iter().enumerate() {
        let name = path.display();
        ensure!(
            path.is_absolute(),
            "the data disk {name} must be an absolute path"
        );
        ensure!(
            !list[..index].contains(path),
            "the data disk {name} is listed twice"
        );
    }
    let names = Vec::from_iter(list.iter().map(|it| it.to_string_lossy()));
    Ok(Some(format!("{FLAG}{}", names.join(","))))
}

/// The disks in these settings, as the host names them.
pub fn listed(settings: &Settings) -> Vec<PathBuf> {
    let mut flags = settings.node_flags.iter();
    split(
        flags
            .find_map(|it| it.strip_prefix(FLAG))
            .unwrap_or_default(),
    )
}

fn split(list: &str) -> Vec<PathBuf> {
    let names = list.split(',').map(str::trim).filter(|it| !it.is_empty());
    names.map(Into::into).collect()
}

/// The nodes' data directories, in the order of their ports. A node that the host had before the list comes first.
pub fn directories(dir: &HostDir, listed: &[PathBuf]) -> Vec<PathBuf> {
    let own = Some(dir.path(Entry::NodeData)).filter(|it| listed.is_empty() || it.exists());
    let root = Path::new(HOST_ROOT);
    let others = listed
        .iter()
        .map(|it| below(root, &resolve(root, it)).join(NODE_DIRECTORY));
    own.into_iter().chain(others).collect()
}

/// False in an agent's container, which has a PID namespace of its own.
pub fn are_visible() -> bool {
    !below(Path::new(HOST_ROOT), Path::new(MANIFEST)).exists()
}

/// The host's name for a path below [`HOST_ROOT`].
pub fn host_path(path: &Path) -> Option<PathBuf> {
    Some(Path::new("/").join(path.strip_prefix(HOST_ROOT).ok()?))
}

/// Where this process sees the absolute `path` of a tree at `root`.
pub fn below(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

/// Resolves the symbolic links in `path` as a process with the root directory `root` would. The path need not exist.
pub fn resolve(root: &Path, path: &Path) -> PathBuf {
    let mut resolved = PathBuf::from("/");
    follow(root, &mut resolved, path, &mut 0);
    resolved
}

fn follow(root: &Path, resolved: &mut PathBuf, path: &Path, links: &mut u32) {
    for part in path.components() {
        match part {
            Component::ParentDir => drop(resolved.pop()),
            Component::CurDir => {}
            Component::Normal(name) => match below(root, resolved).join(name).read_link() {
                Ok(target) if *links < LINKS_MAX => {
                    *links += 1;
                    follow(root, resolved, &target, links);
                }
                _ => resolved.push(name),
            },
            Component::RootDir | Component::Prefix(_) => resolved.push(part),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_overrides_the_list_and_a_forgotten_list_stays() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = HostDir::new(temporary.path());
        assert_eq!(flag(&dir, None, &[]).unwrap(), None);
        let chosen = flag(&dir, Some("/a, /b"), &["/c".into()]).unwrap();
        assert_eq!(chosen.as_deref(), Some("--data-list=/a,/b"));
        let settings = Settings {
            node_flags: Vec::from_iter(chosen.clone()),
            ..Settings::default()
        };
        settings.save(&dir).unwrap();
        assert_eq!(flag(&dir, None, &[]).unwrap(), chosen);
        for wrong in ["a", "/a,/a/"] {
            assert!(flag(&dir, Some(wrong), &[]).is_err());
        }
    }

    #[test]
    fn links_resolve_within_the_root() {
        let root = tempfile::tempdir().unwrap();
        for (link, target) in [("mnt", "/var/mnt"), ("up", "../../mnt"), ("loop", "loop")] {
            std::os::unix::fs::symlink(target, root.path().join(link)).unwrap();
        }
        for (path, wanted) in [("/up/a", "/var/mnt/a"), ("/loop/a", "/loop/a")] {
            assert_eq!(resolve(root.path(), Path::new(path)), Path::new(wanted));
        }
    }
}
