//! The codec, and reads under random faults.

use alloc::string::ToString as _;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_schema::erasure::{AttemptId, Layout};
use polyfs_schema::ids::{Epoch, GroupId, NodeId};
use polyfs_schema::place::{Ino, Place, Places};
use polyfs_schema::request::ChunkName;
use polyfs_schema::shard::{ReleaseCount, ShardError};
use polyfs_schema::time::Instant;
use polyfs_seeds::check_property;
use polyfs_seeds::strategies::magnitude;
use proptest::collection::vec;
use proptest::prelude::any;
use proptest::sample::{Index, select};

use super::*;

const CHUNK: ChunkName = ChunkName {
    ino: Ino(7),
    version: 1,
    number: 0,
};

/// A block, its layout and its shards. Shard `i` is on node `i`.
fn sealed(len: u32, data_shards: u8) -> (Bytes, Layout, Vec<Bytes>) {
    let mut block = alloc::vec![0; len as usize];
    blake3::Hasher::new().finalize_xof().fill(&mut block);
    let (block, nodes) = (
        Bytes::from(block),
        Vec::from_iter((0..u64::from(data_shards) + 2).map(NodeId)),
    );
    let (layout, shards) = encode(&block, AttemptId(1), data_shards, &nodes).unwrap();
    (block, layout, shards)
}

fn flipped(bytes: &[u8]) -> Bytes {
    [&[bytes[0] ^ 1][..], &bytes[1..]].concat().into()
}

/// Stored shards must stay decodable: never change these hashes.
#[test]
fn the_codec_output_is_pinned() {
    let hashes =
        [2, 3, 4].map(|k| blake3::hash(&sealed(300_001, k).2.concat()).to_hex()[..16].to_string());
    assert_eq!(
        hashes,
        ["0ac9daa0fa40bdcd", "e066648b83a40107", "7fbebe6b31b49c04"]
    );
}

#[test]
fn any_k_shards_restore_the_block() {
    for (len, k) in [(1, 2), (4097, 4), (24_576, 3), (50_001, 4)] {
        let (block, layout, shards) = sealed(len, k);
        assert!(shards.iter().all(|it| it.len().is_multiple_of(4096)));
        assert!(rebuild(&layout, &block) == Ok(shards.clone()));
        assert_eq!(
            rebuild(&layout, &flipped(&block)),
            Err(CodecError::Mismatch)
        );
        for mask in 0..1_u32 << shards.len() {
            let some: Vec<_> = shards
                .iter()
                .enumerate()
                .map(|(index, it)| ((mask >> index) & 1 == 1).then(|| it.clone()))
                .collect();
            let (found, needed) = (mask.count_ones() as usize, usize::from(k));
            let expected = (found >= needed)
                .then(|| block.clone())
                .ok_or(CodecError::TooFewShards { found, needed });
            assert!(
                decode(&layout, &some) == expected,
                "{len} bytes, shards {mask:b}"
            );
        }
    }
}

