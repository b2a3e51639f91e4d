//! Compiles the codecs of the large message types, so that other crates and their tests reuse them.
//!
//! Each entry covers the types that it contains. Stored types are compiled in `versions`. `Message` itself needs the Raft
//! library's types, so `polyfs-net` compiles it.

use alloc::vec::Vec;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{codec, heartbeat, master_log, master_rpc, metrics, request, shard, stale};

type Instance = fn(&[u8]) -> Option<Vec<u8>>;

#[expect(
    dead_code,
    reason = "the compiler generates the code that an unused static refers to"
)]
static INSTANCES: &[Instance] = &[
    round_trip::<request::Request>,
    round_trip::<request::Answer>,
    round_trip::<master_rpc::MasterRequest>,
    round_trip::<master_rpc::MasterReply>,
    round_trip::<master_log::Reply>,
    round_trip::<heartbeat::Heartbeat>,
    round_trip::<heartbeat::Heard>,
    round_trip::<metrics::MountReports>,
    round_trip::<shard::ShardRequest>,
    round_trip::<stale::StaleRequest>,
    round_trip::<stale::StaleReply>,
];

fn round_trip<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<Vec<u8>> {
    Some(codec::encode(&codec::decode::<T>("value", bytes).ok()?))
}
