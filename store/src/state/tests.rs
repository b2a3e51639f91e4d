//! Tests of region state and file data together, on a directory in memory.

mod basics;
mod corruption;
mod crash;
mod defrag;
mod headroom;
mod merged;
mod moved_pages;
mod start;
mod streaming;
mod threads;
mod toy_log;
mod trim;

use std::sync::Arc;

use super::{Opened, ReserveConfig, StateConfig, StateDb, StoreError, check_header};
use crate::extent_ref::ExtentRef;
use crate::extents::DataConfig;
use crate::memory::MemoryDir;

/// No reserve, and data files so small that tests see several of them.
const CONFIG: StateConfig = StateConfig {
    cache_bytes: 256 << 10,
    data: DataConfig {
        file_bytes: 512 << 10,
        step_bytes: 64 << 10,
        direct: true,
        punch_bytes_min: 8 << 10,
        // Some small overwrites wait in memory, some do not.
        fresh_bytes_max: 96 << 10,
    },
    reserve: ReserveConfig {
        part: 20,
        bytes_min: 0,
        bytes_max: u64::MAX,
        part_max: 1 << 40,
        steps: 16,
    },
};

fn open(dir: &MemoryDir, log: &[ExtentRef]) -> Result<Opened<MemoryDir>, StoreError> {
    StateDb::open(Arc::new(dir.clone()), CONFIG, log)
}

/// Opens the store as a node does.
fn start(dir: &MemoryDir, log: &[ExtentRef]) -> Result<Opened<MemoryDir>, StoreError> {
    let sums = check_header(dir, CONFIG.cache_bytes)?;
    StateDb::open_checked(Arc::new(dir.clone()), CONFIG, log, sums)
}

fn checkpoint(db: &StateDb<MemoryDir>) {
    db.prepare_checkpoint()
        .unwrap()
        .commit(|_| u64::MAX)
        .unwrap();
}
