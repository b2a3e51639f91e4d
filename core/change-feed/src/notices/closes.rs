//! The files that other mounts have written, until they are known to be closed.

use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::feed::{CLOSE_QUESTIONS_MAX, Writer};
use polyfs_schema::ids::SessionId;
use polyfs_schema::place::{Ino, Place};
use polyfs_schema::time::Timestamp;

use super::{Positions, Touch};

/// The most files whose close is awaited.
pub(super) const OPEN_MAX: usize = 16 << 10;

/// The questions for each region.
pub(super) type Questions = SortedMap<Place, Vec<(Writer, u64)>>;

#[derive(Debug, Default)]
pub(super) struct Closes {
    /// Each file with its writer, the number of the question, and the event of its close.
    open: SortedMap<Ino, (SessionId, u64, Touch)>,
    /// A file is asked about once for each change, and once for each piece of news.
    due: SortedSet<Ino>,
}

impl Closes {
    pub(super) fn add(&mut self, writer: Writer, stamp: Timestamp, close: Touch) {
        if self.open.len() >= OPEN_MAX && !self.open.contains_key(&writer.ino) {
            let dropped = self.open.pop_first();
            dropped.inspect(|(ino, _)| _ = self.due.remove(ino));
        }
        // Mounts that have read the same record ask the same question, and share the answer.
        let question = stamp.seconds.cast_unsigned() << 30 ^ u64::from(stamp.nanos);
        let close = self
            .open
            .get(&writer.ino)
            .map_or(close, |it| it.2.min(close));
        self.open
            .insert(writer.ino, (writer.session, question, close));
        self.due.insert(writer.ino);
    }

    /// Returns the event of the close, if it was awaited.
    pub(super) fn remove(&mut self, ino: Ino) -> Option<Touch> {
        self.due.remove(&ino);
        Some(self.open.remove(&ino)?.2)
    }

    pub(super) fn ask_again(&mut self, ino: Ino) {
        self.due.extend(self.open.contains_key(&ino).then_some(ino));
    }

    pub(super) fn ask_all_again(&mut self) {
        self.due.extend(self.open.keys().copied());
    }

    pub(super) fn is_due(&self) -> bool {
        !self.due.is_empty()
    }

    pub(super) fn take_questions(&mut self, regions: &Positions) -> Questions {
        let mut questions = Questions::new();
        for ino in core::mem::take(&mut self.due) {
            let (session, question, _) = self.open[&ino];
            if let Some((region, _)) = regions.range(..=ino.place()).next_back() {
                let of_region = questions.entry(*region).or_default();
                of_region.push((Writer { ino, session }, question));
            }
        }
        questions
    }
}

/// Where the questions of a region's next request begin. They are taken from the end.
pub(super) const fn next_request(questions: &[(Writer, u64)]) -> usize {
    questions.len().saturating_sub(CLOSE_QUESTIONS_MAX)
}
