//! Who uses a mounted filesystem: processes that work in it, and its other mounts.
//!
//! A bind mount, or a copy in another mount namespace as containers have them, keeps a filesystem alive when it is unmounted
//! elsewhere. Owns which of them do. Reads /proc alone, and passes over what this user may not read there.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};

use polyfs_host::mount_table::{Mount, MountTable, mount_at};

/// The processes that have their root, working directory, an open file or a mapping below `path`.
pub(crate) fn processes_in(path: &Path) -> String {
    let users = processes().filter(|process| uses(process, path));
    let users: Vec<String> = users.map(|process| name(&process)).collect();
    if users.is_empty() {
        "unknown processes".into()
    } else {
        users.join(", ")
    }
}

/// The directories in /proc of all processes, by their ids.
fn processes() -> impl Iterator<Item = PathBuf> {
    let all = procfs::process::all_processes()
        .into_iter()
        .flatten()
        .flatten();
    all.map(|process| format!("/proc/{}", process.pid).into())
}

/// A process as people are told of it: its id and name.
fn name(process: &Path) -> String {
    let id = process.file_name().unwrap_or_default().to_string_lossy();
    let name = fs::read_to_string(process.join("comm")).unwrap_or_default();
    format!("{id} ({})", name.trim())
}

fn uses(process: &Path, path: &Path) -> bool {
    let below = |link: PathBuf| fs::read_link(link).is_ok_and(|target| target.starts_with(path));
    if below(process.join("cwd")) || below(process.join("root")) {
        return true;
    }
    let open = fs::read_dir(process.join("fd"));
    open.is_ok_and(|files| files.flatten().any(|file| below(file.path())))
}

/// What is mounted in one mount namespace.
struct Namespace {
    /// A process that lives there; nobody for this process's own.
    process: Option<PathBuf>,
    mounts: Vec<Mount>,
}

/// This process's own mount namespace, and each other that a process lives in.
fn namespaces() -> Vec<Namespace> {
    let own = Path::new("/proc/self");
    let mut known: BTreeSet<PathBuf> = fs::read_link(own.join("ns/mnt")).into_iter().collect();
    let mut found = vec![Namespace {
        process: None,
        mounts: MountTable::in_directory(own)
            .unwrap_or_default()
            .into_entries(),
    }];
    for process in processes() {
        if let Ok(namespace) = fs::read_link(process.join("ns/mnt"))
            && !known.contains(&namespace)
            && let Ok(mounts) = MountTable::in_directory(&process).map(MountTable::into_entries)
        {
            known.insert(namespace);
            found.push(Namespace {
                process: Some(process),
                mounts,
            });
        }
    }
    found
}

/// Where the filesystem with this device (`major:minor`) is mounted, as people are told of it; nothing if nowhere that this
/// user can see.
#[must_use]
pub fn mounts_of(device: &str) -> Option<String> {
    let namespaces = namespaces();
    named(on_device(&namespaces, device))
}

/// Where else the filesystem stays mounted when what is mounted at `path` is unmounted.
pub(crate) fn mounts_besides(path: &Path) -> Option<String> {
    let leaving = mount_at(path)?;
    let namespaces = namespaces();
    named(staying(&namespaces, &leaving).into_iter())
}

/// The names in PolyFS mounts that lead to another mount, in any namespace.
pub(crate) fn names_above_nested_mounts() -> BTreeSet<OsString> {
    let namespaces = namespaces();
    let names = namespaces
        .iter()
        .flat_map(|it| names_above_nested(&it.mounts));
    names.map(OsStr::to_owned).collect()
}

fn names_above_nested(mounts: &[Mount]) -> impl Iterator<Item = &OsStr> {
    let ours = mounts.iter().filter(|mount| mount.is_polyfs());
    ours.flat_map(|outer| {
        let nested = mounts.iter().filter(|inner| inner.parent == outer.id);
        let below = nested.filter_map(|inner| inner.point.strip_prefix(&outer.point).ok());
        // A bind mount's root may be a subdirectory, which other namespaces look up.
        below.flat_map(|path| outer.root.iter().chain(path))
    })
}

/// A mount, and whose it is.
type Seen<'a> = (&'a Namespace, &'a Mount);

fn named<'a>(mounts: impl Iterator<Item = Seen<'a>>) -> Option<String> {
    let place = |(namespace, mount): Seen<'_>| {
        let point = mount.point.display();
        match &namespace.process {
            None => point.to_string(),
            Some(process) => format!("{point} in the mount namespace of {}", name(process)),
        }
    };
    let places: Vec<String> = mounts.map(place).collect();
    (!places.is_empty()).then(|| places.join(", "))
}

fn all(namespaces: &[Namespace]) -> impl Iterator<Item = Seen<'_>> {
    namespaces.iter().flat_map(|namespace| {
        let mounts = namespace.mounts.iter();
        mounts.map(move |mount| (namespace, mount))
    })
}

fn on_device<'a>(namespaces: &'a [Namespace], device: &str) -> impl Iterator<Item = Seen<'a>> {
    all(namespaces).filter(move |(_, mount)| mount.device == device)
}

