//! Reads from a follower: one on the mount's machine, or any if the leader is slow.

use std::time::Duration;

use polyfs_schema::level::Level;
use polyfs_schema::limits::{CHUNK_BYTES, CLIENT_RETRY};

use super::{
    Descriptor, READER, ROUND_TRIP, WRITER, create, open, read, sent_by_reader, start, write,
};
use crate::calls;
use crate::cluster::{Cluster, FOLLOWER, Follower, LEADER, ROOT};

/// The reader has read a file once.
fn after_first_read() -> (Cluster, Descriptor) {
    let mut cluster = start(Level::BASE);
    cluster.clients[READER].set_local_nodes(vec![FOLLOWER]);
    let ino = create(&mut cluster, ROOT, "f", &[b'a'; 9000]);
    let file = open(&mut cluster, READER, ino, true);
    assert_eq!(reads(&mut cluster, file, 1, "a"), [1, 0]);
    (cluster, file)
}

/// The requests that so many reads send to the leader and to the follower.
fn reads(cluster: &mut Cluster, file: Descriptor, count: usize, expected: &str) -> [usize; 2] {
    cluster.trace.sent.clear();
    for _ in 0..count {
        assert_eq!(read(cluster, file, 1), expected);
    }
    sent_reads(cluster)
}

/// The traced reads that went to the leader and to the follower.
pub(super) fn sent_reads(cluster: &mut Cluster) -> [usize; 2] {
    cluster
        .trace
        .sent
        .retain(|it| it.body.chunk_read().is_some());
    [LEADER, FOLLOWER].map(|node| sent_by_reader(cluster).filter(|it| it.node == node).count())
}

#[test]
fn only_the_first_read_under_a_lease_leaves_the_machine() {
    let (mut cluster, file) = after_first_read();
    assert_eq!(reads(&mut cluster, file, 50, "a"), [0, 50]);
    write(&mut cluster, file, b"b");
    assert_eq!(
        sent_by_reader(&cluster)
            .filter(|it| it.node == FOLLOWER)
            .count(),
        50
    );
    assert_eq!(reads(&mut cluster, file, 50, "b"), [0, 50]);
    cluster.clients[READER].set_local_nodes(vec![FOLLOWER, LEADER]);
    assert_eq!(reads(&mut cluster, file, 5, "b"), [5, 0]);
}

#[test]
fn a_follower_that_lacks_a_write_refuses_and_is_rarely_retried() {
    for mount in [READER, WRITER] {
        let (mut cluster, file) = after_first_read();
        cluster.stall_follower();
        let written = open(&mut cluster, mount, file.1.0, true);
        write(&mut cluster, written, b"b");
        let start = cluster.now.mono;
        assert_eq!(reads(&mut cluster, file, 1000, "b"), [1000, 6]);
        assert!(cluster.now.mono.since(start) < ROUND_TRIP * 1020);
        cluster.faults.follower = Follower::Current;
        cluster.pass(Duration::from_secs(1));
        assert_eq!(reads(&mut cluster, file, 5, "b"), [0, 5]);
    }
}

#[test]
fn a_failed_local_node_costs_at_most_one_timeout() {
    for (follower, tries, lost) in [
        (Follower::Hung, 1, CLIENT_RETRY),
        (Follower::Down, 6, Duration::ZERO),
    ] {
        let (mut cluster, file) = after_first_read();
        cluster.faults.follower = follower;
        let start = cluster.now.mono;
        assert_eq!(reads(&mut cluster, file, 1000, "a"), [1000, tries]);
        assert!(cluster.now.mono.since(start) < ROUND_TRIP * 1020 + lost);
    }
}

