//! How much of each segment is still needed.
//!
//! A record is *live* from the moment it is durable until the record that replaces or removes it is durable. A segment
//! without live records is free.

use polyfs_collections::SortedMap;

use super::segment::{Position, SegmentId};

/// Records and bytes that are needed, by segment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Live(SortedMap<SegmentId, Amount>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Amount {
    records: u64,
    bytes: u64,
}

impl Live {
    pub(crate) fn add(&mut self, at: Position) {
        let amount = self.0.entry(at.segment).or_default();
        amount.records += 1;
        amount.bytes += u64::from(at.bytes);
    }

    pub(crate) fn remove(&mut self, at: Position) {
        let one = Amount {
            records: 1,
            bytes: u64::from(at.bytes),
        };
        self.subtract(at.segment, one);
    }

    pub(crate) fn remove_all(&mut self, released: &Self) {
        for (segment, amount) in &released.0 {
            self.subtract(*segment, *amount);
        }
    }

    fn subtract(&mut self, segment: SegmentId, less: Amount) {
        let amount = self
            .0
            .get_mut(&segment)
            .expect("a released record was counted");
        assert!(amount.records >= less.records, "a record is released once");
        assert!(
            amount.bytes >= less.bytes,
            "a record's bytes are released once"
        );
        amount.records -= less.records;
        amount.bytes -= less.bytes;
        assert_eq!(
            amount.records == 0,
            amount.bytes == 0,
            "a segment's last live bytes go with its last live record"
        );
        if amount.records == 0 {
            self.0.remove(&segment);
        }
    }

    /// Bytes needed of a segment.
    pub(crate) fn bytes(&self, segment: SegmentId) -> u64 {
        self.0.get(&segment).map_or(0, |amount| amount.bytes)
    }

    /// Whether every live record is in one of `segments`.
    pub(crate) fn is_within(&self, segments: &[SegmentId]) -> bool {
        self.0.keys().all(|segment| segments.contains(segment))
    }

    /// The segments that hold something needed.
    pub(crate) fn segments(&self) -> Vec<SegmentId> {
        self.0.keys().copied().collect()
    }
}
