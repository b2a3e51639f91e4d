//! Finds out for a mount with notifications whether another mount has closed the files that it wrote.
//!
//! A query passes each new question on to the writer, and returns the answers that have arrived since an earlier one.
//! Nothing is replicated or waits: the asking mount repeats a question when it has [news](super::followers) of the file.

use alloc::vec::Vec;

use polyfs_collections::SortedSet;
use polyfs_schema::feed::{CLOSE_QUESTIONS_MAX, Writer};
use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::KvError;
use polyfs_schema::request::{LeaseKind, LeaseSerial, Recall, RecallKind};

use super::leases::context::LeaseContext;
use super::port::Output;
use crate::{inode, session};

/// At this many answers, all are forgotten.
const ANSWERS_MAX: usize = 32 << 10;

/// The questions that a writer has confirmed, each by its number.
#[derive(Debug, Default)]
pub(super) struct Closes(SortedSet<(Writer, u64)>);

impl Closes {
    pub(super) fn on_closed(&mut self, writer: Writer, question: u64) {
        if self.0.len() >= ANSWERS_MAX {
            self.0.clear();
        }
        self.0.insert((writer, question));
    }

    pub(super) fn has_answer(&self, question: &(Writer, u64)) -> bool {
        self.0.contains(question)
    }

    /// The writers that are known to have closed their file. Asks the others.
    pub(super) fn ask(
        &self,
        cx: &mut LeaseContext<'_>,
        volume: VolumeId,
        questions: &[(Writer, u64)],
    ) -> Result<Vec<Writer>, KvError> {
        let mut closed = Vec::new();
        for &(writer @ Writer { ino, session }, question) in
            questions.iter().take(CLOSE_QUESTIONS_MAX)
        {
            // After a split, the mount asks the new region.
            if !cx.env.descriptor.places.contains(ino.place()) {
                continue;
            }
            // A token must learn nothing of another volume's files.
            let is_gone =
                inode::get(cx.state, ino)?.is_none_or(|it| it.volume != volume || it.nlink == 0);
            if is_gone
                || self.0.contains(&(writer, question))
                || session::is_over(cx.state, session)?
            {
                closed.push(writer);
                continue;
            }
            let recall = Recall {
                group: cx.env.config.group,
                ino,
                serial: LeaseSerial::taken_up(cx.env.config.term),
                round: question,
                want: RecallKind::Writers,
                counted: LeaseKind::Shared,
            };
            cx.env.emit(Output::Recall { session, recall });
        }
        Ok(closed)
    }
}
