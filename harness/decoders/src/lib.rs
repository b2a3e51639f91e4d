//! The table of the protocol's decoders, for fuzzing. Add every type that is decoded from stored or received bytes.
#![no_std]
#![warn(missing_docs)]
#![warn(clippy::wildcard_enum_match_arm)]

extern crate alloc;
#[cfg(test)]
extern crate std;

#[cfg(test)]
mod tests;

use alloc::vec::Vec;
use core::fmt;

use polyfs_master as master;
use polyfs_master::waypoint;
use polyfs_schema::codec::{self, DecodeError};
use polyfs_schema::ids::SessionId;
use polyfs_schema::records;
use polyfs_schema::time::Timestamp;
use polyfs_schema::{request, txn};
use serde::de::{DeserializeOwned, Visitor};
use serde::{Deserializer, Serialize};

/// One type that is decoded.
#[derive(Clone, Copy, Debug)]
pub struct Decoder {
    /// What it is, in words.
    pub name: &'static str,
    /// Decodes a value and encodes it again.
    pub again: fn(&[u8]) -> Result<Vec<u8>, DecodeError>,
    /// How many variants its values have: the encoding begins with the variant's number. 0 when it is no enum.
    pub variants: fn() -> usize,
}

impl Decoder {
    /// The entry of a type.
    #[must_use]
    pub const fn of<T: DeserializeOwned + Serialize>(name: &'static str) -> Self {
        Self {
            name,
            again: |bytes| codec::decode::<T>("value", bytes).map(|value| codec::encode(&value)),
            variants: || T::deserialize(Ask).err().map_or(0, |variants| variants.0),
        }
    }
}

