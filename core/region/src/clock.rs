//! The region's clock, which stamps each entry (P9).
//!
//! Timestamps rise strictly from entry to entry, whatever the clocks of the leaders say.

use polyfs_schema::key;
use polyfs_schema::kv::{Kv, KvError};
use polyfs_schema::place::Places;
use polyfs_schema::time::Timestamp;

use super::record;

/// Returns and records the timestamp of an entry that was accepted at `time`.
pub(super) fn stamp(state: &mut dyn Kv, time: Timestamp) -> Result<Timestamp, KvError> {
    let last: Timestamp = record::read(state, "clock", &key::clock())?.unwrap_or_default();
    let stamp = if time > last { time } else { last.next() };
    record::write(state, &key::clock(), &stamp)?;
    Ok(stamp)
}

/// The context in which a log entry is applied.
#[derive(Clone, Copy)]
pub(super) struct EntryContext {
    /// The region's range.
    pub(super) places: Places,
    /// The entry's timestamp.
    pub(super) time: Timestamp,
}

impl EntryContext {
    /// The context of an entry that was accepted at `time`. Advances the region's clock.
    pub(super) fn at(state: &mut dyn Kv, places: Places, time: Timestamp) -> Result<Self, KvError> {
        Ok(Self {
            places,
            time: stamp(state, time)?,
        })
    }
}
