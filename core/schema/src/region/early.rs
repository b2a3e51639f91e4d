//! What requests and responses carry so that a leader can reply before an operation is committed (P24). Level 11.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec;
use crate::data::LogPosition;
use crate::place::Ino;

/// When an operation gets its response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplyMode {
    /// Once it is committed.
    #[default]
    Committed,
    /// Earlier, if the leader can. The response then carries an [`EarlyReply`].
    Early,
    /// Once it is committed. An earlier leader has replied early, and the operation must have the same effect again.
    Resend {
        /// As in [`EarlyReply`].
        victim: Option<Ino>,
    },
}

/// The payload of a metadata query or operation. The default is sent as an empty payload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sequencing {
    /// The sender's latest operation in this region that has a response, and is not known to be committed.
    pub after: Option<LogPosition>,
    /// When an operation gets its response.
    pub mode: ReplyMode,
}

impl Sequencing {
    /// Reads a request's payload. Any other payload gives the default.
    #[must_use]
    pub fn of(payload: &[u8]) -> Self {
        codec::decode_prefix(payload).map_or_else(Self::default, |(it, _)| it)
    }

    /// The payload for a request.
    #[must_use]
    pub fn to_payload(self) -> Bytes {
        match self == Self::default() {
            true => Bytes::new(),
            false => codec::encode(&self).into(),
        }
    }
}

/// The payload of the response to an operation that is not committed yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlyReply {
    /// The operation's entry.
    pub position: LogPosition,
    /// The inode whose name an unlink or rmdir has removed.
    pub victim: Option<Ino>,
}

impl EarlyReply {
    /// Reads the payload of a successful operation's response. `None` if the operation is committed.
    #[must_use]
    pub fn of(payload: &[u8]) -> Option<Self> {
        codec::decode_prefix(payload).map(|(it, _)| it)
    }

    /// The part of a response's payload that follows the early reply, or all of it if there is none.
    #[must_use]
    pub fn rest_of(payload: &[u8]) -> &[u8] {
        codec::decode_prefix::<Self>(payload).map_or(payload, |(_, len)| &payload[len..])
    }
}
