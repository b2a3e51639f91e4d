//! Checks that data directories and mount points do not contain each other.
//!
//! A node whose data is inside its own mount would deadlock. A mount inside a data directory would be among the node's
//! files.

use std::path::Path;

use polyfs_cli_support::output::usage;
use polyfs_cli_support::paths::real;

/// Refuses a data directory inside any PolyFS mount.
pub(crate) fn check_data(data: &Path) -> anyhow::Result<()> {
    match polyfs_fuse::polyfs_around(&real(data)) {
        None => Ok(()),
        Some(mount) => Err(usage(format!(
            "the data directory {} is inside the PolyFS mount at {}; choose a local disk with --data DIR",
            data.display(),
            mount.display()
        ))),
    }
}

/// Refuses a database directory inside a PolyFS mount, or the node's own mountpoint.
pub(crate) fn check_database(database: &Path, mountpoint: Option<&Path>) -> anyhow::Result<()> {
    let path = real(database);
    let own = mountpoint.map(real).filter(|point| path.starts_with(point));
    match own.or_else(|| polyfs_fuse::polyfs_around(&path)) {
        None => Ok(()),
        Some(mount) => Err(usage(format!(
            "--database-dir {} is inside the PolyFS mount at {}; choose a local disk",
            database.display(),
            mount.display()
        ))),
    }
}

/// Refuses a data directory inside the mountpoint, and the reverse.
pub(crate) fn check(data: &Path, mountpoint: &Path) -> anyhow::Result<()> {
    let (real_data, real_point) = (real(data), real(mountpoint));
    if real_data.starts_with(&real_point) {
        return Err(usage(format!(
            "the data directory {} lies inside the mountpoint {}: keep data elsewhere, with --data DIR",
            data.display(),
            mountpoint.display()
        )));
    }
    if real_point.starts_with(&real_data) {
        return Err(usage(format!(
            "the mountpoint {} lies inside the data directory {}: mount elsewhere, or keep data elsewhere with --data DIR",
            mountpoint.display(),
            data.display()
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_data_and_mount_paths_are_refused() {
        let dir = std::env::temp_dir().join(format!("polyfs-apart-{}", std::process::id()));
        let (data, point) = (dir.join("data"), dir.join("m"));
        std::fs::create_dir_all(&data).expect("a directory for the test");
        std::fs::create_dir_all(&point).expect("a directory for the test");
        let link = dir.join("link");
        std::os::unix::fs::symlink(&point, &link).expect("a link for the test");
        assert!(check(&data, &point).is_ok());
        assert!(
            check(&dir.join("m2"), &point).is_ok(),
            "a shared name prefix is not nesting"
        );
        assert!(check(&point, &point).is_err());
        assert!(check(&point.join("not/yet/there"), &point).is_err());
        assert!(check(&link.join("data"), &point).is_err());
        assert!(check(&dir, &point).is_err());
        assert!(check(&data.join("../m/x"), &point).is_err());
        std::fs::remove_dir_all(dir).expect("the test's own directory");
    }
}
