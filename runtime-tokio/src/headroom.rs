//! How much of its filesystem a node leaves free for the host's other programs.

use std::fs::File;
use std::path::Path;

use nix::sys::statvfs::statvfs;

use crate::filesystem::mount_of;

const DEFAULT_PERCENT: u8 = 10;
/// What a host needs for logs, updates and images does not grow with its disk.
const DEFAULT_BYTES_MAX: u64 = 5 << 30;
/// Accepted writes may borrow a quarter of the headroom, and the rest must exceed every eviction threshold.
const KUBELET_PERCENT: u8 = 22;
/// Kubelet's defaults for images and for its own directory, and that of k3s.
const EVICTION_PERCENTS: [u64; 3] = [15, 10, 5];
/// A threshold counts only with this much space above it, or 2% if that is less: a default must not make a node full.
const MARGIN_BYTES_MAX: u64 = 8 << 30;

/// The free space that a node leaves on its filesystem.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Headroom {
    /// A tenth of the filesystem, at most 5 GiB. None if the data directory is the root of its own filesystem.
    #[default]
    Automatic,
    /// A percentage of the filesystem's size.
    Percent(u8),
    /// A number of bytes.
    Bytes(u64),
    /// The default on a filesystem that kubelet watches: enough that it evicts no pods.
    Kubelet,
}

impl Headroom {
    /// The most that a default may take of the `spare_bytes` on a crowded filesystem. `None` for an explicit amount.
    #[must_use]
    pub fn crowded_bytes(self, total_bytes: u64, spare_bytes: u64) -> Option<u64> {
        let floor: u64 = match self {
            Self::Automatic => 0,
            // A threshold that the filesystem has crossed already cannot be this kubelet's.
            Self::Kubelet => {
                let margin = MARGIN_BYTES_MAX.min(total_bytes / 50);
                let thresholds = EVICTION_PERCENTS.map(|it| total_bytes / 100 * it);
                thresholds
                    .into_iter()
                    .find(|it| *it + margin <= spare_bytes)
                    .unwrap_or(0)
            }
            Self::Percent(_) | Self::Bytes(_) => return None,
        };
        Some(spare_bytes.midpoint(floor))
    }

    /// In a pod, turns [`Self::Kubelet`] into [`Self::Automatic`] for a directory on a disk that kubelet does not use.
    #[must_use]
    pub fn for_directory(self, dir: &Path) -> Self {
        // These come from the image store, kubelet's directory and the host directory. Device numbers would not match
        // through an overlay or between subvolumes, but sizes do.
        let size = |path: &Path| statvfs(path).ok().map(|it| it.blocks());
        let is_same = |watched: &str| size(Path::new(watched)) == size(dir);
        match self {
            Self::Kubelet if !["/", "/etc/hosts", "/state"].into_iter().any(is_same) => {
                Self::Automatic
            }
            other => other,
        }
    }

    pub(crate) fn bytes(self, total_bytes: u64, is_shared: bool) -> u64 {
        match self {
            Self::Automatic if is_shared => Self::Percent(DEFAULT_PERCENT)
                .bytes(total_bytes, is_shared)
                .min(DEFAULT_BYTES_MAX),
            Self::Automatic => 0,
            Self::Kubelet => Self::Percent(KUBELET_PERCENT).bytes(total_bytes, is_shared),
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
    let is_pooled = matches!(&own.kind[..], "btrfs" | "zfs" | "bcachefs");
    own.id != parent.id && own.root == Path::new("/") && !is_pooled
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
    fn the_default_beside_kubelet_exceeds_its_eviction_threshold() {
        for total in [20 << 30, 20 << 40] {
            assert!(Headroom::Kubelet.bytes(total, false) / 4 * 3 > total / 100 * 15);
        }
        for (spare, most) in [(250, 200), (170, 160), (152, 126), (140, 120), (40, 20)] {
            assert_eq!(Headroom::Kubelet.crowded_bytes(1000, spare), Some(most));
            assert_eq!(
                Headroom::Automatic.crowded_bytes(1000, spare),
                Some(spare / 2)
            );
        }
        assert_eq!(Headroom::Percent(5).crowded_bytes(1000, 40), None);
        let chosen = ["/", "/proc"].map(|dir| Headroom::Kubelet.for_directory(Path::new(dir)));
        assert_eq!(chosen, [Headroom::Kubelet, Headroom::Automatic]);
    }

    #[test]
    fn a_subdirectory_or_the_root_shares_its_filesystem() {
        assert!(!is_own_filesystem(env!("CARGO_MANIFEST_DIR").as_ref()));
        assert!(!is_own_filesystem("/".as_ref()));
        assert!(is_own_filesystem("/proc".as_ref()));
    }
}