const DECODERS: &[Decoder] = &[
    Decoder::of::<waypoint::Request>("waypoint request"),
    Decoder::of::<waypoint::Reply>("waypoint reply"),
    Decoder::of::<waypoint::Claim>("claim"),
    Decoder::of::<request::Request>("request"),
    Decoder::of::<request::Answer>("answer"),
    Decoder::of::<request::Recall>("recall"),
    Decoder::of::<request::LogPosition>("log position"),
    Decoder::of::<polyfs_schema::early::Sequencing>("sequencing"),
    Decoder::of::<polyfs_schema::early::EarlyReply>("early reply"),
    Decoder::of::<polyfs_schema::master_rpc::MasterRequest>("master request"),
    Decoder::of::<polyfs_schema::master_rpc::MasterReply>("master reply"),
    Decoder::of::<polyfs_schema::handover::ClientRecord>("client handover record"),
    Decoder::of::<polyfs_schema::queue_log::QueueRecord>("record of the deferred queue"),
    Decoder::of::<master::entry::Entry>("master entry"),
    Decoder::of::<master::entry::Reply>("master entry's answer"),
    Decoder::of::<master::controller::Directive>("directive"),
    Decoder::of::<master::controller::NodeReport>("node report"),
    Decoder::of::<master::status::Vitals>("vitals"),
    Decoder::of::<master::status::ClusterStatus>("status"),
    Decoder::of::<master::state::Piece>("master piece"),
    Decoder::of::<polyfs_recovery::Inventory>("recovery report"),
    Decoder::of::<polyfs_recovery::HeldShards>("shards in a recovery report"),
    Decoder::of::<polyfs_recovery::Plan>("recovery plan"),
    Decoder::of::<polyfs_schema::command::Command>("command"),
    Decoder::of::<polyfs_schema::command::Applied>("applied"),
    Decoder::of::<polyfs_schema::command::Descriptor>("descriptor"),
    Decoder::of::<polyfs_schema::split::Split>("split"),
    Decoder::of::<txn::TxnRecord>("transaction"),
    Decoder::of::<polyfs_schema::command::LoggedCommand>("command with level"),
    Decoder::of::<polyfs_schema::command::RegionRecord>("descriptor with level"),
    Decoder::of::<records::Inode>("inode"),
    Decoder::of::<(records::Inode, records::Blocks)>("inode with blocks"),
    Decoder::of::<(records::Fragment, Option<bytes::Bytes>)>("ACL fragment"),
    Decoder::of::<records::BlockRun>("block bitmap"),
    Decoder::of::<records::Entry>("entry"),
    Decoder::of::<records::Fragment>("fragment"),
    Decoder::of::<records::FenceRecord>("fences"),
    Decoder::of::<records::Intent>("intent"),
    Decoder::of::<records::LockRecord>("locks"),
    Decoder::of::<polyfs_schema::deferred::DirLeaseRecord>("directory lease"),
    Decoder::of::<polyfs_schema::feed::LogHead>("change log"),
    Decoder::of::<polyfs_schema::feed::LoggedChange>("change record"),
    Decoder::of::<polyfs_schema::feed::ChangeRecord>("change record with its session"),
    Decoder::of::<polyfs_schema::feed::WritingMark>("writing mark"),
    Decoder::of::<records::SlotRecord>("slot"),
    Decoder::of::<records::Life>("session"),
    Decoder::of::<records::RunRecord>("run"),
    Decoder::of::<records::GarbageRecord>("garbage"),
    Decoder::of::<records::Chunk>("chunk"),
    Decoder::of::<polyfs_schema::old_pages::OldChunkRecord>("old chunk"),
    Decoder::of::<Vec<SessionId>>("orphan"),
    Decoder::of::<Timestamp>("clock or tombstone"),
    Decoder::of::<polyfs_schema::snapshot::RegionEra>("era"),
    Decoder::of::<polyfs_schema::snapshot::OldRecord>("old record"),
    Decoder::of::<polyfs_schema::clone::Base>("base"),
    Decoder::of::<polyfs_schema::clone::ImportSeal>("import seal"),
    Decoder::of::<polyfs_schema::scrub::ScrubPass>("scrub pass"),
    Decoder::of::<(records::Chunk, polyfs_schema::erasure::Stage)>("chunk with stage"),
    Decoder::of::<polyfs_schema::erasure::Block>("block"),
    Decoder::of::<polyfs_schema::erasure::SealCounters>("seal counters"),
    Decoder::of::<Vec<polyfs_schema::catch_up::StagedDifference>>("staged differences"),
    Decoder::of::<Vec<polyfs_schema::catch_up::Remnant>>("remnants"),
    Decoder::of::<polyfs_schema::catch_up::CatchUpRequest>("catch-up request"),
    Decoder::of::<polyfs_schema::catch_up::CatchUpResponse>("catch-up response"),
    Decoder::of::<Vec<polyfs_schema::master_rpc::RegionLine>>("region map page"),
    Decoder::of::<polyfs_schema::shard::ShardRecord>("shard record"),
    Decoder::of::<Vec<(u32, u32, polyfs_schema::snapshot::Era)>>("rewritten ranges"),
    Decoder::of::<
        Vec<(
            u32,
            u32,
            polyfs_schema::snapshot::Era,
            Option<polyfs_schema::snapshot::Era>,
        )>,
    >("missed ranges"),
    Decoder::of::<Vec<(u32, u32)>>("held ranges"),
    Decoder::of::<(u64, Vec<(u32, u64, polyfs_schema::snapshot::Era)>)>("tail clears"),
    Decoder::of::<records::OpenTail>("open tail"),
    Decoder::of::<polyfs_schema::open_tail::TailEnd>("tail end"),
    Decoder::of::<records::CourtesyLog>("courtesy log"),
];

/// All of them.
pub fn all() -> impl Iterator<Item = &'static Decoder> {
    DECODERS.iter()
}

/// Asks a type for its variants, and tells it nothing.
struct Ask;

/// How many there are; none of what is no enum.
#[derive(Debug)]
struct Variants(usize);

impl fmt::Display for Variants {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} variants", self.0)
    }
}

impl core::error::Error for Variants {}

impl serde::de::Error for Variants {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self(0)
    }
}

impl<'de> Deserializer<'de> for Ask {
    type Error = Variants;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Variants> {
        Err(Variants(0))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Variants> {
        Err(Variants(variants.len()))
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}
