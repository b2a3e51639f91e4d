//! The log positions from which any replica may serve a read under a file's lease (P8).
//!
//! A read needs the writes that preceded the grant, and this mount's later writes to its range. The lowest position that
//! includes both is the one that a follower has most likely applied.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::ops::Range;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::GroupId;
use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::place::{Place, Places};
use polyfs_schema::request::{ChunkName, DataOp, LogPosition};

use crate::port::MessageId;
use crate::routing::Route;

/// The confirmed positions that are kept for each region.
const CONFIRMED_MAX: usize = 16;
/// A file keeps the ranges of this many writes: twice as many as a write-back has in flight.
const RECENT_WRITES_MAX: usize = 64;

/// The positions that the leaders of data regions have confirmed, oldest first. Each includes all writes, to any file,
/// that were acknowledged before its message was sent.
#[derive(Debug, Default)]
pub(crate) struct ConfirmedPositions(SortedMap<GroupId, VecDeque<(MessageId, LogPosition)>>);

impl ConfirmedPositions {
    /// Records the position in the response to `message`.
    pub(crate) fn confirm(&mut self, message: MessageId, position: LogPosition) {
        let known = self.0.entry(position.group).or_default();
        if known.back().is_some_and(|(latest, _)| message < *latest) {
            return;
        }
        // Replicas refuse positions of another epoch or term.
        known.retain(|(_, it)| {
            (it.epoch, it.term) == (position.epoch, position.term) && it.index < position.index
        });
        if known.len() == CONFIRMED_MAX {
            known.pop_front();
        }
        known.push_back((message, position));
    }

    fn first_after(&self, group: GroupId, after: MessageId) -> Option<LogPosition> {
        let mut known = self.0.get(&group)?.iter();
        known.find(|(message, _)| *message > after).map(|it| it.1)
    }
}

/// An acknowledged write.
#[derive(Clone, Copy, Debug)]
struct Write {
    position: LogPosition,
    /// The range of its region.
    places: Places,
    /// The last message that was sent before it ended.
    ended: MessageId,
}

/// The writes that a file's reads must see.
#[derive(Clone, Debug, Default)]
pub(in crate::content) struct ReadPositions {
    /// All writes that are not listed had ended before the message after this one was sent.
    unlisted_until: Option<MessageId>,
    /// The latest writes, with their ranges in the file.
    recent: VecDeque<(Write, Vec<Range<u64>>)>,
    /// Stands for a region's earlier writes, whatever their ranges.
    older: SortedMap<GroupId, Write>,
}

impl ReadPositions {
    /// For a lease that arrived when `last` was the latest message.
    pub(in crate::content) fn granted(last: MessageId) -> Self {
        Self {
            unlisted_until: Some(last),
            ..Self::default()
        }
    }

    /// The position for reading a range of the file whose chunk is at `place` in `group`. `None` if the leader must
    /// confirm one.
    pub(super) fn for_read(
        &self,
        confirmed: &ConfirmedPositions,
        (group, place): (GroupId, Place),
        range: &Range<u64>,
    ) -> Option<LogPosition> {
        let mut position =
            confirmed.first_after(group, self.unlisted_until.unwrap_or(MessageId(0)))?;
        let overlaps = |it: &Range<u64>| it.start < range.end && range.start < it.end;
        let recent = self
            .recent
            .iter()
            .filter(|(_, ranges)| ranges.iter().any(overlaps));
        let older = self.older.values().filter(|it| it.places.contains(place));
        for write in recent.map(|(write, _)| write).chain(older) {
            if (write.position.group, write.position.epoch) == (group, position.epoch) {
                position = position.max(write.position);
            } else {
                position = position.max(confirmed.first_after(group, write.ended)?);
            }
        }
        Some(position)
    }

    /// An operation with a payload of `len` bytes has ended, when `ended` was the latest message. Without a route its
    /// outcome is unknown.
    pub(in crate::content) fn record(
        &mut self,
        (op, len): (&DataOp, usize),
        route: Option<&Route>,
        ended: MessageId,
    ) {
        let listed = route.and_then(|route| {
            let write = Write {
                position: route.write_receipt()?.0,
                places: route.places,
                ended,
            };
            Some((write, written_ranges(op, len, route.places)?))
        });
        let Some(listed) = listed else {
            self.unlisted_until = Some(ended);
            return;
        };
        if self.recent.len() == RECENT_WRITES_MAX
            && let Some((oldest, _)) = self.recent.pop_front()
        {
            self.merge(oldest);
        }
        self.recent.push_back(listed);
    }

    fn merge(&mut self, mut write: Write) {
        let older = self.older.entry(write.position.group).or_insert(write);
        if (older.position.epoch, older.places) == (write.position.epoch, write.places) {
            write.position = write.position.max(older.position);
        } else {
            self.unlisted_until = self.unlisted_until.max(Some(older.ended));
        }
        *older = write;
    }
}

