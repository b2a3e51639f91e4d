//! The webhook that problems are posted to, and what it has been told. Level 11.
//!
//! The record is replicated, so that a new master neither repeats a problem nor omits its end.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;

/// The longest URL, in bytes.
pub const URL_BYTES_MAX: usize = 2048;
/// The most problems whose beginning has been posted, but not their end.
pub const OPEN_MAX: usize = 128;

/// A webhook's URL. It is a secret, so `Debug` hides it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WebhookUrl(pub String);

impl fmt::Debug for WebhookUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WebhookUrl(..)")
    }
}

/// A problem as it was posted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    /// With the subject, it identifies the problem.
    pub code: String,
    /// What the problem concerns.
    pub subject: String,
    /// Whether it is an error, rather than a warning.
    pub is_error: bool,
    /// The text, which is repeated when the problem ends.
    pub message: String,
    /// The nodes whose reports show it. While one of them is down, its absence proves nothing.
    pub witnesses: Vec<NodeId>,
}

impl Notice {
    /// Whether both describe the same problem.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.code == other.code && self.subject == other.subject
    }
}

/// The master's record of the webhook.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Webhook {
    /// `None` while it is off.
    pub url: Option<WebhookUrl>,
    /// Raised by each change of the URL.
    pub generation: u64,
    /// The problems whose beginning has been posted, but not their end.
    pub open: Vec<Notice>,
    /// Why the last post failed.
    pub error: Option<String>,
    /// The number of the last test that the operator has requested.
    pub test_requested: u64,
    /// The number of the last test that was attempted.
    pub test_attempted: u64,
}

/// The result of one attempt to post.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PostResult {
    /// That of the URL.
    pub generation: u64,
    /// The number of the test that it included, or 0.
    pub test: u64,
    /// The problems whose beginning was delivered.
    pub began: Vec<Notice>,
    /// The problems whose end was delivered.
    pub ended: Vec<Notice>,
    /// Why nothing was delivered.
    pub error: Option<String>,
}

/// An idempotent change of the record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WebhookChange {
    /// Sets or removes the URL. A new receiver is told all current problems.
    SetUrl(Option<WebhookUrl>),
    /// Requests the test with this number.
    Test(u64),
    /// Records an attempt.
    Posted(PostResult),
}

/// A request about the webhook. The response is the record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WebhookRequest {
    /// Any replica of the master group responds, so this needs no quorum and may be outdated.
    Peek,
    /// Only the master responds.
    Read,
    /// The master commits the change first.
    Change(WebhookChange),
}

impl Webhook {
    /// Applies a change.
    pub fn apply(&mut self, change: WebhookChange) {
        match change {
            WebhookChange::SetUrl(url) if url != self.url => {
                (self.url, self.error, self.open) = (url, None, Vec::new());
                self.generation = self.generation.saturating_add(1);
                self.test_attempted = self.test_requested;
            }
            WebhookChange::Test(number) => self.test_requested = self.test_requested.max(number),
            WebhookChange::Posted(post) if post.generation == self.generation => {
                let posted = || post.began.iter().chain(&post.ended);
                self.open.retain(|old| !posted().any(|it| it.is_same(old)));
                self.open.extend(post.began);
                self.open.truncate(OPEN_MAX);
                self.error = post.error;
                self.test_attempted = self.test_attempted.max(post.test);
            }
            WebhookChange::SetUrl(_) | WebhookChange::Posted(_) => {}
        }
    }
}
