//! The work that a leader has started and not yet completed.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_collections::SortedMap;
use polyfs_schema::attr::Attr;
use polyfs_schema::command::CommandBody;
use polyfs_schema::early::ReplyMode;
use polyfs_schema::erasure::AttemptId;
use polyfs_schema::ids::{Fence, SessionId, VolumeId};
use polyfs_schema::place::Ino;
use polyfs_schema::records::OpenTail;
use polyfs_schema::request::{Answer, Assertion, ChunkName, Header, MetaReply, Request};
use polyfs_schema::security::Rights;
use polyfs_schema::time::Instant;
use polyfs_schema::txn::TxnId;

use super::port::Asker;
use super::transaction::Stage;
use crate::query::Miss;

/// The work behind an outstanding token.
#[derive(Debug)]
pub(super) enum Job {
    /// A query waits for its read index, an intent or a delegation.
    Query(Query),
    /// An operation waits to be proposed or applied.
    Operation(Operation),
    /// An operation that has had this early reply waits to be applied.
    Answered(Operation, Answer),
    /// Inode numbers are being skipped.
    SkipNumbers,
    /// An operation lacks its lease. The leader confirms its leadership before it reports that.
    Unleased(Operation),
    /// A token's request for a missing inode waits for a read index.
    Authorize(Restricted),
    /// A token's request waits for confirmation of its fence, or that its file borrows a chunk.
    VerifyFence(Restricted, Fence),
    /// A copy waits for the bytes of its source.
    Copy(Asker, Request),
    /// A sealed block is being read, and then logged as pages.
    Unseal(ChunkName, AttemptId),
    /// A lease renewal waits for its read index.
    Renew {
        asker: Asker,
        session: SessionId,
        assertion: Option<Assertion>,
    },
    /// Another region is being asked for the outcome of a transaction.
    Resolve { txn: TxnId },
    /// The intents of a decided transaction are being resolved in this region.
    FinishHere { txn: TxnId },
    /// A stage of a transaction that this region coordinates.
    Coordinate { txn: TxnId, stage: Stage },
    /// A session is being recorded as a possible holder of leases and views.
    Admit { session: SessionId },
    /// An expired or abandoned lease is being fenced.
    Takeover { ino: Ino, dead: SessionId },
    /// Any lease that an earlier leader granted on the inode is being fenced.
    Settle { ino: Ino },
    /// A step in recovering the size of a file with an abandoned tail.
    RecoverTail(TailRecovery),
    /// Garbage chunks are being deleted in the data regions.
    Reclaim { chunks: Vec<ChunkName> },
    /// The end of a session is being recorded.
    End { session: SessionId },
    /// A volume's era is being raised.
    RaiseEra(VolumeId),
    /// A proposal whose result is not needed.
    Unawaited,
}

/// The recovery of an open tail, and the queries that wait for it.
#[derive(Debug)]
pub(super) struct TailRecovery {
    pub(super) tail: OpenTail,
    pub(super) waiting: Vec<Query>,
}

/// A request that waits to be admitted again, with its payload.
#[derive(Debug)]
pub(super) struct Incoming {
    pub(super) asker: Asker,
    pub(super) request: Request,
    pub(super) payload: Bytes,
}

/// A token's request that is not authorised yet.
#[derive(Debug)]
pub(super) struct Restricted {
    pub(super) rights: Rights,
    pub(super) incoming: Incoming,
}

/// A query in progress.
#[derive(Debug)]
pub(super) struct Query {
    pub(super) asker: Asker,
    pub(super) request: Request,
    /// A result that was read past intents, held until their transactions are known to be undecided.
    pub(super) tentative: Option<Tentative>,
    /// The inodes whose exclusive holder was asked to flush for this query, with their attributes at that time.
    pub(super) flushed: SortedMap<Ino, Attr>,
    /// When it last began to wait for a flush.
    pub(super) flush_since: Option<Instant>,
    /// The index of the last early reply that its sender knows of, or 0.
    pub(super) after: u64,
    /// The entries of all early replies from before its arrival are applied.
    pub(super) has_waited: bool,
}

/// A result that was read past intents. It is valid if their transactions were undecided at that time, so the leader asks
/// each coordinator afterwards and mixes in nothing newer (P7).
#[derive(Debug)]
pub(super) struct Tentative {
    pub(super) reply: Result<MetaReply, Miss>,
    /// The transactions that are not yet known to be undecided.
    pub(super) unchecked: Vec<TxnId>,
}

impl Query {
    pub(super) const fn new(asker: Asker, request: Request) -> Self {
        Self {
            asker,
            request,
            tentative: None,
            flushed: SortedMap::new(),
            flush_since: None,
            after: 0,
            has_waited: false,
        }
    }

    pub(super) const fn session(&self) -> SessionId {
        self.request.header.session
    }
}

/// An operation in progress.
#[derive(Debug)]
pub(super) struct Operation {
    pub(super) recipient: Recipient,
    pub(super) header: Header,
    pub(super) body: CommandBody,
    pub(super) payload: Bytes,
    /// The request is a retry that joined an earlier attempt. Leadership was not confirmed after it arrived, so the
    /// response grants no lease or view.
    pub(super) joined: bool,
    pub(super) mode: ReplyMode,
}

/// The recipient of an operation's result.
#[derive(Debug)]
pub(super) enum Recipient {
    /// The latest request with this slot and sequence number.
    Client(Asker),
    /// A query that runs again once the operation is applied.
    Query(Query),
}

impl Operation {
    /// An operation that must be applied before `query` can get its response.
    pub(super) fn for_query(query: Query, body: CommandBody) -> Self {
        Self {
            header: query.request.header.clone(),
            recipient: Recipient::Query(query),
            body,
            payload: Bytes::new(),
            joined: false,
            mode: ReplyMode::Committed,
        }
    }

    /// The request that waits for it, directly or through a query.
    pub(super) const fn asker(&self) -> Asker {
        match &self.recipient {
            Recipient::Client(asker) => *asker,
            Recipient::Query(query) => query.asker,
        }
    }
}

/// A request that was set aside until an intent or a delegation is gone.
#[derive(Debug)]
pub(super) enum Parked {
    Query(Query),
    Operation(Operation),
}

impl Parked {
    /// # Panics
    /// If the job is not a request.
    pub(super) fn from_job(job: Job) -> Self {
        if let Job::Query(query) = job {
            Self::Query(query)
        } else if let Job::Operation(operation) = job {
            Self::Operation(operation)
        } else {
            panic!("only requests wait for intents and delegations, not {job:?}")
        }
    }

    pub(super) const fn asker(&self) -> Asker {
        match self {
            Self::Query(query) => query.asker,
            Self::Operation(operation) => operation.asker(),
        }
    }
}
