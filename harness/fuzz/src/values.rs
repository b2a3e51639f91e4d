//! Fuzzes the decoder of every type that is read from the wire, the log or the state.
//!
//! An input selects its decoder by two bytes derived from the decoder's name, so adding decoders does not change the
//! meaning of existing inputs.

use std::collections::{BTreeMap, BTreeSet};

use crc_fast::crc32_iscsi;
use polyfs_decoders::{self as decoders, Decoder};
use polyfs_net::replica::ReplicaRecord;
use polyfs_net::replica::history::{CommittedHistory, History};
use polyfs_net::replica::{Membership, SnapshotMeta, Vote};
use polyfs_net::wire::{Call, Message, RaftCall, RaftReply, Reply, SnapshotPiece};
use polyfs_raft::identity::StoreIdentity;
use polyfs_raft::retired::Marked;
use polyfs_raft::state::SetAside;
use polyfs_schema::ids::{ClusterId, GroupId, Lineage, ReplicaId};
use polyfs_schema::node::Peers;
use polyfs_schema::rollback::Ledger;
use polyfs_schema::time::Timestamp;
use polyfs_server::heartbeat::{Heard, Heartbeat};
use polyfs_store::extents::PageMap;

/// The decoders of node and store; core has its own list.
const DECODERS: &[Decoder] = &[
    Decoder::of::<Message>("message"),
    Decoder::of::<Call>("call"),
    Decoder::of::<Reply>("reply"),
    Decoder::of::<RaftCall>("raft call"),
    Decoder::of::<RaftReply>("raft reply"),
    Decoder::of::<SnapshotPiece>("snapshot piece"),
    Decoder::of::<SnapshotMeta>("snapshot"),
    Decoder::of::<Heartbeat>("heartbeat"),
    Decoder::of::<Heard>("its answer"),
    Decoder::of::<StoreIdentity>("identity"),
    Decoder::of::<ClusterId>("waypoint's state"),
    Decoder::of::<Marked>("marked replicas"),
    Decoder::of::<Peers>("peers"),
    Decoder::of::<polyfs_schema::stale::Horizons>("horizons"),
    Decoder::of::<polyfs_schema::stale::TimelineRecord>("timeline"),
    Decoder::of::<(ReplicaId, History)>("history"),
    Decoder::of::<CommittedHistory>("committed history"),
    Decoder::of::<Ledger>("rollback ledger"),
    Decoder::of::<Vec<SetAside>>("set-aside replicas"),
    Decoder::of::<(BTreeMap<GroupId, ReplicaId>, BTreeSet<Lineage>)>("gone replicas"),
    Decoder::of::<ReplicaRecord>("replica record"),
    Decoder::of::<(Timestamp, GroupId)>("scrub's bookmark"),
    Decoder::of::<Membership>("membership"),
    Decoder::of::<Vote>("vote"),
    Decoder::of::<(u64, u64)>("log id"),
    Decoder {
        name: "page map",
        again: |bytes| Ok(PageMap::decode(bytes)?.encode()),
        variants: || 0,
    },
];

/// All decoders.
pub fn decoders() -> impl Iterator<Item = &'static Decoder> {
    decoders::all().chain(DECODERS)
}

/// The prefix of an input for this decoder.
#[must_use]
pub fn tag(decoder: &Decoder) -> [u8; 2] {
    let [first, second, ..] = crc32_iscsi(decoder.name.as_bytes()).to_le_bytes();
    [first, second]
}

/// Whether a decoder accepts the bytes.
///
/// # Panics
/// If the decoded value does not round-trip.
#[must_use]
pub fn is_taken(decoder: &Decoder, bytes: &[u8]) -> bool {
    let Ok(value) = (decoder.again)(bytes) else {
        return false;
    };
    let again = (decoder.again)(&value);
    assert_eq!(again.as_ref(), Ok(&value), "a {} comes back", decoder.name);
    true
}

pub(crate) fn run(input: &[u8]) {
    if let Some((named, bytes)) = input.split_first_chunk::<2>()
        && let Some(decoder) = decoders().find(|decoder| tag(decoder) == *named)
    {
        let _ = is_taken(decoder, bytes);
    }
}
