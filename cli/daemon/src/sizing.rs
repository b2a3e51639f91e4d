//! Fits a node's log and reserve to its disk, and checks that a new node has space for them.

use anyhow::ensure;
use polyfs_raft::store::{STATE_FILE, StoreConfig};
use polyfs_runtime_tokio::TokioDir;
use polyfs_store::disk::Dir as _;

/// A disk below this size gets log segments of half the size, and a reserve in proportion to it.
const SMALL_DISK_BYTES: u64 = 40 << 30;
/// The first step by which data files grow, and as much again for the database.
const WORKING_BYTES: u64 = 128 << 20;

/// The sizes for the store in `dir`. An existing log keeps its segments.
pub(crate) fn store_config(dir: &TokioDir) -> anyhow::Result<StoreConfig> {
    let (space, headroom) = (dir.space()?, dir.headroom_bytes());
    let mut config = StoreConfig::default();
    config.state.reserve.part = SMALL_DISK_BYTES / config.state.reserve.bytes_max;
    if space.total < SMALL_DISK_BYTES {
        config.log.segment_bytes /= 2;
    }
    // A new node that is full from the start could not even create the root directory.
    if headroom > 0 && !dir.list()?.iter().any(|name| name == STATE_FILE) {
        let log = config.log.segment_bytes * config.log.segments_initial as u64;
        let needed = log + config.state.reserve.bytes(space.total) + WORKING_BYTES;
        ensure!(
            space.free.saturating_sub(headroom) >= needed,
            "its disk has {} MiB free, but a new node needs {} MiB and leaves {} MiB for other programs; free some space, or lower --headroom (POLYFS_HEADROOM in Docker)",
            space.free >> 20,
            needed >> 20,
            headroom >> 20
        );
    }
    Ok(config)
}
