//! What interrupting a call needs from the open requests.

use alloc::vec::Vec;
use core::time::Duration;

use super::{Owner, Question, QuestionId};
use crate::client::Client;
use crate::client::port::CallId;

impl Client {
    /// Whether the session has lapsed, or some request has made no progress for `span`.
    pub(in super::super) fn is_in_outage(&self, span: Duration) -> bool {
        let now = self.now.mono;
        let is_stalled =
            |request: &Question| now.since(request.asked.max(self.last_progress(request))) >= span;
        !self.session.is_good(now) || self.questions.open.values().any(is_stalled)
    }

    /// Fails a call's read-only requests, so that they do not pile up during a long outage.
    pub(in super::super) fn give_up_queries(&mut self, call: CallId) {
        let open = self.questions.open.iter();
        let queries = open.filter(|(_, request)| {
            !request.slotted
                && matches!(request.owner, Owner::Task(task) if self.tasks.call(task) == Some(call))
        });
        let queries: Vec<QuestionId> = queries.map(|(id, _)| *id).collect();
        for id in queries {
            if self.questions.open.contains_key(&id) {
                self.give_up(id);
            }
        }
    }
}
