//! A group's log when the node's log is full: pending entries keep their order, and nothing overtakes them (P10).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use openraft::RaftLogReader;
use openraft::storage::{IOFlushed, RaftLogStorage, StorageHelper};
use polyfs_memory_disk::MemoryDir;
use polyfs_net::replica::{Vote, log_id};
use polyfs_raft::log::GroupLog;
use polyfs_raft::log_driver::SharedLog;
use polyfs_raft::types::{Entry, GroupCommand};
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::ids::GroupId;
use polyfs_store::state::StateDb;
use polyfs_store::wal::{self, LogConfig, Pressure};

use crate::nodes::support::cluster::{Cluster, leave_free, store_config};
use crate::nodes::support::masterless::GROUP;
use crate::nodes::support::{Fabric, data_dir, disk, once, restarted, time};

const BUSY: GroupId = GroupId(1);
const QUIET: GroupId = GroupId(2);

/// Sixteen segments of a quarter of a mebibyte.
fn small() -> LogConfig {
    LogConfig {
        segment_bytes: 256 << 10,
        segments_initial: 2,
        batch_bytes_max: 128 << 10,
        cache_bytes_max: 256 << 10,
        ..LogConfig::default()
    }
}

/// Opens the log in a directory. The boot number distinguishes starts.
fn open(dir: &MemoryDir, boot: u64) -> SharedLog<SimRuntime> {
    open_with(dir, boot, small())
}

fn open_with(dir: &MemoryDir, boot: u64, config: LogConfig) -> SharedLog<SimRuntime> {
    let host = Fabric::default().host("m1");
    let dir = data_dir(dir);
    if wal::recover(&*dir, &config)
        .expect("the disk works")
        .is_none()
    {
        wal::create(&*dir, &config, 1).expect("the disk works");
    }
    let recovery = wal::recover(&*dir, &config).expect("the disk works");
    let recovery = recovery.expect("it was made");
    let extents = &recovery.report.extents;
    let opened = StateDb::open(Arc::clone(&dir), store_config().state, extents);
    let opened = opened.expect("the disk works");
    let data = Arc::clone(opened.db.data());
    let log = recovery.start(&*dir, boot).expect("the disk works");
    SharedLog::start(host, dir, log, data, opened.pins)
}

fn entries(term: u64, indexes: std::ops::Range<u64>, bytes: usize) -> Vec<Entry> {
    let entry = |index| Entry {
        log_id: log_id(term, index),
        payload: openraft::EntryPayload::Normal(GroupCommand::new(
            &index,
            Bytes::from(vec![7; bytes]),
        )),
    };
    indexes.map(entry).collect()
}

async fn append(log: &mut GroupLog<SimRuntime>, entries: Vec<Entry>) {
    let appended = log.append(entries, IOFlushed::noop()).await;
    appended.expect("the log works");
}

/// A log filled by one group. Some of its entries are pending, as are all of a second group's.
async fn full(
    dir: &MemoryDir,
) -> (
    SharedLog<SimRuntime>,
    GroupLog<SimRuntime>,
    GroupLog<SimRuntime>,
) {
    let shared = open(dir, 1);
    let mut busy = GroupLog::new(shared.clone(), BUSY);
    let mut quiet = GroupLog::new(shared.clone(), QUIET);
    quiet
        .save_vote(&Vote::new(1, 1))
        .await
        .expect("there is room");
    append(&mut busy, entries(1, 0..100, 60_000)).await;
    time::sleep(Duration::from_secs(5)).await;
    assert_eq!(shared.pressure(), Pressure::Full);
    append(&mut quiet, entries(1, 0..4, 100)).await;
    (shared, busy, quiet)
}

async fn terms(log: &mut GroupLog<SimRuntime>) -> Vec<(u64, u64)> {
    let read = log.try_get_log_entries(0..1000).await;
    let id = |entry: &Entry| {
        (
            entry.log_id.index(),
            entry.log_id.committed_leader_id().term,
        )
    };
    read.expect("the log can be read").iter().map(id).collect()
}

