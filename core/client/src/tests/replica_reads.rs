//! Reads from a follower on the mount's machine.

use alloc::vec;
use core::time::Duration;

use polyfs_schema::level::Level;
use polyfs_schema::limits::CLIENT_RETRY;

use super::real::ROOT;
use super::replicated::{FOLLOWER, File, Follower, LEADER, READER, ROUND_TRIP, Replicated, WRITER};

/// The reader has read a file once.
fn after_first_read(level: Level) -> (Replicated, File) {
    let mut net = Replicated::new(level);
    net.clients[READER].set_local_nodes(vec![FOLLOWER]);
    let ino = net.create(ROOT, "f", &[b'a'; 9000]);
    let file = net.open(READER, ino, true);
    assert_eq!(reads(&mut net, file, 1, "a"), [1, 0]);
    (net, file)
}

/// The requests that so many reads send to the leader and to the follower.
fn reads(net: &mut Replicated, file: File, count: usize, expected: &str) -> [usize; 2] {
    net.sent.clear();
    for _ in 0..count {
        assert_eq!(net.read(file, 1), expected);
    }
    net.sent.retain(|(_, body)| body.chunk_read().is_some());
    [LEADER, FOLLOWER].map(|node| net.sent.iter().filter(|it| it.0 == node).count())
}

#[test]
fn only_the_first_read_under_a_lease_leaves_the_machine() {
    let (mut net, file) = after_first_read(Level::BATCHES);
    assert_eq!(reads(&mut net, file, 50, "a"), [0, 50]);
    net.write(file, b"b");
    assert_eq!(net.sent.iter().filter(|it| it.0 == FOLLOWER).count(), 50);
    assert_eq!(reads(&mut net, file, 50, "b"), [0, 50]);
    net.clients[READER].set_local_nodes(vec![FOLLOWER, LEADER]);
    assert_eq!(reads(&mut net, file, 5, "b"), [5, 0]);
}

#[test]
fn older_levels_read_from_the_leader() {
    let (mut net, file) = after_first_read(Level::VOLUMES);
    assert_eq!(reads(&mut net, file, 5, "a"), [5, 0]);
}

#[test]
fn a_follower_that_lacks_a_write_refuses_and_is_rarely_retried() {
    for mount in [READER, WRITER] {
        let (mut net, file) = after_first_read(Level::BATCHES);
        net.lag();
        let written = net.open(mount, file.1, true);
        net.write(written, b"b");
        let start = net.now.mono;
        assert_eq!(reads(&mut net, file, 1000, "b"), [1000, 6]);
        assert!(net.now.mono.since(start) < ROUND_TRIP * 1020);
        net.follower = Follower::Current;
        net.pass(Duration::from_secs(1));
        assert_eq!(reads(&mut net, file, 5, "b"), [0, 5]);
    }
}

#[test]
fn a_failed_local_node_costs_at_most_one_timeout() {
    for (follower, tries, lost) in [
        (Follower::Hung, 1, CLIENT_RETRY),
        (Follower::Down, 6, Duration::ZERO),
    ] {
        let (mut net, file) = after_first_read(Level::BATCHES);
        net.follower = follower;
        let start = net.now.mono;
        assert_eq!(reads(&mut net, file, 1000, "a"), [1000, tries]);
        assert!(net.now.mono.since(start) < ROUND_TRIP * 1020 + lost);
    }
}
