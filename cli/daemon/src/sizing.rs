//! Fits a node's log, reserve and headroom to its disk, and checks that a new node has space for them.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use polyfs_raft::store::{STATE_FILE, StoreConfig};
use polyfs_runtime_tokio::{Headroom, TokioDir, database_dir};
use polyfs_store::disk::Dir as _;

/// A disk below this size gets log segments of half the size, and a reserve in proportion to it.
const SMALL_DISK_BYTES: u64 = 40 << 30;
/// The first step by which data files grow, and as much again for the database.
const WORKING_BYTES: u64 = 128 << 20;
/// The reserve of a witness: one more log segment, and as much for the database.
const WITNESS_RESERVE_BYTES: u64 = 64 << 20;
/// The file that holds the largest automatic headroom that the node has had, in decimal bytes.
const HEADROOM_FILE: &str = ".headroom";

/// The sizes for a store that may use `capacity_bytes` (0 for all) of a disk of `total_bytes`. An existing log keeps its segments.
pub(crate) fn store_config(total_bytes: u64, capacity_bytes: u64) -> StoreConfig {
    let own_bytes = match capacity_bytes {
        0 => total_bytes,
        bytes => bytes.min(total_bytes),
    };
    let mut config = StoreConfig::default();
    let reserve = &mut config.state.reserve;
    reserve.part = SMALL_DISK_BYTES / reserve.bytes_max;
    reserve.bytes_max = reserve.bytes_max.min(own_bytes / reserve.part);
    if own_bytes < SMALL_DISK_BYTES {
        config.log.segment_bytes /= 2;
    }
    config
}

/// A witness logs no file data, and has none to delete. It keeps its segments if it becomes a storage node, so they have the
/// size of those on a small disk.
pub(crate) fn fit_to_witness(config: &mut StoreConfig) {
    config.log.segment_bytes = StoreConfig::default().log.segment_bytes / 2;
    (config.log.segments_initial, config.log.segments_spare) = (2, 1);
    let reserve = &mut config.state.reserve;
    (reserve.bytes_min, reserve.bytes_max) = (WITNESS_RESERVE_BYTES, WITNESS_RESERVE_BYTES);
}

/// The free space that a new node needs, without the headroom. The arguments are those of [`store_config`].
pub(crate) fn new_node_bytes(total_bytes: u64, capacity_bytes: u64) -> u64 {
    let config = store_config(total_bytes, capacity_bytes);
    let log = config.log.segment_bytes * config.log.segments_initial as u64;
    log + config.state.reserve.bytes(total_bytes) + WORKING_BYTES
}

/// Opens the locked data directory `data` and its database directory, each with its headroom.
pub(crate) fn open_data_dir(
    data: &Path,
    headroom: Headroom,
    capacity_bytes: u64,
) -> anyhow::Result<TokioDir> {
    let database = database_dir::linked(data).map(|path| {
        // A size was chosen for the data disk, which is far larger.
        let headroom = match headroom {
            Headroom::Bytes(1..) => Headroom::Automatic,
            other => other,
        };
        open_dir(&path, headroom, capacity_bytes, None)
            .with_context(|| format!("the database directory {}", path.display()))
    });
    open_dir(data, headroom, capacity_bytes, database.transpose()?)
}

fn open_dir(
    data: &Path,
    headroom: Headroom,
    capacity_bytes: u64,
    database: Option<TokioDir>,
) -> anyhow::Result<TokioDir> {
    let headroom = headroom.for_directory(data);
    let mut dir = TokioDir::open_data_dir(data)?
        .with_headroom(headroom)?
        .with_database(database);
    let (space, wanted) = (dir.space()?, dir.headroom_bytes());
    if wanted == 0 {
        return Ok(dir);
    }
    let is_new = !dir.list()?.iter().any(|name| name == STATE_FILE);
    let needed = if is_new {
        new_node_bytes(space.total, capacity_bytes)
    } else {
        0
    };
    let spare = space.free.saturating_sub(needed);
    if let Some(limit) = headroom.crowded_bytes(space.total, spare) {
        dir.limit_headroom(automatic_headroom(data, wanted, limit));
    } else {
        // A new node that is full from the start could not even create the root directory.
        ensure!(
            !is_new || spare >= wanted,
            "its disk has {} MiB free, but a new node needs {} MiB and leaves {} MiB for other programs; free some space, or lower --headroom (in containers POLYFS_HEADROOM, which Kubernetes reads from the ConfigMap polyfs-settings)",
            space.free >> 20,
            needed >> 20,
            wanted >> 20
        );
    }
    Ok(dir)
}

/// A default must not make a node full, as it would at an upgrade on a crowded disk. So the headroom starts at
/// `limit_bytes` at most. Later starts only raise it: otherwise each would give away half of what is left.
fn automatic_headroom(data: &Path, wanted_bytes: u64, limit_bytes: u64) -> u64 {
    let path = data.join(HEADROOM_FILE);
    let text = std::fs::read_to_string(&path).unwrap_or_default();
    let earlier = text.trim().parse().unwrap_or(0);
    let bytes = wanted_bytes.min(u64::max(earlier, limit_bytes));
    if bytes > earlier {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        let saved = options.open(&path).and_then(|mut file| {
            file.write_all(format!("{bytes}\n").as_bytes())?;
            file.sync_all()
        });
        if let Err(error) = saved {
            tracing::warn!(path = %path.display(), %error, "cannot save the headroom");
        }
    }
    if bytes < wanted_bytes {
        tracing::warn!(
            "the disk of {} is nearly full, so this node leaves only {} MiB for other programs instead of {} MiB; free some space and restart it, or set --headroom (in containers POLYFS_HEADROOM, which Kubernetes reads from the ConfigMap polyfs-settings)",
            data.display(),
            bytes >> 20,
            wanted_bytes >> 20
        );
    }
    bytes
}
