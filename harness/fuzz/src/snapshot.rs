//! Fuzzes the Raft snapshot pieces that a replica installs.
//!
//! An input has a two-byte header length, the header and the payload. It is applied to an empty state, which is then
//! discarded.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use polyfs_memory_disk::MemoryDir;
use polyfs_net::wire::SnapshotPiece;
use polyfs_raft::snapshot::take_in;
use polyfs_schema::codec;
use polyfs_schema::ids::Lineage;
use polyfs_store::extents::DataConfig;
use polyfs_store::state::{LineageState, RegionKv as _, ReserveConfig, StateConfig, StateDb};

/// Small, and without a reserve.
const CONFIG: StateConfig = StateConfig {
    cache_bytes: 256 << 10,
    data: DataConfig {
        file_bytes: 16 << 20,
        step_bytes: 1 << 20,
        direct: true,
        punch_bytes_min: 1 << 20,
        fresh_bytes_max: 16 << 20,
    },
    reserve: ReserveConfig {
        part: 20,
        bytes_min: 0,
        bytes_max: u64::MAX,
        part_max: 1 << 40,
        steps: 16,
    },
};

thread_local! {
    static STATE: StateDb<MemoryDir> = {
        let opened = StateDb::open(Arc::new(MemoryDir::new(1)), CONFIG, &[]);
        opened.expect("memory does not fail").db
    };
}

pub(crate) fn run(input: &[u8]) {
    let Some((length, rest)) = input.split_first_chunk::<2>() else {
        return;
    };
    let Some((header, payload)) = rest.split_at_checked(u16::from_le_bytes(*length).into()) else {
        return;
    };
    let Ok(piece) = codec::decode::<SnapshotPiece>("snapshot piece", header) else {
        return;
    };
    STATE.with(|state| {
        // The batch is dropped without a commit.
        let mut batch = state.begin().expect("memory does not fail");
        let mut state = batch.lineage(Lineage(1)).expect("memory does not fail");
        let payload = Bytes::copy_from_slice(payload);
        if take_in(&mut state, &piece, payload.clone()).is_ok() {
            assert_installed(&mut state, &piece, &payload);
        }
    });
}

/// Checks that the state holds the piece. For a repeated key, the later value wins.
fn assert_installed(
    state: &mut LineageState<'_, MemoryDir>,
    piece: &SnapshotPiece,
    payload: &[u8],
) {
    let pairs: BTreeMap<_, _> = piece.pairs.iter().cloned().collect();
    for (key, value) in pairs {
        let found = state.get(&key).expect("memory does not fail");
        assert_eq!(found.as_deref(), Some(&value[..]), "a value is there");
    }
    let mut at = 0;
    let mut last = None;
    for (key, offset, length) in &piece.chunks {
        let length = usize::try_from(*length).expect("usize has at least 32 bits");
        last = Some((key, *offset, &payload[at..at + length]));
        at += length;
    }
    if let Some((key, offset, bytes)) = last {
        let found = state.read_chunk(key, offset, bytes.len());
        assert_eq!(found.expect("memory does not fail"), bytes, "so are bytes");
    }
}
