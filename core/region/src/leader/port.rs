//! A leader's inputs and outputs.
//!
//! The driver of a [`Leader`](super::Leader) is a node with openraft, or the model with its simplified consensus. It passes
//! one input with the replica's applied state, drains the outputs, and rearms the timer.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::command::{Applied, Command, LoggedCommand};
use polyfs_schema::ids::{Renewal, SessionId};
use polyfs_schema::place::{Ino, Place, Places};
use polyfs_schema::request::{Answer, Assertion, ChunkName, MetaQuery, Recall, Renewed, Request};
use polyfs_schema::security::Rights;
use polyfs_schema::time::Instant;
use polyfs_schema::txn::{TxnReply, TxnRequest};

/// The driver's ID of a request. Each gets exactly one response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Asker(pub u64);

/// The leader's ID of an action that it requested from its driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

/// What a leader's node knows about the sessions that the master retains (P21).
pub trait AbsentSessions: core::fmt::Debug + Send + Sync {
    /// Whether the session has ended, or lasts only until it is demanded.
    fn is_absent(&self, now: Instant, session: SessionId) -> bool;
    /// Asks the master to end an absent session.
    fn demand(&self, session: SessionId);
}

/// An event for a leader.
#[derive(Clone, Debug)]
pub enum Input {
    /// A request arrived, with its payload.
    Request {
        /// The ID for the response.
        asker: Asker,
        /// The request.
        request: Request,
        /// The request's bulk data.
        payload: Bytes,
    },
    /// A proposal was applied while this replica was still the leader.
    Applied {
        /// The proposal's token.
        token: Token,
        /// The entry's result.
        applied: Applied,
    },
    /// The outcome of a proposal is unknown: leadership was lost, or Raft discarded it.
    Unknown {
        /// The proposal's token.
        token: Token,
    },
    /// The state passed with this input contains everything that was committed when the read index was requested.
    ReadReady {
        /// The read index's token.
        token: Token,
    },
    /// The read index failed. This replica may no longer be the leader.
    ReadFailed {
        /// The read index's token.
        token: Token,
    },
    /// The result of [`Output::AskTxn`] or [`Output::DeleteChunks`].
    TxnAnswer {
        /// That output's token.
        token: Token,
        /// `None` if a region could not be reached.
        answer: Option<TxnReply>,
    },
    /// The result of [`Output::AskQuery`].
    QueryAnswer {
        /// That output's token.
        token: Token,
        /// `None` if the region could not be reached.
        answer: Option<Answer>,
    },
    /// The result of a read from [`Leader::poll_source_read`](super::Leader::poll_source_read).
    SourceRead {
        /// The read's token.
        token: Token,
        /// The data, unless the read failed. It is empty if a sealed block, or the origin of a borrowed chunk, is lost.
        bytes: Option<Bytes>,
    },
    /// A client's lease renewal arrived. [`Output::Renewed`] follows once leadership is confirmed, because only a response
    /// extends a client's term (P8).
    Renew {
        /// The ID for the response.
        asker: Asker,
        /// The session that renews.
        session: SessionId,
        /// Its renewal number.
        renewal: Renewal,
        /// The leases that it reasserts to this region's leader.
        assertion: Option<Assertion>,
    },
    /// The master has declared a session over. It repeats this until the region's state records the end.
    SessionOver {
        /// The ended session.
        session: SessionId,
    },
    /// Time has passed. A spurious tick is harmless.
    Tick,
    /// A request from a token that owns the request's session.
    TokenRequest {
        /// The ID for the response.
        asker: Asker,
        /// What the token permits.
        rights: Rights,
        /// The request.
        request: Request,
        /// The request's bulk data.
        payload: Bytes,
    },
    /// The result of [`Leader::poll_receipts`](super::Leader::poll_receipts).
    Replicated {
        /// Consecutive entries, with their indexes, that no single failure can lose. Empty if receipts are missing.
        entries: Vec<(u64, LoggedCommand)>,
    },
}

impl Input {
    /// A request that is limited to `rights`, if there are any.
    #[must_use]
    pub const fn request(
        asker: Asker,
        rights: Option<Rights>,
        request: Request,
        payload: Bytes,
    ) -> Self {
        match rights {
            Some(rights) => Self::TokenRequest {
                asker,
                rights,
                request,
                payload,
            },
            None => Self::Request {
                asker,
                request,
                payload,
            },
        }
    }
}

/// An action for the driver.
#[derive(Clone, Debug)]
pub enum Output {
    /// Propose this entry. [`Input::Applied`] or [`Input::Unknown`] follows.
    Propose {
        /// Identifies the result.
        token: Token,
        /// The entry.
        command: Command,
        /// The entry's bulk data.
        payload: Bytes,
    },
    /// Confirm leadership, and wait until everything committed so far is applied. [`Input::ReadReady`] or
    /// [`Input::ReadFailed`] follows. The requests of one drain may share a round.
    ReadIndex {
        /// Identifies the result.
        token: Token,
    },
    /// Respond to a request.
    Answer {
        /// The request's ID.
        asker: Asker,
        /// The response.
        answer: Answer,
        /// The response's bulk data.
        payload: Bytes,
    },
    /// Send a request to the leaders of the metadata regions that hold `places`, each for its part. [`Input::TxnAnswer`]
    /// follows with the worst of their responses, or with `None` if one is missing.
    AskTxn {
        /// Identifies the result.
        token: Token,
        /// The range whose regions get the request.
        places: Places,
        /// The request.
        request: TxnRequest,
    },
    /// Send a query to the leader of the metadata region that holds a place. [`Input::QueryAnswer`] follows.
    AskQuery {
        /// Identifies the result.
        token: Token,
        /// The place that selects the region.
        place: Place,
        /// The query.
        query: MetaQuery,
    },
    /// Delete garbage chunks in their data regions. [`Input::TxnAnswer`] follows: `Finished` if all are gone, or `None` if
    /// the leader must retry. The requests carry [`Leader::deletion_eras`](super::Leader::deletion_eras).
    DeleteChunks {
        /// Identifies the result.
        token: Token,
        /// The chunks to delete.
        chunks: Vec<ChunkName>,
    },
    /// This region's part of the response to a lease renewal.
    Renewed {
        /// The renewal's ID.
        asker: Asker,
        /// The renewed leases, or `None` if leadership could not be confirmed or the session is over.
        renewed: Option<Renewed>,
    },
    /// Ask a client which of these unlinked inodes it does not have open. It responds with `MetaOp::NotOpen`.
    AskOpen {
        /// The client's session.
        session: SessionId,
        /// The unlinked inodes.
        inos: Vec<Ino>,
    },
    /// Send a recall to a client.
    Recall {
        /// The client's session.
        session: SessionId,
        /// The recall.
        recall: Recall,
    },
}
