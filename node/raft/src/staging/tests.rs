//! Differences between two stores, with interrupted passes and power cuts.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use polyfs_memory_disk::{MemoryDir, Rng};
use polyfs_net::replica::ReplicaRecord;
use polyfs_schema::catch_up::{ChunkPatch, StatePatch};
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::old_pages::PageMask;
use polyfs_schema::place::Places;
use polyfs_store::state::{RegionKv as _, StateConfig, StateDb};

use super::*;

type Db = StateDb<MemoryDir>;

const LEADER: Lineage = Lineage(1);
const BASE: Lineage = Lineage(2);
const STAGED: StagedDifference = StagedDifference {
    group: GroupId(3),
    replica: ReplicaId(1),
    applied: Some(1),
    places: Places::ALL,
    base: Some((BASE, None)),
    is_stamped: true,
    changes: Lineage(3),
    masks: Lineage(4),
    is_merging: false,
};

fn open(dir: &MemoryDir) -> Db {
    let mut config = StateConfig::default();
    config.data.file_bytes = 64 << 20;
    config.data.step_bytes = 4 << 20;
    config.reserve.bytes_min = 1 << 20;
    config.reserve.part = 1 << 40;
    let opened = StateDb::open(Arc::new(dir.clone()), config, &[]).unwrap();
    assert!(opened.damaged.is_empty());
    opened.db
}

/// Random changes. All pages have the same CRC, and equal pages and values recur.
fn change(db: &Db, lineage: Lineage, seed: u64, is_stamped: bool) {
    let (mut rng, mut batch) = (Rng::new(seed), db.begin().unwrap());
    let mut state = batch.lineage(lineage).unwrap();
    for index in 1..600 {
        state.stamp_with(u64::from(is_stamped) * (seed * 1000 + index));
        let (key, offset) = (rng.below(120).to_be_bytes(), rng.below(3) * 4096);
        let mut page = vec![u8::try_from(rng.below(3)).unwrap(); PAGE_BYTES - 4];
        page.extend(crc_fast::crc32_iscsi(&page).to_le_bytes());
        match rng.below(12) {
            0 => state.delete(&key),
            1 => state.delete_chunk(&key),
            2 => state.zero(&key, offset, PAGE_BYTES),
            3 | 4 => state.put(&key, &page[..1]),
            _ => state.write_small(&key, offset, &page),
        }
        .unwrap();
    }
    batch.commit().unwrap();
}

/// Compares up to `ranges` ranges of each table, and stages each patch twice. Returns the number of patches.
fn pass(leader: &Db, follower: &Db, staged: StagedDifference, ranges: usize) -> usize {
    let (view, holding, mut patches) = (&leader.view().unwrap(), whole(LEADER), 0);
    let source = Source { view, holding };
    for table in [Table::Records, Table::Chunks] {
        let mut next = Some(Bytes::new());
        for _ in 0..ranges {
            let Some(from) = next else { break };
            let (own, before) = (
                source.list(table, &from, 8).unwrap(),
                follower.view().unwrap(),
            );
            let overlay = Overlay::staged(&before, staged);
            let other = overlay
                .list(table, (&from[..], own.rest.as_deref()), 9)
                .unwrap();
            for job in source.plan(table, &own, &other).unwrap() {
                let (patch, payload) = match job {
                    Job::Ready(patch) => (patch, Vec::new()),
                    Job::Missing(keys) | Job::Changed(keys) => {
                        let read = |key: &Bytes| {
                            source
                                .patch(key, &overlay.page_hashes(key).unwrap())
                                .unwrap()
                        };
                        let (chunks, payload): (Vec<_>, Vec<_>) = keys.iter().map(read).unzip();
                        (StatePatch::Chunks(chunks), payload.concat())
                    }
                };
                for _ in 0..2 {
                    let mut batch = follower.begin().unwrap();
                    stage(&mut batch, &staged, &patch, &payload).unwrap();
                    batch.commit().unwrap();
                }
                patches += 1;
            }
            next = other.rest.or(own.rest);
        }
    }
    patches
}

