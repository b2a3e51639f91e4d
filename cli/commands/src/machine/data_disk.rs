//! Refuses to create a node in a data directory whose disk is not mounted.
//!
//! Such a directory looks like that of a new host. The difference is in fstab, or in a record on the system disk: a symbolic
//! link to the mount point below which the directory was last used.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use polyfs_cli_support::paths::real;
use polyfs_host::mount_table::{MountTable, unescape};
use polyfs_runtime_tokio::database_dir;
use polyfs_schema::host::Installation;
use polyfs_supervisor::host_disks::{HOST_ROOT, below, host_path, resolve};
use polyfs_supervisor::local_host::LocalHost;

use crate::machine::data_dir::data_dir;
use crate::machine::fstab::{self, Entry, PATH as FSTAB, read};

/// The processes whose mount tables describe this namespace and the host.
const OWN_MOUNTS: &str = "self";
const HOST_MOUNTS: &str = "1";
/// Every node's data directory has this file, or a link to its database directory.
const DATABASE: &str = "state.redb";

pub(crate) fn has_node(data: &Path) -> bool {
    data.join(DATABASE).is_file() || database_dir::linked(data).is_some()
}

/// The flag by which an agent passes a directory of its host to `polyfs node`.
pub(crate) fn database_flag(on_host: &Path) -> String {
    format!(
        "--database-dir={}",
        below(Path::new(HOST_ROOT), on_host).display()
    )
}

/// Resolves the links in a path below [`HOST_ROOT`]. The kernel would follow absolute ones into the container.
pub(crate) fn resolve_on_host(path: &Path) -> PathBuf {
    let root = Path::new(HOST_ROOT);
    host_path(path).map_or_else(|| path.to_owned(), |it| below(root, &resolve(root, &it)))
}

/// Checks the disk of `--database-dir` before a node first uses it. From then on, its stamp is checked.
pub(crate) fn check_database(data: &Path, database: &Path) -> anyhow::Result<()> {
    if database_dir::linked(data).is_some() {
        return Ok(());
    }
    if let Some(path) = host_path(database) {
        ensure!(
            database.is_dir(),
            "this host has no directory {}; create it, or correct POLYFS_DATABASE_DIR",
            path.display()
        );
        return check_mounted(Path::new(HOST_ROOT), HOST_MOUNTS, &path, true)
            .context("POLYFS_DATABASE_DIR");
    }
    check_mounted(Path::new("/"), OWN_MOUNTS, &real(database), true).context("--database-dir")
}

/// Checks the disk of a waypoint's state file. Without that file, the waypoint could let a second cluster form.
pub(crate) fn check_waypoint(state: &Path) -> anyhow::Result<()> {
    if state.exists() {
        return Ok(());
    }
    let (root, state) = (Path::new("/"), real(state));
    let table = MountTable::read().unwrap_or_default();
    let Some((mounted, _)) = disk_of(&table, &state) else {
        return Ok(());
    };
    for point in listed_disks(root, &table) {
        ensure!(
            !state.starts_with(&point) || mounted.starts_with(&point),
            "the disk at {} is not mounted, so the state file {} is missing; mount the disk, or remove its line in {FSTAB}",
            point.display(),
            state.display()
        );
    }
    Ok(())
}

/// Checks the disk of a data directory, and records it. For Docker and Kubernetes, it uses the host's files.
pub(crate) fn check(data: &Path) -> anyhow::Result<()> {
    let (root, is_empty) = (Path::new(HOST_ROOT), !has_node(data));
    if let Some(path) = host_path(data) {
        check_mounted(root, HOST_MOUNTS, &path, is_empty)?;
        let disk = path.parent().unwrap_or(&path);
        ensure!(
            below(root, disk).is_dir(),
            "this host has no directory {}; mount that disk, or remove it from the host's list",
            disk.display()
        );
        return Ok(());
    }
    let host = LocalHost::detect().filter(|host| host.node_data() == data);
    let dir = match host.map(|it| it.installation()).unwrap_or_default() {
        Installation::Native => {
            return check_mounted(Path::new("/"), OWN_MOUNTS, &real(data), is_empty);
        }
        Installation::Docker { dir }
        | Installation::Swarm { dir, .. }
        | Installation::Kubernetes { dir, .. } => resolve(root, dir.as_ref()),
    };
    let path = dir.join(data.file_name().unwrap_or_default());
    check_mounted(root, HOST_MOUNTS, &resolve(root, &path), is_empty)?;
    // A container keeps the directory that a later mount has covered.
    let inode = |path: &Path| path.metadata().ok().map(|it| (it.dev(), it.ino()));
    ensure!(
        !is_empty
            || inode(&below(root, &dir)).is_none_or(|it| data.parent().and_then(inode) == Some(it)),
        "the disk of {} was mounted after PolyFS had started, which still sees the empty directory below it; reboot this host",
        dir.display()
    );
    Ok(())
}

