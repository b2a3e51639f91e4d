//! Routes a leader's requests to other regions, and retries them until they complete or are abandoned.
//!
//! It stands in for a node's internal router.

use std::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_region::leader::port::Token;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::place::Places;
use polyfs_schema::request::{Answer, RequestBody, Space};
use polyfs_schema::txn::{Decision, TxnReply};

use super::consensus::Reign;

/// The attempts of a request before it is abandoned.
pub(super) const TRIES: u32 = 4;

/// The most retries of a request whose region has been split, and their interval. The master is about to learn of the
/// split.
pub(super) const REDIRECTS: u32 = 20;
pub(super) const REDIRECT_PAUSE: Duration = Duration::from_millis(30);

/// The requesting leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct From {
    pub(super) group: GroupId,
    pub(super) node: NodeId,
    pub(super) reign: Reign,
    pub(super) token: Token,
}

/// The kind of response that the requester waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wants {
    Txn,
    Query,
    /// A confirmation that chunks were deleted.
    Deleted,
}

/// A request to one or more regions.
#[derive(Debug)]
pub(super) struct Question {
    pub(super) from: From,
    pub(super) wants: Wants,
    pub(super) space: Space,
    /// The outstanding parts, each with its range.
    pub(super) open: Vec<(Places, RequestBody)>,
    pub(super) answers: Vec<Answer>,
    pub(super) tries: u32,
    /// The number of immediate retries after a split.
    pub(super) redirects: u32,
    /// The fan-out that it belongs to, if several regions are queried in parallel.
    pub(super) fan: Option<u64>,
}

/// All requests in progress.
#[derive(Default, Debug)]
pub(super) struct Router {
    next: u64,
    pub(super) questions: SortedMap<u64, Question>,
    /// For each fan-out: the number of outstanding requests, and the responses so far; `None` after one has failed.
    fans: SortedMap<u64, (usize, Option<Vec<Answer>>)>,
}

impl Router {
    /// Starts a request whose parts are sent one after another.
    pub(super) fn ask(
        &mut self,
        from: From,
        wants: Wants,
        space: Space,
        open: Vec<(Places, RequestBody)>,
    ) -> u64 {
        self.next += 1;
        let question = Question {
            from,
            wants,
            space,
            open,
            answers: Vec::new(),
            tries: 0,
            redirects: 0,
            fan: None,
        };
        self.questions.insert(self.next, question);
        self.next
    }

    /// Combines requests into one fan-out.
    pub(super) fn join(&mut self, shares: &[u64]) {
        for share in shares {
            self.questions
                .get_mut(share)
                .expect("it was just asked")
                .fan = Some(shares[0]);
        }
        self.fans
            .insert(shares[0], (shares.len(), Some(Vec::new())));
    }

    /// Ends a request. Returns it with all responses, unless others of its fan-out are outstanding.
    pub(super) fn end(&mut self, id: u64) -> Option<Question> {
        let mut question = self.questions.remove(&id)?;
        let Some(fan) = question.fan else {
            return Some(question);
        };
        let (open, mut answers) = self.fans.remove(&fan).expect("a share is open");
        answers.take_if(|_| question.answers.is_empty());
        if let Some(answers) = &mut answers {
            answers.append(&mut question.answers);
        }
        if open > 1 {
            self.fans.insert(fan, (open - 1, answers));
            return None;
        }
        question.answers = answers.unwrap_or_default();
        Some(question)
    }

    /// Gives the request a new ID for its next part, so that a duplicate response to the last part is ignored.
    pub(super) fn go_on(&mut self, id: u64) -> u64 {
        let question = self.questions.remove(&id).expect("it was just answered");
        self.next += 1;
        self.questions.insert(
            self.next,
            Question {
                tries: 0,
                ..question
            },
        );
        self.next
    }
}

impl Question {
    /// Merges the responses of several regions into the worst one.
    pub(super) fn txn_answer(&self) -> Option<TxnReply> {
        let mut worst = None;
        for answer in &self.answers {
            let reply = match answer {
                Answer::Txn(reply) => reply.clone(),
                Answer::Data(Ok(_)) => TxnReply::Finished,
                _ => return None,
            };
            worst = match worst {
                Some(held) if badness(&held) >= badness(&reply) => Some(held),
                _ => Some(reply),
            };
        }
        worst
    }
}

fn badness(reply: &TxnReply) -> u8 {
    match reply {
        TxnReply::Prepared | TxnReply::Finished | TxnReply::Decided(Decision::Commit(_)) => 0,
        TxnReply::Decided(Decision::Abort) | TxnReply::Undecided => 1,
        // An error counts only if no other region reports a conflict or a stale lookup.
        TxnReply::Failed(_) => 2,
        TxnReply::Conflict(_) => 3,
        TxnReply::Changed => 4,
        TxnReply::LaterEra(_) => 5,
    }
}
