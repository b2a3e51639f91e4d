//! The types that openraft is instantiated with.
//!
//! An entry has a *head*, which is encoded once by its proposer and stays bytes on the wire and in the log, and a
//! *payload* of bulk data that is never encoded. Only a head's first byte is interpreted here.

use std::cmp::Ordering;
use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;
use openraft::impls::leader_id_std::LeaderId;
use openraft::impls::{BoxedErrorSource, InlineBatch, ProgressResponder};
use openraft::{ChangeMembers, EntryPayload, OptionalSend, RaftTypeConfig};
pub use polyfs_net::replica::{
    LeaderTerm, LogId, Membership, SnapshotMeta, StoredMembership, Vote, log_id,
};
use polyfs_net::runtime::Runtime;
use polyfs_replication::ids;
use polyfs_schema::codec::{self, DecodeError};
pub use polyfs_schema::command::GroupApplied;
use polyfs_schema::command::{Command, LoggedCommand};
use polyfs_schema::ids::ReplicaId;
use polyfs_schema::level::Level;
use polyfs_schema::node::MembershipRecord;
use polyfs_schema::split::Split;
use polyfs_schema::stored::Stored;
use polyfs_store::extent_ref::ExtentRef;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// openraft's types for a runtime.
pub struct TypeConfig<R>(PhantomData<fn() -> R>);

/// One log entry in memory.
pub type Entry = openraft::Entry<LeaderTerm, EntryPayload<GroupCommand, Membership>>;

/// The term of an entry.
pub(crate) fn term_of(id: LogId) -> u64 {
    id.committed_leader_id().term
}

/// A log ID as the state machines of [`polyfs_replication`] take it.
pub(crate) fn plain_id(id: LogId) -> ids::LogId {
    ids::LogId::new(term_of(id), id.index())
}

/// A vote as the state machines of [`polyfs_replication`] take it.
pub(crate) fn plain_vote(vote: Vote) -> ids::Vote {
    ids::Vote {
        term: vote.leader_id.term,
        candidate: ReplicaId(vote.leader_id.voted_for),
        is_committed: vote.committed,
    }
}

/// A command in a group's log. It is opaque to Raft.
#[derive(Clone, PartialEq, Eq)]
pub struct GroupCommand {
    /// The encoded command. Its first byte is the encoding's version, which is below the tags of Raft's own entries.
    pub head: Bytes,
    /// Its bulk data.
    pub payload: Bytes,
    /// The extent that holds the payload on this node, if any. It is never sent.
    pub extent: Option<ExtentRef>,
}

/// A head that begins with this or more is one of Raft's own entries.
const HEAD_BLANK: u8 = 0x80;
const HEAD_MEMBERSHIP: u8 = 0x81;
/// A head that begins with this is a split, which changes the set of keys that a replica holds.
const HEAD_SPLIT: u8 = 0x40;
/// The version of the encoding of commands.
const COMMAND_VERSION: u8 = 1;

impl GroupCommand {
    /// Encodes a log entry in its own version.
    #[must_use]
    pub fn of<T: Stored>(entry: &T, payload: Bytes) -> Self {
        Self {
            head: entry.to_stored().into(),
            payload,
            extent: None,
        }
    }

    /// Encodes a region command with its feature level.
    #[must_use]
    pub fn at_level(level: Level, command: Command, payload: Bytes) -> Self {
        Self::of(&LoggedCommand { level, command }, payload)
    }

    /// Encodes any value as version 1.
    #[must_use]
    pub fn new<T: Serialize>(command: &T, payload: Bytes) -> Self {
        let head = codec::encode_versioned(COMMAND_VERSION, command).into();
        Self {
            head,
            payload,
            extent: None,
        }
    }

    /// Decodes the command, without its feature level.
    ///
    /// # Errors
    /// When the head is no such command, or a newer one.
    pub fn decode<T: serde::de::DeserializeOwned>(
        &self,
        what: &'static str,
    ) -> Result<T, DecodeError> {
        if self.head.first() > Some(&COMMAND_VERSION) {
            let (_, command): (Level, T) =
                codec::decode_versioned(what, LoggedCommand::VERSION, &self.head)?;
            return Ok(command);
        }
        codec::decode_versioned(what, COMMAND_VERSION, &self.head)
    }

    /// The entry that splits a region.
    #[must_use]
    pub fn of_split(split: &Split) -> Self {
        let head = [vec![HEAD_SPLIT], split.to_stored()];
        Self {
            head: head.concat().into(),
            payload: Bytes::new(),
            extent: None,
        }
    }

    /// Decodes a split; `None` for any other command.
    ///
    /// # Errors
    /// If it is tagged as a split but is invalid, or of a newer version.
    pub fn split(&self) -> Result<Option<Split>, DecodeError> {
        let bytes = self.head.strip_prefix(&[HEAD_SPLIT]);
        bytes.map(Split::from_stored).transpose()
    }

    /// Its size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.head.len() + self.payload.len()
    }
}