#[test]
fn invalid_layouts_and_ranges_are_refused() {
    let (block, layout, _) = sealed(5000, 2);
    for (bytes, k, nodes) in [
        (Bytes::new(), 2, [1, 2, 3]),
        (block.clone(), 0, [1, 2, 3]),
        (block.clone(), 3, [1, 2, 3]),
        (block, 2, [1, 1, 2]),
    ] {
        assert_eq!(
            encode(&bytes, AttemptId(1), k, &nodes.map(NodeId)),
            Err(CodecError::Invalid)
        );
    }
    assert_eq!(
        BlockRead::new(CHUNK, layout, u32::MAX, 1).err(),
        Some(ReadError::Invalid)
    );
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Holder {
    Healthy,
    /// Responds, although it counts as slow.
    Slow,
    /// Never responds, and counts as slow once the read has waited for it.
    Stalled,
    Fails(ShardError),
}

/// Runs a read, in which `order` selects each next response. Also returns the bytes requested.
fn run(
    mut order: Vec<usize>,
    mut read: BlockRead,
    shards: &[Bytes],
    holders: &[Holder],
) -> (Result<Bytes, ReadError>, u32) {
    let holder = |node: NodeId| holders[usize::try_from(node.0).unwrap()];
    let (mut in_flight, mut overdue, mut requested) = (Vec::new(), Vec::new(), 0);
    loop {
        match read.step(|node| holder(node) == Holder::Slow || overdue.contains(&node)) {
            Ok(ReadStep::Fetch(fetches)) => {
                requested += fetches.iter().map(|(_, range)| range.len).sum::<u32>();
                in_flight.extend(fetches);
            }
            Ok(ReadStep::Assemble | ReadStep::Decode) => match read.finish() {
                Some(bytes) => return (Ok(bytes), requested),
                None => continue,
            },
            Err(error) => return (Err(error), requested),
        }
        if in_flight.is_empty() {
            return (Err(ReadError::Unavailable), requested);
        }
        let (node, range) = in_flight.swap_remove(order.pop().unwrap_or(0) % in_flight.len());
        let bytes = shards[usize::from(range.id.index)]
            .slice(range.offset as usize..(range.offset + range.len) as usize);
        match holder(node) {
            Holder::Healthy | Holder::Slow => read.receive(range.id.index, Ok(bytes)),
            Holder::Fails(error) => read.receive(range.id.index, Err(error)),
            Holder::Stalled => overdue.push(node),
        }
    }
}

#[test]
fn reads_survive_any_two_faults_and_never_return_wrong_bytes() {
    let faults = [
        Holder::Slow,
        Holder::Stalled,
        Holder::Fails(ShardError::Missing),
        Holder::Fails(ShardError::Unavailable),
    ];
    let faults = vec((any::<Index>(), select(faults.to_vec())), 0..6);
    let range = (any::<Index>(), magnitude(17));
    let inputs = (
        2..5_u8,
        1..80_001_u32,
        range,
        faults,
        vec(0..60_usize, 0..24),
    );
    check_property(600, inputs, |(k, bytes, (offset, len), faults, order)| {
        let (block, layout, shards) = sealed(bytes, k);
        let offset = u32::try_from(offset.index(layout.length as usize + 100)).unwrap();
        let len = u32::try_from(len).unwrap();
        let mut holders = alloc::vec![Holder::Healthy; shards.len()];
        for (holder, fault) in &faults {
            *holder.get_mut(&mut holders) = *fault;
        }
        let mut expected = block.to_vec();
        expected.resize((offset + len) as usize, 0);
        let read = BlockRead::new(CHUNK, layout, offset, len).unwrap();
        let (result, requested) = run(order, read, &shards, &holders);
        let having = |select: fn(&&Holder) -> bool| holders.iter().filter(select).count();
        match result {
            Ok(bytes) => assert!(bytes[..] == expected[offset as usize..], "wrong bytes"),
            Err(ReadError::Lost(_)) => {
                assert!(having(|it| **it == Holder::Fails(ShardError::Missing)) > 2)
            }
            Err(error) => assert!(
                having(|it| **it != Holder::Healthy) > 2,
                "{error} with {holders:?}"
            ),
        }
        assert!(
            !faults.is_empty() || requested <= len,
            "a healthy read fetched too much"
        );
    });
}

#[test]
fn a_corrupt_shard_is_not_decoded() {
    let (block, layout, mut shards) = sealed(32_768, 4);
    shards[1] = flipped(&shards[1]);
    let mut holders = [Holder::Healthy; 6];
    holders[0] = Holder::Fails(ShardError::Missing);
    let read = BlockRead::new(CHUNK, layout.clone(), 0, layout.length).unwrap();
    let (result, requested) = run(Vec::new(), read, &shards, &holders);
    assert!(result == Ok(block.clone()), "wrong bytes");
    assert_eq!(requested, 6 * 8192);
    assert!(decode(&layout, &Vec::from_iter(shards.into_iter().map(Some))) == Ok(block));
}

#[test]
fn a_slow_holder_is_bypassed_until_a_trial_is_quick() {
    let (mut health, node) = (HolderHealth::default(), NodeId(1));
    let at = |seconds| Instant(0) + Duration::from_secs(seconds);
    health.mark_slow(at(0), node);
    assert_eq!(
        [1, 2, 9].map(|it| health.begin_trial(at(it), node)),
        [false, true, false]
    );
    health.end_trial(at(9), node, Some(Duration::from_secs(7)));
    assert!(health.is_slow(node) && health.begin_trial(at(11), node));
    health.end_trial(at(11), node, Some(Duration::from_millis(1)));
    assert!(!health.is_slow(node));
    // The reader's own link becomes slow.
    for _ in 0..10 {
        health.responded(node, Duration::from_secs(2));
    }
    assert!(health.patience() > Duration::from_secs(2));
}

#[test]
fn a_region_is_checked_after_a_release_a_split_or_a_new_shard() {
    let (mut regions, group) = (CheckedRegions::default(), GroupId(2));
    let count = |epoch, releases| ReleaseCount {
        epoch: Epoch(epoch),
        releases,
    };
    regions.checked(group, Places { start: 0, end: 10 }, count(1, 5));
    regions.stored(Place(10));
    assert_eq!(
        [count(1, 4), count(1, 5), count(1, 6), count(2, 5)].map(|it| regions.is_due(group, it)),
        [false, false, true, true]
    );
    regions.stored(Place(9));
    assert!(
        regions.is_due(group, count(1, 5)),
        "a late shard would leak"
    );
}