/// The ranges of the file that an operation changes, if they are known and all lie in `places`. After a split, one child
/// acknowledges the retry of a write to the chunks of both.
fn written_ranges(op: &DataOp, len: usize, places: Places) -> Option<Vec<Range<u64>>> {
    let in_chunk = |chunk: &ChunkName, parts: &[(u32, u32)]| -> Option<Vec<Range<u64>>> {
        let in_file = |(offset, len): &(u32, u32)| {
            let start = chunk.number * CHUNK_BYTES + u64::from(*offset);
            start..start + u64::from(*len)
        };
        places
            .contains(chunk.place())
            .then(|| parts.iter().map(in_file).collect())
    };
    match op {
        DataOp::Write { chunk, offset, .. } | DataOp::Append { chunk, offset, .. } => {
            in_chunk(chunk, &[(*offset, u32::try_from(len).ok()?)])
        }
        DataOp::Zero {
            chunk, offset, len, ..
        }
        | DataOp::ClearTail {
            chunk, offset, len, ..
        } => in_chunk(chunk, &[(*offset, *len)]),
        DataOp::Copy { chunk, .. } | DataOp::Unshare { chunk, .. } => {
            in_chunk(chunk, &[(0, u32::try_from(CHUNK_BYTES).ok()?)])
        }
        DataOp::Scatter { chunk, parts, .. } => in_chunk(chunk, parts),
        DataOp::ScatterChunks {
            chunk,
            parts,
            others,
            ..
        } => {
            let mut ranges = in_chunk(chunk, parts)?;
            for (chunk, parts) in others {
                ranges.extend(in_chunk(chunk, parts)?);
            }
            Some(ranges)
        }
        DataOp::RaiseFence { .. }
        | DataOp::Delete { .. }
        | DataOp::DeleteInEras { .. }
        | DataOp::Erasure(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use polyfs_schema::codec;
    use polyfs_schema::ids::{Epoch, Fence, NodeId};
    use polyfs_schema::place::Ino;
    use polyfs_schema::time::Instant;

    const GROUP: GroupId = GroupId(4);
    const CHUNK: ChunkName = ChunkName {
        ino: Ino(7),
        version: 2,
        number: 0,
    };

    fn at(epoch: u64, term: u64, index: u64) -> LogPosition {
        LogPosition {
            group: GROUP,
            epoch: Epoch(epoch),
            term,
            index,
        }
    }

    /// Writes one byte. Without a position, the outcome is unknown.
    fn write(file: &mut ReadPositions, offset: u32, position: Option<LogPosition>, ended: u64) {
        let route = position.map(|position| Route {
            node: NodeId(1),
            group: GROUP,
            message: MessageId(ended),
            epoch: position.epoch,
            sent: Instant(0),
            places: Places::ALL,
            payload: codec::encode(&position).into(),
        });
        let op = DataOp::Write {
            chunk: CHUNK,
            fence: Fence(0),
            offset,
        };
        file.record((&op, 1), route.as_ref(), MessageId(ended));
    }

    fn first_byte(file: &ReadPositions, confirmed: &ConfirmedPositions) -> Option<LogPosition> {
        file.for_read(confirmed, (GROUP, CHUNK.place()), &(0..1))
    }

    #[test]
    fn a_file_keeps_its_first_position_until_the_term_changes() {
        let file = ReadPositions::granted(MessageId(5));
        let mut confirmed = ConfirmedPositions::default();
        for (message, position, expected) in [
            (5, at(1, 1, 10), None),
            (6, at(1, 1, 11), Some(at(1, 1, 11))),
            (7, at(1, 1, 12), Some(at(1, 1, 11))),
            (9, at(1, 2, 14), Some(at(1, 2, 14))),
            (8, at(1, 1, 13), Some(at(1, 2, 14))),
        ] {
            confirmed.confirm(MessageId(message), position);
            assert_eq!(first_byte(&file, &confirmed), expected);
        }
    }

    #[test]
    fn a_write_without_a_comparable_position_needs_a_later_confirmation() {
        for written in [None, Some(at(2, 1, 20))] {
            for later_writes in [0, RECENT_WRITES_MAX, RECENT_WRITES_MAX + 1] {
                let mut file = ReadPositions::granted(MessageId(1));
                let mut confirmed = ConfirmedPositions::default();
                write(&mut file, 0, written, 5);
                for _ in 0..later_writes {
                    write(&mut file, 1, Some(at(1, 1, 15)), 5);
                }
                confirmed.confirm(MessageId(4), at(1, 1, 10));
                assert_eq!(first_byte(&file, &confirmed), None);
                confirmed.confirm(MessageId(6), at(2, 1, 21));
                assert_eq!(first_byte(&file, &confirmed), Some(at(2, 1, 21)));
            }
        }
    }
}