fn content(db: &Db, lineage: Lineage) -> Vec<(Vec<u8>, Vec<u8>)> {
    let view = db.view().unwrap();
    let mut all = view.scan(lineage, &[], None, 1000).unwrap();
    for key in view.chunk_keys(lineage, &[], None, 1000).unwrap() {
        let stamp = view.chunk_map(lineage, &key).unwrap().unwrap().stamp();
        let bytes = view.read_chunk(lineage, &key, 0, 3 * PAGE_BYTES).unwrap();
        all.push((key, [&stamp.to_le_bytes()[..], &bytes[..]].concat()));
    }
    all
}

fn checkpoint(db: &Db) {
    db.prepare_checkpoint()
        .unwrap()
        .commit(|_| u64::MAX)
        .unwrap();
}

#[test]
fn interrupted_passes_and_merges_end_in_the_leaders_state() {
    for seed in 0..6 {
        let (dir, is_stamped) = (MemoryDir::new(seed), seed % 2 == 0);
        let (leader, follower) = (open(&MemoryDir::new(seed)), open(&dir));
        let mut staged = StagedDifference {
            is_stamped,
            ..STAGED
        };
        change(&leader, LEADER, seed, is_stamped);
        change(&follower, BASE, seed, is_stamped);
        let before = content(&follower, BASE);
        // Only the first changes may predate level 9, at which passes begin.
        for (round, ranges) in [(1, 9), (2, 5), (3, 1000)] {
            if is_stamped || round == 1 {
                change(&leader, LEADER, seed + round * 10, is_stamped);
            }
            pass(&leader, &follower, staged, ranges);
        }
        assert_eq!(
            pass(&leader, &follower, staged, 1000),
            0,
            "seed {seed}: sent again"
        );
        assert!(
            content(&follower, BASE) == before,
            "seed {seed}: the base changed"
        );

        staged.is_merging = true;
        let (mut batch, record) = (
            follower.begin().unwrap(),
            ReplicaRecord::blank(staged.replica, BASE),
        );
        batch.set_group(staged.group, 0, &record.encode()).unwrap();
        set(&mut batch, staged.changes, Some(staged)).unwrap();
        let step = Merge::new(staged).step(&follower.view().unwrap(), &mut batch);
        assert_eq!(
            step,
            Ok(false),
            "seed {seed}: the merge takes several commits"
        );
        batch.commit().unwrap();
        checkpoint(&follower);
        let dir = dir.restart(seed);
        let follower = open(&dir);
        assert_eq!(
            finish_merges(&follower, &BTreeMap::new()),
            Ok(BTreeMap::new())
        );
        assert!(
            content(&follower, BASE) == content(&leader, LEADER),
            "seed {seed}: the replicas differ"
        );
        assert_eq!(list(&follower.view().unwrap()), Ok(vec![]));
        assert_eq!(follower.view().unwrap().lineages(), Ok([BASE].into()));
        let used = [&leader, &follower].map(|db| {
            checkpoint(db);
            db.data().usage().used
        });
        assert_eq!(used[0], used[1], "seed {seed}: blocks leaked");
    }
}

#[test]
fn a_patch_must_match_its_payload_and_stay_in_the_region() {
    let db = open(&MemoryDir::new(1));
    let base = whole(BASE).cut_to(Places { start: 0, end: 5 });
    let staged = StagedDifference {
        base: Some((BASE, base.share)),
        ..STAGED
    };
    for (place, bytes, is_valid) in [
        (4, 4096, true),
        (5, 4096, false),
        (4, 4095, false),
        (4, 4097, false),
    ] {
        let patch = StatePatch::Chunks(vec![ChunkPatch {
            key: vec![0x30, 0, 0, 0, place, 1].into(),
            stamp: 1,
            kept: PageMask::NONE,
            sent: PageMask::single(255),
        }]);
        let result = stage(&mut db.begin().unwrap(), &staged, &patch, &vec![1; bytes]);
        assert_eq!(result.is_ok(), is_valid, "{place}, {bytes}: {result:?}");
    }
}