#[test]
fn purged_and_destroyed_entries_leave_the_payload_cache() {
    once(async || {
        let shared = open(&disk(1), 1);
        let mut logs = [BUSY, QUIET].map(|group| GroupLog::new(shared.clone(), group));
        let mut payloads = Vec::new();
        for log in &mut logs {
            for index in 0..2 {
                let payload = Bytes::from(vec![7; 1 << 20]);
                let command = GroupCommand::new(&index, payload.clone());
                let entry = Entry {
                    log_id: log_id(1, index),
                    payload: openraft::EntryPayload::Normal(command),
                };
                append(log, vec![entry]).await;
                payloads.push(payload);
            }
        }
        time::sleep(Duration::from_secs(1)).await;
        let cached = || Vec::from_iter(payloads.iter().map(|it| !it.is_unique()));
        assert_eq!(cached(), [true; 4]);
        logs[0].purge(log_id(1, 0)).await.unwrap();
        assert_eq!(cached(), [false, true, true, true]);
        shared.forget_group_durably(QUIET).await.unwrap();
        assert_eq!(cached(), [false, true, false, false]);
    });
}

#[test]
fn a_committed_id_does_not_overtake_pending_entries() {
    once(async || {
        let dir = disk(1);
        let (shared, mut busy, mut quiet) = full(&dir).await;
        for (log, index) in [(&mut busy, 99), (&mut quiet, 3)] {
            let committed = Some(log_id(1, index));
            log.save_committed(committed).await.expect("it is noted");
            log.save_vote(&Vote::new(2, 1))
                .await
                .expect("votes are taken");
        }
        let dir = restarted(&dir, 2);
        shared.stop();
        let shared = open(&dir, 2);
        for group in [BUSY, QUIET] {
            let mut log = GroupLog::new(shared.clone(), group);
            let state = log.get_log_state().await.expect("it can be read");
            let committed = log.read_committed().await.expect("it can be read");
            assert!(committed <= state.last_log_id, "{group}: {committed:?}");
            assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(2, 1)));
        }
    });
}

#[test]
fn pending_entries_can_be_read_and_truncated_and_keep_their_order() {
    once(async || {
        let dir = disk(3);
        let (shared, mut busy, mut quiet) = full(&dir).await;
        assert_eq!(terms(&mut quiet).await, [(0, 1), (1, 1), (2, 1), (3, 1)]);
        // Two later leaders overwrite entries that are still pending.
        quiet
            .truncate_after(Some(log_id(1, 1)))
            .await
            .expect("truncations are taken");
        append(&mut quiet, entries(2, 2..5, 100)).await;
        quiet
            .truncate_after(Some(log_id(2, 2)))
            .await
            .expect("truncations are taken");
        append(&mut quiet, entries(3, 3..4, 100)).await;
        quiet
            .save_committed(Some(log_id(3, 3)))
            .await
            .expect("it is noted");
        let expected = [(0, 1), (1, 1), (2, 2), (3, 3)];
        assert_eq!(terms(&mut quiet).await, expected);
        // Once there is space, everything becomes durable.
        busy.purge(log_id(1, 99)).await.expect("purges are taken");
        assert_eq!(shared.is_durable(QUIET, log_id(3, 3)).await, Ok(true));
        busy.save_vote(&Vote::new(2, 1))
            .await
            .expect("votes are taken");
        let dir = restarted(&dir, 4);
        shared.stop();
        let shared = open(&dir, 2);
        let mut quiet = GroupLog::new(shared.clone(), QUIET);
        assert_eq!(terms(&mut quiet).await, expected);
        let committed = quiet.read_committed().await.unwrap();
        assert_eq!(committed, Some(log_id(3, 3)));
        let mut busy = GroupLog::new(shared, BUSY);
        let state = busy.get_log_state().await.expect("it can be read");
        assert_eq!(state.last_purged_log_id, Some(log_id(1, 99)));
        assert_eq!(state.last_log_id, Some(log_id(1, 99)));
    });
}

