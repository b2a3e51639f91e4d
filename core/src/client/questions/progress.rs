//! Whether a request that has no response yet is making progress.
//!
//! Timeouts count from the last progress. It is evaluated only when one is about to expire.

use alloc::collections::BTreeMap;
use bytes::Bytes;

use super::{Owner, Question, QuestionId};
use crate::client::Client;
use crate::client::timers::Wake;
use crate::place::Ino;
use crate::request::Space;
use crate::time::Instant;

impl Client {
    /// When the request, or the traffic that it is queued behind, last advanced.
    pub(super) fn last_progress(&self, question: &Question) -> Instant {
        let questions = &self.questions;
        let mut last = question.tries.progress;
        let Some(line) = self.regions.find(question.space, question.place) else {
            return last;
        };
        if question.tries.awaits_window {
            let window = if question.slotted {
                &questions.writes
            } else {
                &questions.reads
            };
            let ahead = window.admitted().filter_map(|id| questions.open.get(&id));
            let ahead = ahead.map(|ahead| self.last_progress(ahead));
            return ahead.fold(window.last_completion(), Instant::max);
        }
        if question.awaits_slot() || (question.slotted && question.space == Space::Data) {
            last = last.max(questions.turns.last_commit(line.group));
        }
        if question.space == Space::Data {
            let messages = question.tries.messages.iter();
            for flight in messages.filter_map(|message| questions.flights.get(message)) {
                // A leader without a quorum receives bytes too.
                let confirmed = questions.probes.last_confirmed(flight.group);
                last = last.max(confirmed.min(self.links.last_transfer(flight.node)));
            }
        }
        last
    }

    /// The last progress of each file that has open requests.
    pub(in super::super) fn progress_by_file(&self) -> BTreeMap<Ino, Instant> {
        let mut files = BTreeMap::new();
        for question in self.questions.open.values() {
            let ino = match question.owner {
                Owner::Job(ino) | Owner::Batch(ino, _) | Owner::Acquire(ino) => Some(ino),
                Owner::Read(id, _) => self.files.file_of_read(id),
                Owner::Task(_) | Owner::Part(..) | Owner::Map(_) | Owner::Nobody => None,
            };
            if let Some(ino) = ino {
                let last: &mut Instant = files.entry(ino).or_default();
                *last = self.last_progress(question).max(*last);
            }
        }
        files
    }

    /// Fails the request if its deadline has passed without progress, and returns whether it did.
    pub(super) fn expire(&mut self, id: QuestionId) -> bool {
        let now = self.now.mono;
        let question = self.questions.open.get(&id);
        let Some(question) = question.filter(|it| it.tries.deadline.is_some_and(|at| at <= now))
        else {
            return false;
        };
        let progress = self.last_progress(question);
        let deadline = progress + self.deadlines.timeout();
        if deadline <= now || question.owner == Owner::Nobody {
            self.give_up(id);
            return true;
        }
        if let Some(call) = self.call_of(question.owner) {
            self.deadlines.goes_on(progress, call);
        }
        if let Some(question) = self.questions.open.get_mut(&id) {
            question.tries.deadline = Some(deadline);
        }
        self.timers.set(deadline, Wake::Question(id));
        false
    }

    /// A `Busy` refusal carried a marker, which changes while the mount that holds the file's lease makes progress.
    pub(super) fn note_holder_progress(&mut self, id: QuestionId, marker: Bytes) {
        let now = self.now.mono;
        if let Some(question) = self.questions.open.get_mut(&id)
            && !marker.is_empty()
            && marker != question.tries.holder_marker
        {
            (question.tries.holder_marker, question.tries.progress) = (marker, now);
            let owner = question.owner;
            if let Owner::Acquire(ino) = owner {
                self.files.note_progress(ino, now);
            } else if let Some(call) = self.call_of(owner) {
                self.deadlines.goes_on(now, call);
            }
        }
    }
}