/// The other mounts of the same filesystem, without those that the kernel unmounts together with `leaving`: it does so at the
/// same place of whatever follows the mount that `leaving` is mounted on (mount_namespaces(7)).
fn staying<'a>(namespaces: &'a [Namespace], leaving: &Mount) -> Vec<Seen<'a>> {
    let mut others: Vec<Seen<'_>> = on_device(namespaces, &leaving.device).collect();
    let itself = others.iter().position(|(_, mount)| mount.id == leaving.id);
    let ground_of_it = itself.and_then(|place| ground(others.remove(place)));
    if let Some((below, place)) = ground_of_it
        && let Some(group) = below.shared
    {
        let told = followers(namespaces, group);
        let follows = |mount: &Mount| {
            let mut groups = mount.shared.iter().chain(&mount.master);
            groups.any(|group| told.contains(group))
        };
        others
            .retain(|seen| !ground(*seen).is_some_and(|(below, at)| at == place && follows(below)));
    }
    others
}

/// What a mount is mounted on, and at which directory of that filesystem.
fn ground<'a>((namespace, mount): Seen<'a>) -> Option<(&'a Mount, PathBuf)> {
    let mut mounts = namespace.mounts.iter();
    let below = mounts.find(|below| below.id == mount.parent)?;
    let inside = mount.point.strip_prefix(&below.point).ok()?;
    Some((below, below.root.join(inside)))
}

/// A peer group, those that follow it, and those that follow these.
fn followers(namespaces: &[Namespace], group: u32) -> BTreeSet<u32> {
    let mut told = BTreeSet::from([group]);
    loop {
        let before = told.len();
        for (_, mount) in all(namespaces) {
            if mount.master.is_some_and(|master| told.contains(&master)) {
                told.extend(mount.shared);
            }
        }
        if told.len() == before {
            return told;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What stays when 0:53 is unmounted from /m of the first of these tables. Each line: id, parent, device, root, mount point
    /// and peer groups.
    fn stays(tables: &[&[&str]]) -> Vec<u32> {
        let line = |line: &&str| {
            let fields: Vec<&str> = line.splitn(6, ' ').collect();
            let groups = fields
                .get(5)
                .map_or(String::new(), |groups| format!(" {groups}"));
            format!(
                "{} rw{groups} - fuse.polyfs polyfs rw\n",
                fields[..5].join(" ")
            )
        };
        let namespace = |table: &&[&str]| Namespace {
            process: None,
            mounts: MountTable::parse(table.iter().map(line).collect::<String>()).into_entries(),
        };
        let namespaces: Vec<Namespace> = tables.iter().map(namespace).collect();
        let mut mounts = namespaces[0].mounts.iter();
        let leaving = mounts.find(|mount| mount.point == Path::new("/m"));
        let staying = staying(&namespaces, leaving.expect("it is mounted"));
        let mut ids: Vec<u32> = staying.iter().map(|(_, mount)| mount.id).collect();
        ids.sort_unstable();
        ids
    }

    #[test]
    fn bind_mounts_stay() {
        let alone = ["1 0 8:1 / /", "2 1 0:53 / /m", "3 1 0:54 / /n"];
        assert_eq!(stays(&[&alone]), [0_u32; 0]);
        let bound = [
            "1 0 8:1 / / shared:1",
            "2 1 0:53 / /m shared:2",
            "3 1 0:53 /d /o shared:2",
        ];
        assert_eq!(stays(&[&bound]), [3]);
    }

    #[test]
    fn copies_stay_where_no_unmount_is_heard_of() {
        let own = ["1 0 8:1 / / shared:1", "2 1 0:53 / /m shared:2"];
        let private = ["11 0 8:1 / /", "12 11 0:53 / /m"];
        let peer = ["21 0 8:1 / / shared:1", "22 21 0:53 / /m shared:2"];
        let follower = ["31 0 8:1 / / shared:3 master:1", "32 31 0:53 / /m master:2"];
        let its_follower = ["41 0 8:1 / / master:3", "42 41 0:53 / /m master:2"];
        assert_eq!(
            stays(&[&own, &private, &peer, &its_follower, &follower]),
            [12]
        );
        // Of a container: what it is mounted on is the container's own, whatever the mount itself follows.
        let volume = ["51 0 0:60 / /", "52 51 0:53 / /m master:2"];
        assert_eq!(stays(&[&own, &volume]), [52]);
    }

    #[test]
    fn a_copy_goes_along_wherever_it_is_seen() {
        let own = ["1 0 8:1 / / shared:1", "2 1 0:53 / /m shared:2"];
        let host = [
            "11 0 0:60 / /",
            "12 11 8:1 / /host master:1",
            "13 12 0:53 / /host/m master:2",
        ];
        assert_eq!(stays(&[&own, &host]), [0_u32; 0]);
        let part = [
            "11 0 0:60 / /",
            "12 11 8:1 /a /b master:1",
            "13 12 0:53 / /b/m master:2",
        ];
        assert_eq!(stays(&[&own, &part]), [13], "that is /a/m of the first");
    }
}
