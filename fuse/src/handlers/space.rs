//! Free space as programs see it: statfs(2), and the check before fallocate(2).

use fuser::ReplyStatfs;
use polyfs_schema::error::FsError;
use polyfs_schema::limits::NAME_BYTES_MAX;
use polyfs_schema::vfs::FsStats;
use polyfs_schema::volume::VolumeStats;

const BLOCK_BYTES: u32 = 4096;

/// A quota is the size. What is available is also limited by the cluster's free space.
pub(crate) fn statfs(reply: ReplyStatfs, stats: FsStats, volume: Option<VolumeStats>) {
    let available = volume.map_or(stats.bytes_free, |it| it.cluster_free.min(stats.bytes_free));
    let [total, free, available] = [stats.bytes_total, stats.bytes_free, available]
        .map(|bytes| bytes / u64::from(BLOCK_BYTES));
    let unlimited = stats.inodes_used + u64::from(u32::MAX);
    let files = volume.and_then(|it| it.quota.files).unwrap_or(unlimited);
    let files_free = files.saturating_sub(stats.inodes_used);
    let name = u32::try_from(NAME_BYTES_MAX).expect("names are short");
    reply.statfs(
        total,
        free,
        available,
        files,
        files_free,
        BLOCK_BYTES,
        name,
        BLOCK_BYTES,
    );
}

/// The space that an allocation of `len` bytes must fit in. The rest of a quota is left to the region's leader, whose
/// figure is fresher.
pub(crate) fn for_allocation(
    len: u64,
    stats: FsStats,
    volume: Option<VolumeStats>,
) -> (FsStats, FsError) {
    match volume {
        None => (stats, FsError::NoSpace),
        Some(it) if it.quota.bytes.is_some_and(|limit| len > limit) => {
            (stats, FsError::QuotaExceeded)
        }
        Some(it) => (
            FsStats {
                bytes_free: it.cluster_free,
                ..stats
            },
            FsError::NoSpace,
        ),
    }
}
