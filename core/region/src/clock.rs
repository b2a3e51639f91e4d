//! The region's clock: the time each entry is stamped with (P9).
//!
//! Owns that stamps rise strictly from entry to entry of a region, whatever the leaders' clocks say.

use polyfs_schema::key;
use polyfs_schema::kv::{Kv, KvError};
use polyfs_schema::place::Places;
use polyfs_schema::time::Timestamp;

use super::record;

/// The stamp for an entry accepted at `time`; it is noted as the last.
pub(super) fn stamp(state: &mut dyn Kv, time: Timestamp) -> Result<Timestamp, KvError> {
    let last: Timestamp = record::read(state, "clock", &key::clock())?.unwrap_or_default();
    let stamp = if time > last { time } else { last.next() };
    record::write(state, &key::clock(), &stamp)?;
    Ok(stamp)
}

/// The context in which a log entry is applied.
#[derive(Clone, Copy)]
pub(super) struct Here {
    /// The region's range.
    pub(super) places: Places,
    /// The entry's timestamp.
    pub(super) time: Timestamp,
}

impl Here {
    /// Where and when an entry accepted at `time` takes place.
    pub(super) fn at(state: &mut dyn Kv, places: Places, time: Timestamp) -> Result<Self, KvError> {
        Ok(Self {
            places,
            time: stamp(state, time)?,
        })
    }
}