/// `data` is a path without symbolic links in the tree at `root`, whose mounts `process` sees.
fn check_mounted(root: &Path, process: &str, data: &Path, is_empty: bool) -> anyhow::Result<()> {
    let table = MountTable::of(process).unwrap_or_default();
    let Some((mounted, kind)) = disk_of(&table, data) else {
        return Ok(());
    };
    let record = record_path(data);
    let reach = |path: &Path| below(root, &real_parent(root, path));
    if is_empty {
        let listed = listed_disks(root, &table).into_iter();
        let listed = listed.map(|point| (point, format!("its line in {FSTAB}")));
        let recorded = record
            .as_ref()
            .and_then(|it| Some((reach(it).read_link().ok()?, it.display().to_string())));
        let is_missing = |point: &Path| data.starts_with(point) && !mounted.starts_with(point);
        if let Some((point, source)) = listed.chain(recorded).find(|(point, _)| is_missing(point)) {
            bail!(
                "the disk at {} is not mounted, so the data directory {} is empty; mount the disk, or remove {source} to start a new node without it",
                point.display(),
                data.display()
            );
        }
    }
    if let Some(record) = record.filter(|_| !["tmpfs", "ramfs", "overlay"].contains(&kind.as_str()))
        && let Err(error) = save(root, &reach(&record), &mounted)
    {
        polyfs_log::debug!(%error, "cannot record the data directory's mount point");
    }
    Ok(())
}

/// The mount point and filesystem type of `data`. A directory that is bound to itself, as by systemd's `ReadWritePaths`, is no disk.
fn disk_of(table: &MountTable, data: &Path) -> Option<(PathBuf, String)> {
    let above = table.entries().iter().filter_map(|mount| {
        let inside = mount.root.join(data.strip_prefix(&mount.point).ok()?);
        Some((&mount.point, &mount.kind, (&mount.device, inside)))
    });
    let mut above = Vec::from_iter(above);
    above.sort_by_key(|(point, ..)| point.components().count());
    above.dedup_by(|inner, outer| inner.2 == outer.2);
    above
        .pop()
        .map(|(point, kind, _)| (point.clone(), kind.clone()))
}

/// Resolves symbolic links above a mount point. The mount itself may be a network filesystem that hangs.
fn real_parent(root: &Path, point: &Path) -> PathBuf {
    match point.parent().zip(point.file_name()) {
        Some((parent, name)) if point.is_absolute() => resolve(root, parent).join(name),
        _ => point.into(),
    }
}

fn record_path(data: &Path) -> Option<PathBuf> {
    let records = data_dir(None).ok()?.with_file_name("polyfs-disks");
    Some(below(&records, data).join("mount-point"))
}

fn save(root: &Path, record: &Path, mounted: &Path) -> std::io::Result<()> {
    match record.read_link() {
        Ok(old) if old == mounted => return Ok(()),
        Ok(_) => std::fs::remove_file(record)?,
        Err(_) => {}
    }
    let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
    if record.ancestors().find_map(device) == device(&below(root, mounted)) {
        return Ok(());
    }
    std::fs::create_dir_all(record.with_file_name(""))?;
    std::os::unix::fs::symlink(mounted, record)
}

/// The mount points in fstab that [`disk_of`] must find.
fn listed_disks(root: &Path, table: &MountTable) -> Vec<PathBuf> {
    let entries = fstab::entries(&read(below(root, &resolve(root, FSTAB.as_ref()))));
    let disk = |entry: &Entry| {
        let point = real_parent(root, &unescape(&entry.target));
        let is_self_bind = unescape(&entry.source) == unescape(&entry.target);
        (!is_self_bind && !is_mounted_subvolume(entry, &point, table)).then_some(point)
    };
    entries.iter().filter_map(disk).collect()
}

/// A btrfs subvolume that is mounted at its own place in its parent looks like a directory that is bound to itself.
fn is_mounted_subvolume(entry: &Entry, point: &Path, table: &MountTable) -> bool {
    let path = entry
        .value("subvol")
        .map(|it| Path::new("/").join(unescape(it)));
    let id = entry.value("subvolid");
    table.entries().iter().any(|mount| {
        let mounted_id = mount
            .super_options
            .get("subvolid")
            .and_then(Option::as_deref);
        mount.point == point
            && mount.kind == "btrfs"
            && (path.as_ref() == Some(&mount.root) || id.is_some() && id == mounted_id)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_is_bound_to_itself_is_no_disk() {
        for (source, point) in [
            ("8:1 /mnt/a", "/"),
            ("8:1 /srv", "/mnt/a"),
            ("8:2 /", "/mnt/a"),
        ] {
            let table = format!("2 1 8:1 / / ro - ext4 a rw\n3 2 {source} /mnt/a rw - ext4 b rw");
            assert_eq!(
                disk_of(&MountTable::parse(table), Path::new("/mnt/a/data"))
                    .unwrap()
                    .0,
                Path::new(point)
            );
        }
    }

    #[test]
    fn a_nested_subvolume_counts_if_fstab_names_it() {
        let table = "3 2 0:9 /@/var /var rw - btrfs a rw,subvolid=257,subvol=/@/var";
        for (options, is_mounted) in [
            ("subvol=/@/var", true),
            ("noatime,subvol=@/var/", true),
            ("subvolid=257", true),
            ("subvol=@var", false),
            ("subvolid=258", false),
            ("defaults", false),
        ] {
            let entry = &fstab::entries(&format!("a /var btrfs {options}"))[0];
            let found = is_mounted_subvolume(entry, Path::new("/var"), &MountTable::parse(table));
            assert_eq!(found, is_mounted, "{options}");
        }
    }
}
