//! The state of requests that a leader has admitted and not yet completed.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::attr::Attr;
use polyfs_schema::command::{Command, CommandBody};
use polyfs_schema::locks::Delegation;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Header, MetaReply, RecallKind, Request};
use polyfs_schema::security::Rights;
use polyfs_schema::time::Instant;
use polyfs_schema::txn::TxnId;

use super::port::{Asker, Token};
use super::views::Held;
use crate::query::Miss;

/// A query in progress.
#[derive(Debug)]
pub(super) struct Query {
    pub(super) asker: Asker,
    pub(super) request: Request,
    /// A result that was read past intents, held until their transactions are known to be undecided.
    pub(super) unsure: Option<Unsure>,
    /// The inodes whose exclusive holder was asked to flush for this query, with their attributes at that time.
    pub(super) flushed: BTreeMap<Ino, Attr>,
    /// When it last began to wait for a flush.
    pub(super) flush_since: Option<Instant>,
}

/// A result that was read past intents. It is valid if their transactions were undecided at that time, so the leader asks
/// each coordinator afterwards and mixes in nothing newer (P7).
#[derive(Debug)]
pub(super) struct Unsure {
    pub(super) reply: Result<MetaReply, Miss>,
    pub(super) ask: Vec<TxnId>,
}

impl Query {
    pub(super) const fn new(asker: Asker, request: Request) -> Self {
        Self {
            asker,
            request,
            unsure: None,
            flushed: BTreeMap::new(),
            flush_since: None,
        }
    }
}

/// An operation in progress.
#[derive(Debug)]
pub(super) struct Operation {
    pub(super) waiting: Waiting,
    pub(super) header: Header,
    pub(super) body: CommandBody,
    pub(super) payload: Bytes,
    /// The request is a retry that joined an earlier attempt. Leadership was not confirmed after it arrived, so the
    /// response grants no lease or view.
    pub(super) joined: bool,
}

/// The recipient of an operation's result.
#[derive(Debug)]
pub(super) enum Waiting {
    /// A client; the last to ask under this slot and sequence.
    Client(Asker),
    /// A data query that needed a fence raised first.
    Query(Query),
}

/// A proposal that waits for view recalls.
#[derive(Debug)]
pub(super) struct Change {
    pub(super) command: Command,
    pub(super) payload: Bytes,
    /// Views that are recalled for it.
    pub(super) recalled: BTreeSet<Held>,
    /// Whether it also waits for views that earlier leaders may have granted.
    pub(super) inherits: bool,
}

/// All proposals that wait for view recalls.
#[derive(Debug, Default)]
pub(super) struct Changes(pub(super) BTreeMap<Token, Change>);

/// The requests that wait for one inode's lock delegation or directory lease to be returned.
#[derive(Debug)]
pub(super) struct Awaited {
    /// The recalled delegation.
    pub(super) by: Delegation,
    /// Each with when it began to wait.
    pub(super) waiting: Vec<(Token, Instant)>,
}

/// All requests that wait for lock delegations or directory leases.
#[derive(Debug, Default)]
pub(super) struct AwaitedLocks(pub(super) BTreeMap<(Ino, RecallKind), Awaited>);

/// A token's request that is not authorised yet.
#[derive(Debug)]
pub(super) struct Restricted {
    pub(super) asker: Asker,
    pub(super) rights: Rights,
    pub(super) request: Request,
    pub(super) payload: Bytes,
}