#[test]
fn pending_entries_are_not_durable_though_a_vote_is() {
    once(async || {
        let dir = disk(5);
        let (shared, mut busy, mut quiet) = full(&dir).await;
        quiet
            .save_vote(&Vote::new(2, 1))
            .await
            .expect("votes are taken");
        let waits = shared.is_durable(QUIET, log_id(1, 3));
        let early = time::timeout(Duration::from_secs(5), waits).await;
        assert!(early.is_err(), "it still waits for room");
        let gone = shared.is_durable(QUIET, log_id(9, 3)).await;
        assert_eq!(gone, Ok(false), "another term's was never there");
        busy.purge(log_id(1, 99)).await.expect("purges are taken");
        assert_eq!(shared.is_durable(QUIET, log_id(1, 3)).await, Ok(true));
        assert_eq!(shared.is_durable(BUSY, log_id(1, 99)).await, Ok(true));
        let dir = restarted(&dir, 6);
        shared.stop();
        let mut quiet = GroupLog::new(open(&dir, 2), QUIET);
        assert_eq!(
            terms(&mut quiet).await,
            [(0, 1), (1, 1), (2, 1), (3, 1)],
            "what is said to be durable is"
        );
    });
}

/// A failed barrier fails a checkpoint, and so the creation of a replica.
#[test]
fn a_barrier_waits_for_a_burst_that_fits_the_log() {
    once(async || {
        let shared = open(&disk(12), 1);
        let mut busy = GroupLog::new(shared.clone(), BUSY);
        append(&mut busy, entries(1, 0..40, 20_000)).await;
        let synced = shared.synced_through().await;
        assert_eq!(synced, Ok([(BUSY, 39)].into()), "the log counts as full");
    });
}

/// Otherwise the node keeps its leaders, which refuse every change, and the master moves nothing away.
#[test]
fn a_full_log_that_the_disk_cannot_extend_is_reported() {
    once(async || {
        let dir = disk(11);
        let shared = open(&dir, 1);
        let mut busy = GroupLog::new(shared.clone(), BUSY);
        leave_free(&dir, 600 << 10);
        append(&mut busy, entries(1, 0..80, 20_000)).await;
        time::sleep(Duration::from_secs(2)).await;
        assert!(shared.waits_for_room(), "a full log is not reported");
        assert!(shared.stands_still(QUIET));

        dir.set_capacity(1 << 40);
        assert_eq!(shared.is_durable(BUSY, log_id(1, 79)).await, Ok(true));
        assert!(!shared.anything_stands_still());
    });
}

/// An entry that is truncated while it waits for disk space must not block the entries behind it.
#[test]
fn truncated_entries_stop_waiting_for_space() {
    once(async || {
        let dir = disk(7);
        let shared = open(&dir, 1);
        let mut busy = GroupLog::new(shared.clone(), BUSY);
        let mut quiet = GroupLog::new(shared.clone(), QUIET);
        leave_free(&dir, 5 << 20);
        append(&mut busy, entries(1, 0..9, 1 << 20)).await;
        append(&mut quiet, entries(1, 0..1, 100_000)).await;
        let durable = async |group, id| {
            let durable = shared.is_durable(group, id);
            time::timeout(Duration::from_secs(5), durable).await
        };
        let passes = durable(QUIET, log_id(1, 0)).await;
        assert_eq!(passes, Ok(Ok(true)), "there is room for this one");
        assert!(durable(BUSY, log_id(1, 0)).await.is_err(), "not for that");
        assert!(shared.stands_still(BUSY) && !shared.stands_still(QUIET));
        let truncated = busy.truncate_after(None).await;
        truncated.expect("truncations are taken");
        append(&mut busy, entries(2, 0..1, 100_000)).await;
        assert_eq!(durable(BUSY, log_id(2, 0)).await, Ok(Ok(true)));
        assert!(!shared.anything_stands_still());
    });
}

