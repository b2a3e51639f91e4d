//! How much of its filesystem a node leaves free for the host's other programs.

use std::fs::File;
use std::path::Path;

use crate::filesystem::mount_of;

const DEFAULT_PERCENT: u8 = 10;
/// What a host needs for logs, updates and images does not grow with its disk.
const DEFAULT_BYTES_MAX: u64 = 5 << 30;

/// The free space that a node leaves on its filesystem.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Headroom {
    /// A tenth of the filesystem, at most 5 GiB. None if the data directory is the root of its own filesystem.
    #[default]
    Automatic,
    /// A percentage of the filesystem's size.
    Percent(u8),
    /// A number of bytes.
    Bytes(u64),
}

impl Headroom {
    pub(crate) fn bytes(self, total_bytes: u64, is_shared: bool) -> u64 {
        match self {
            Self::Automatic if is_shared => Self::Percent(DEFAULT_PERCENT)
                .bytes(total_bytes, is_shared)
                .min(DEFAULT_BYTES_MAX),
            Self::Automatic => 0,
            Self::Percent(percent) => (total_bytes / 100).saturating_mul(percent.into()),
            Self::Bytes(bytes) => bytes,
        }
    }
}

/// Whether a whole filesystem is mounted at `dir`. A bind mount of a subdirectory is not one, and the subvolumes of btrfs
/// and datasets of ZFS share their space.
pub(crate) fn is_own_filesystem(dir: &Path) -> bool {
    let mount = |path: &Path| mount_of(&File::open(path).ok()?);
    let (Some(own), Some(parent)) = (mount(dir), mount(&dir.join(".."))) else {
        return false;
    };
    let is_pooled = matches!(&own.fs_type[..], "btrfs" | "zfs" | "bcachefs");
    own.mnt_id != parent.mnt_id && own.root == "/" && !is_pooled
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_is_a_bounded_tenth_of_a_shared_filesystem() {
        const GB: u64 = 1_000_000_000;
        assert_eq!(Headroom::Automatic.bytes(20 * GB, true), 2 * GB);
        assert_eq!(Headroom::Automatic.bytes(250 * GB, true), 5 << 30);
        assert_eq!(Headroom::Automatic.bytes(20 * GB, false), 0);
        assert_eq!(Headroom::Percent(20).bytes(250 * GB, false), 50 * GB);
        assert_eq!(Headroom::Bytes(GB).bytes(250 * GB, false), GB);
    }

    #[test]
    fn a_subdirectory_or_the_root_shares_its_filesystem() {
        assert!(!is_own_filesystem(env!("CARGO_MANIFEST_DIR").as_ref()));
        assert!(!is_own_filesystem("/".as_ref()));
        assert!(is_own_filesystem("/proc".as_ref()));
    }
}
