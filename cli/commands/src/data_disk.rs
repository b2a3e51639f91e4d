//! Refuses to create a node in a data directory whose disk is not mounted.
//!
//! Such a directory looks like that of a new host. The difference is in fstab, or in a record on the system disk: a symbolic
//! link to the mount point below which the directory was last used.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::bail;
use polyfs_cli_support::paths::real;
use procfs::process::Process;

use crate::data_dir::data_dir;

const FSTAB: &str = "/etc/fstab";
/// Every node's data directory has this file.
const DATABASE: &str = "state.redb";

/// Checks the disk of a data directory, and records it.
pub(crate) fn check(data: &Path) -> anyhow::Result<()> {
    let Ok(mounts) = Process::myself().and_then(|it| it.mountinfo()) else {
        return Ok(());
    };
    let data = real(data);
    let mounts = mounts
        .iter()
        .map(|it| (unescape(&it.mount_point.to_string_lossy()), &it.fs_type));
    let above = mounts.filter(|(point, _)| data.starts_with(point));
    let Some((mounted, kind)) = above.max_by_key(|(point, _)| point.components().count()) else {
        return Ok(());
    };
    let record = record_path(&data);
    if !data.join(DATABASE).exists() {
        let fstab = std::fs::read(FSTAB).unwrap_or_default();
        let listed = mount_points(&String::from_utf8_lossy(&fstab)).into_iter();
        let listed = listed.map(|point| (real_parent(&point), format!("its line in {FSTAB}")));
        let recorded = record
            .as_ref()
            .and_then(|it| Some((it.read_link().ok()?, it.display().to_string())));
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
        && let Err(error) = save(&record, &mounted)
    {
        tracing::debug!(%error, "cannot record the data directory's mount point");
    }
    Ok(())
}

/// Resolves symbolic links above a mount point. The mount itself may be a network filesystem that hangs.
fn real_parent(point: &Path) -> PathBuf {
    match point.parent().zip(point.file_name()) {
        Some((parent, name)) if point.is_absolute() => real(parent).join(name),
        _ => point.into(),
    }
}

fn record_path(data: &Path) -> Option<PathBuf> {
    let records = data_dir(None).ok()?.with_file_name("polyfs-disks");
    Some(
        records
            .join(data.strip_prefix("/").ok()?)
            .join("mount-point"),
    )
}

fn save(record: &Path, mounted: &Path) -> std::io::Result<()> {
    match record.read_link() {
        Ok(old) if old == mounted => return Ok(()),
        Ok(_) => std::fs::remove_file(record)?,
        Err(_) => {}
    }
    let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
    if record.ancestors().find_map(device) == device(mounted) {
        return Ok(());
    }
    std::fs::create_dir_all(record.with_file_name(""))?;
    std::os::unix::fs::symlink(mounted, record)
}

fn mount_points(fstab: &str) -> Vec<PathBuf> {
    let lines = fstab
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'));
    lines
        .filter_map(|line| line.split_whitespace().nth(1))
        .map(unescape)
        .collect()
}

/// Decodes the escapes of getmntent(3).
fn unescape(field: &str) -> PathBuf {
    let escapes = [
        ("\\040", " "),
        ("\\011", "\t"),
        ("\\012", "\n"),
        ("\\134", "\\"),
    ];
    escapes
        .iter()
        .fold(field.to_owned(), |text, (from, to)| text.replace(from, to))
        .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fstab_has_comments_tabs_and_escapes() {
        let fstab = " #/dev/a /old ext4\n\nUUID=1\t/my\\040disk/ xfs nofail 0 2\r\nbroken\n";
        assert_eq!(mount_points(fstab), [Path::new("/my disk")]);
    }
}
