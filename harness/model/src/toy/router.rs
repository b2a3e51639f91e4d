//! Questions of a leader to other regions: found out which, asked until answered or given up.
//!
//! Owns the questions under way; what a node's internal router does in production.

use std::collections::BTreeMap;
use std::time::Duration;

use polyfs_region::leader::port::Token;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::place::Places;
use polyfs_schema::request::{Answer, RequestBody, Space};
use polyfs_schema::txn::{Decision, TxnReply};

use super::consensus::Reign;

/// How often a question is asked before it is given up.
pub(super) const TRIES: u32 = 4;

/// How often, and how soon, one is asked again whose region has been split: the master is about to hear of that.
pub(super) const REDIRECTS: u32 = 20;
pub(super) const REDIRECT_PAUSE: Duration = Duration::from_millis(30);

/// Who asked.
#[derive(Clone, Copy, Debug)]
pub(super) struct From {
    pub(super) group: GroupId,
    pub(super) node: NodeId,
    pub(super) reign: Reign,
    pub(super) token: Token,
}

/// What kind of answer the asker waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wants {
    Txn,
    Query,
    /// That chunks were deleted.
    Deleted,
}

/// One question, to one or more regions.
#[derive(Debug)]
pub(super) struct Question {
    pub(super) from: From,
    pub(super) wants: Wants,
    pub(super) space: Space,
    /// Parts not yet answered: where, and what.
    pub(super) open: Vec<(Places, RequestBody)>,
    pub(super) answers: Vec<Answer>,
    pub(super) tries: u32,
    /// How often it was asked again at once, because its region had been split.
    pub(super) redirects: u32,
    /// Of which it is one region's share, if several are asked side by side.
    pub(super) fan: Option<u64>,
}

/// All questions.
#[derive(Default, Debug)]
pub(super) struct Router {
    next: u64,
    pub(super) questions: BTreeMap<u64, Question>,
    /// Of questions to several regions at once: how many shares are open, and the answers so far; none after one has failed.
    fans: BTreeMap<u64, (usize, Option<Vec<Answer>>)>,
}

impl Router {
    /// A new question; its parts are asked one after the other.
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

    /// These questions are shares of one.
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

    /// A question has ended: it, with all answers, unless other shares of it are still open.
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

    /// The next part is asked under another number: a second answer to the last one is none to it.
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
    /// The one answer that several regions' answers amount to: the worst.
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
        // An error counts only when nobody else is unsure of what it was asked.
        TxnReply::Failed(_) => 2,
        TxnReply::Conflict(_) => 3,
        TxnReply::Changed => 4,
        TxnReply::LaterEra(_) => 5,
    }
}