/// The first read under a lease has no log position, so the mount must get one without reading.
#[test]
fn a_read_that_hangs_at_the_leader_is_repeated_at_a_current_follower() {
    for lags in [false, true] {
        let mut cluster = start(Level::BASE);
        let ino = create(&mut cluster, ROOT, "f", &[b'a'; 9000]);
        if lags {
            cluster.stall_follower();
        }
        let written = open(&mut cluster, WRITER, ino, true);
        write(&mut cluster, written, b"b");
        let (_, file) = open(&mut cluster, READER, ino, false);
        cluster
            .network
            .hold(|it| it.body().is_some_and(|it| it.chunk_read().is_some()));
        cluster.trace.sent.clear();
        let call = cluster.start_on(READER, calls::read(file, 0, 1));
        cluster.pass(CLIENT_RETRY - ROUND_TRIP);
        assert_eq!(sent_reads(&mut cluster), [1, 0]);
        cluster.pass(CLIENT_RETRY);
        assert_eq!(
            cluster.has_finished(call),
            !lags,
            "the read is not repeated, or is stale"
        );
        cluster.faults.follower = Follower::Current;
        cluster.pass(CLIENT_RETRY * 4);
        assert!(cluster.has_finished(call));
        assert_eq!(calls::data(cluster.finish(call)), "b");
        assert_eq!(sent_reads(&mut cluster)[0], 1);
    }
}

/// Writes "bb" at each offset, and syncs once.
fn commit(cluster: &mut Cluster, (mount, file): Descriptor, offsets: &[u64]) {
    for offset in offsets {
        let write = calls::write(file, Some(*offset), "bb".into());
        cluster.call_on(mount, write).unwrap();
    }
    cluster
        .call_on(mount, calls::fsync(file.0, Some(file.1)))
        .unwrap();
}

fn byte_at(cluster: &mut Cluster, (mount, file): Descriptor, offset: u64) -> u8 {
    calls::data(cluster.call_on(mount, calls::read(file, offset, 1)))[0]
}

#[test]
fn reads_between_commits_stay_on_a_follower_that_is_one_commit_behind() {
    let (mut cluster, file) = after_first_read();
    for round in 0..100 {
        cluster.stall_follower();
        commit(&mut cluster, file, &[5000 + round * 2]);
        // The follower refuses this read, which must not divert the others.
        assert_eq!(byte_at(&mut cluster, file, 5000 + round * 2), b'b');
        assert_eq!(reads(&mut cluster, file, 4, "a"), [0, 4]);
    }
}

#[test]
fn exactly_the_written_bytes_are_read_from_the_leader() {
    for offsets in [
        &[10][..],
        &[10, 8000],
        &[10, 8000, CHUNK_BYTES + 20],
        &[CHUNK_BYTES - 1],
    ] {
        let (mut cluster, file) = after_first_read();
        write(&mut cluster, file, &vec![b'a'; (1 << 20) + 100]);
        cluster.stall_follower();
        commit(&mut cluster, file, offsets);
        cluster.trace.sent.clear();
        for offset in offsets {
            let around = [0, 1, 2, 3].map(|it| byte_at(&mut cluster, file, offset - 1 + it));
            assert_eq!(&around, b"abba");
        }
        assert_eq!(sent_reads(&mut cluster)[0], 2 * offsets.len());
    }
}

#[test]
fn a_write_stays_visible_after_many_later_ones() {
    let (mut cluster, file) = after_first_read();
    cluster.stall_follower();
    commit(&mut cluster, file, &[0]);
    for _ in 0..100 {
        commit(&mut cluster, file, &[5000]);
        assert_eq!(byte_at(&mut cluster, file, 0), b'b');
    }
}

#[test]
fn one_position_serves_all_leases_that_were_granted_before_it() {
    let (mut cluster, _) = after_first_read();
    let files = ["g", "h", "i"].map(|name| {
        let ino = create(&mut cluster, ROOT, name, &[b'a'; 9000]);
        let file = open(&mut cluster, READER, ino, false);
        // A read at the end needs the lease, but no data.
        cluster
            .call_on(READER, calls::read(file.1, 9000, 1))
            .unwrap();
        file
    });
    let sent = files.map(|file| reads(&mut cluster, file, 1, "a"));
    assert_eq!(sent, [[1, 0], [0, 1], [0, 1]]);
}