/// The head of an entry, as wire and log carry it, and its payload.
#[must_use]
pub fn split_entry(entry: &Entry) -> (Bytes, Bytes) {
    match &entry.payload {
        EntryPayload::Blank => (Bytes::from_static(&[HEAD_BLANK]), Bytes::new()),
        EntryPayload::Normal(command) => (command.head.clone(), command.payload.clone()),
        EntryPayload::Membership(membership) => {
            let mut head = vec![HEAD_MEMBERSHIP];
            head.append(&mut MembershipRecord(membership.clone()).to_stored());
            (head.into(), Bytes::new())
        }
    }
}

/// The entry of a head and a payload.
///
/// # Errors
/// If the head is invalid, or does not allow a payload.
pub fn join_entry(id: LogId, head: Bytes, payload: Bytes) -> Result<Entry, DecodeError> {
    let invalid = || DecodeError::Invalid("log entry");
    let payload = match head.first() {
        None => return Err(invalid()),
        Some(&HEAD_BLANK) if head.len() == 1 && payload.is_empty() => EntryPayload::Blank,
        Some(&HEAD_MEMBERSHIP) if payload.is_empty() => {
            let MembershipRecord(membership) = Stored::from_stored(&head[1..])?;
            EntryPayload::Membership(membership)
        }
        Some(first) if *first >= HEAD_BLANK => return Err(invalid()),
        Some(_) => EntryPayload::Normal(GroupCommand {
            head,
            payload,
            extent: None,
        }),
    };
    Ok(Entry {
        log_id: id,
        payload,
    })
}

/// Bytes an entry carries.
#[must_use]
pub fn entry_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Blank => 1,
        EntryPayload::Normal(command) => command.bytes(),
        EntryPayload::Membership(_) => 64,
    }
}

impl fmt::Debug for GroupCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "command of {} + {} bytes",
            self.head.len(),
            self.payload.len()
        )
    }
}

impl fmt::Display for GroupCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

// openraft requires serde for every payload, but entries leave the process only through `split_entry`.
impl Serialize for GroupCommand {
    fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
        Err(serde::ser::Error::custom(
            "bulk bytes never pass through a codec",
        ))
    }
}

impl<'de> Deserialize<'de> for GroupCommand {
    fn deserialize<D: Deserializer<'de>>(_: D) -> Result<Self, D::Error> {
        Err(serde::de::Error::custom(
            "bulk bytes never pass through a codec",
        ))
    }
}

impl<R: Runtime> RaftTypeConfig for TypeConfig<R> {
    type D = GroupCommand;
    type R = GroupApplied;
    type NodeId = u64;
    type Node = ();
    type Term = u64;
    type LeaderId = LeaderId<u64, u64>;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = ChangeMembers<u64, ()>;
    type Payload = EntryPayload<GroupCommand, Membership>;
    type Entry = Entry;
    type AsyncRuntime = R::Async;
    type Responder<T>
        = ProgressResponder<Self, T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = BoxedErrorSource;
}

impl<R> Clone for TypeConfig<R> {
    fn clone(&self) -> Self {
        *self
    }
}
impl<R> Copy for TypeConfig<R> {}
impl<R> Default for TypeConfig<R> {
    fn default() -> Self {
        Self(PhantomData)
    }
}
impl<R> fmt::Debug for TypeConfig<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TypeConfig")
    }
}
impl<R> PartialEq for TypeConfig<R> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
impl<R> Eq for TypeConfig<R> {}
impl<R> PartialOrd for TypeConfig<R> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl<R> Ord for TypeConfig<R> {
    fn cmp(&self, _: &Self) -> Ordering {
        Ordering::Equal
    }
}

/// The form of a log ID in log records.
#[must_use]
pub fn encode_id(id: LogId) -> Bytes {
    polyfs_schema::node::LogIdRecord(id.committed_leader_id().term, id.index())
        .to_stored()
        .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_round_trip_through_head_and_payload() {
        let id = log_id(3, 7);
        let membership = Membership::new_with_defaults(vec![[1, 2].into()], [1, 2, 3]);
        let command = GroupCommand::new(&5_u64, Bytes::from_static(b"bulk"));
        for payload in [
            EntryPayload::Blank,
            EntryPayload::Membership(membership),
            EntryPayload::Normal(command),
        ] {
            let entry = Entry {
                log_id: id,
                payload,
            };
            let (head, payload) = split_entry(&entry);
            assert_eq!(join_entry(id, head, payload), Ok(entry));
        }
    }

    #[test]
    fn a_command_decodes_at_every_level() {
        let command: Command = codec::decode("command", &[1, 2, 3, 0, 4, 5, 0, 7, 9]).unwrap();
        for level in [Level::FIRST, Level::BASE] {
            let entry = GroupCommand::at_level(level, command.clone(), Bytes::new());
            assert_eq!(entry.decode("command"), Ok(command.clone()));
        }
    }

    #[test]
    fn an_invalid_head_is_rejected() {
        for head in [&b""[..], &[HEAD_BLANK, 1], &[HEAD_MEMBERSHIP, 9], &[0xff]] {
            assert!(join_entry(log_id(1, 1), Bytes::from_static(head), Bytes::new()).is_err());
        }
        let blank = Bytes::from_static(&[HEAD_BLANK]);
        assert!(join_entry(log_id(1, 1), blank, Bytes::from_static(b"x")).is_err());
    }
}
