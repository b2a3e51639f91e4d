//! The zone that a node was last started with, kept in its data directory.
//!
//! A restart without `--zone` would otherwise take the node out of its failure domain, and the master could then place two
//! replicas of a region in that domain.

use polyfs_net::runtime::Runtime;
use polyfs_store::disk::{Dir, DiskError};
use thiserror::Error;

use crate::checksummed_file::{self, with_reserve};
use crate::store::Store;

const FILE: &str = "zone";

/// Why the zone could not be read or saved.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ZoneError {
    /// The disk failed.
    #[error("cannot access the zone file: {0}")]
    Disk(#[from] DiskError),
    /// The file is damaged, and no zone was given to replace it.
    #[error("the zone file is damaged; start once with --zone NAME or --no-zone")]
    Damaged,
}

/// Saves and returns `given`, or returns the saved zone if none is given. The empty string means no zone.
///
/// # Errors
/// When the disk fails, or the saved zone is needed and damaged.
pub fn remember<R: Runtime>(store: &Store<R>, given: Option<&str>) -> Result<String, ZoneError> {
    with_reserve(store.db.reserve(), || update(&*store.dir, given))
}

fn update(dir: &impl Dir, given: Option<&str>) -> Result<String, ZoneError> {
    let record = checksummed_file::read(dir, FILE)?.unwrap_or(Ok(Vec::new()));
    let saved = record.ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let Some(given) = given else {
        return saved.ok_or(ZoneError::Damaged);
    };
    if saved.as_deref() != Some(given) {
        checksummed_file::write(dir, FILE, given.as_bytes())?;
    }
    Ok(given.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use polyfs_memory_disk::MemoryDir;

    #[test]
    fn the_last_zone_given_survives_a_power_cut() {
        let mut dir = MemoryDir::new(1);
        assert_eq!(update(&dir, None).as_deref(), Ok(""));
        for (seed, zone) in (2..).zip(["rack 1", "", "rack 2"]) {
            assert_eq!(update(&dir, Some(zone)).as_deref(), Ok(zone));
            dir = dir.restart(seed);
            assert_eq!(update(&dir, None).as_deref(), Ok(zone));
        }
        dir.flip(FILE, 0, 1);
        assert_eq!(update(&dir, None), Err(ZoneError::Damaged));
        update(&dir, Some("rack 2")).unwrap();
        assert_eq!(update(&dir, None).as_deref(), Ok("rack 2"));
    }
}