/// A log that cannot allocate a segment grows again once there is space, with or without a spare segment.
#[test]
fn a_log_grows_again_when_the_disk_has_space() {
    once(async || {
        for segments_spare in 1..4 {
            let dir = disk(8);
            let config = LogConfig {
                segments_spare,
                ..small()
            };
            let shared = open_with(&dir, 1, config);
            let mut busy = GroupLog::new(shared.clone(), BUSY);
            leave_free(&dir, 100 << 10);
            append(&mut busy, entries(1, 0..20, 60_000)).await;
            let last = log_id(1, 19);
            let durable = time::timeout(Duration::from_secs(5), shared.is_durable(BUSY, last));
            assert!(durable.await.is_err(), "two segments are too few");
            assert_eq!(shared.pressure(), Pressure::Full);
            leave_free(&dir, 1 << 30);
            let durable = time::timeout(Duration::from_secs(5), shared.is_durable(BUSY, last));
            assert_eq!(durable.await, Ok(Ok(true)), "{segments_spare} spare");
            assert_eq!(shared.pressure(), Pressure::None, "{segments_spare} spare");
        }
    });
}

/// As after `state.redb` was restored alone. The log has no commit index that would show the gap.
#[test]
fn a_state_that_is_older_than_the_purged_entries_is_refused() {
    once(async || {
        let cluster = Cluster::masterless(1).await;
        cluster.put(1, 1, Bytes::new()).await;
        cluster.converge().await;
        let replica = cluster.nodes[&1].replica(GROUP).expect("it runs");
        let mut state = replica.state().clone();
        let applied = state.record().applied.expect("it has applied");
        let (term, index) = (applied.committed_leader_id().term, applied.index());
        let mut log = GroupLog::new(open(&disk(1), 1), GROUP);
        log.save_vote(&Vote::new(term, 11)).await.unwrap();
        append(&mut log, entries(term, 0..index + 10, 1)).await;
        for (purged, is_valid) in [(index, true), (index + 1, false)] {
            time::sleep(Duration::from_secs(1)).await;
            log.purge(log_id(term, purged)).await.unwrap();
            let mut storage = StorageHelper::new(&mut log, &mut state);
            assert_eq!(storage.get_initial_state().await.is_ok(), is_valid);
        }
    });
}

/// Before it installs a snapshot that conflicts with the log, openraft truncates from the commit index that it knows.
#[test]
fn committed_entries_that_raft_was_not_told_of_are_kept_and_never_overwritten() {
    once(async || {
        let mut log = GroupLog::new(open(&disk(1), 1), BUSY).with_committed_unknown();
        append(&mut log, entries(1, 0..6, 100)).await;
        time::sleep(Duration::from_secs(1)).await;
        log.save_committed(Some(log_id(1, 3))).await.unwrap();
        // The commit index is written with the next batch.
        append(&mut log, entries(1, 6..7, 100)).await;
        time::sleep(Duration::from_secs(1)).await;
        let truncated = log.truncate_after(Some(log_id(1, 1))).await;
        truncated.expect("the replica has not diverged");
        assert_eq!(terms(&mut log).await, [(0, 1), (1, 1), (2, 1), (3, 1)]);
        let overwritten = log.append(entries(2, 2..3, 100), IOFlushed::noop()).await;
        assert!(overwritten.is_err(), "now it has");
    });
}

/// openraft keeps a thousand of them while an apply waits.
#[test]
fn entries_that_wait_to_be_applied_hold_no_large_payloads() {
    once(async || {
        let mut log = GroupLog::new(open(&disk(1), 1), BUSY);
        append(&mut log, entries(1, 0..4, 1 << 20)).await;
        time::sleep(Duration::from_secs(1)).await;
        append(&mut log, entries(1, 4..8, 1 << 20)).await;
        let ahead: Vec<_> = log.entries_stream(0..8).await.collect().await;
        let bytes = ahead.iter().flatten().map(polyfs_raft::types::entry_bytes);
        assert_eq!(Vec::from_iter(bytes), [0; 8]);
    });
}
