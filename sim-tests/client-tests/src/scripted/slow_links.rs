//! Large transfers over a path with limited bandwidth and a long round trip.

use std::time::Duration;

use bytes::Bytes;
use polyfs_client::LinkSample;
use polyfs_client::port::{CallId, Input};
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::{CALL_DEADLINE, PROGRESS_ROUND, WRITE_BACK_BYTES_MAX};
use polyfs_schema::place::Ino;
use polyfs_schema::request::{RecallKind, Space};
use polyfs_schema::vfs::Reply;

use super::script::{SECOND, create, forge_recall, start_sync, write};
use crate::calls::{self, File};
use crate::cluster::{Cluster, Config, ROOT};

const MIB: u64 = 1 << 20;

fn shaped(megabits: u64, round_trip_millis: u64) -> (Cluster, File) {
    let mut net = Cluster::new(Config {
        write_back_bytes_max: WRITE_BACK_BYTES_MAX,
        ..Config::seeded(1, 1)
    });
    let round_trip = Duration::from_millis(round_trip_millis);
    net.network.bottleneck.bytes_per_second = megabits * 125_000;
    net.network.bottleneck.round_trip = round_trip;
    net.clients[0].use_reliable_transport();
    observe(&mut net, 0);
    let file = create(&mut net, 0);
    (net, file)
}

fn observe(net: &mut Cluster, transferred: u64) {
    let (now, round_trip) = (net.now, net.network.bottleneck.round_trip);
    for node in (1..=3).map(NodeId) {
        net.clients[0].observe_link(
            now,
            LinkSample {
                node,
                round_trip,
                transferred,
            },
        );
    }
}

fn finish(net: &mut Cluster, call: CallId) -> Reply {
    assert!(net.finishes_within(1000 * SECOND, call));
    net.outcome(call).unwrap().unwrap()
}

fn copy(net: &mut Cluster, (ino, handle): File, mebibytes: u64) {
    for number in 0..mebibytes {
        let data = Bytes::from(vec![number as u8; MIB as usize]);
        let call = net.start(calls::write((ino, handle), None, data));
        finish(net, call);
    }
}

fn fsync(net: &mut Cluster, ino: Ino) {
    let call = start_sync(net, ino);
    finish(net, call);
}

#[test]
fn a_copy_is_sent_once_and_fills_the_link() {
    for (megabits, millis, mebibytes) in [
        (1, 2, 8),
        (10, 2, 50),
        (10, 300, 50),
        (100, 2, 100),
        (100, 300, 250),
    ] {
        let (mut net, file) = shaped(megabits, millis);
        let began = net.now.mono;
        copy(&mut net, file, mebibytes);
        fsync(&mut net, file.0);
        assert_eq!(net.network.bottleneck.carried, mebibytes * MIB);
        assert_eq!(net.inode(file.0).size, mebibytes * MIB);
        for (name, bytes) in net.chunks() {
            assert!(bytes == vec![name.number as u8; MIB as usize]);
        }
        let ideal = (mebibytes * MIB) as f64 / net.network.bottleneck.bytes_per_second as f64;
        let share = ideal / net.now.mono.since(began).as_secs_f64();
        std::println!("{megabits} Mbit/s, {millis} ms: {share:.2} of the link");
        assert!(share >= 0.8);
    }
}

/// No request is stuck, since each makes progress.
#[test]
fn an_fsync_that_trickles_is_reported_within_ten_seconds() {
    let (mut net, file) = shaped(10, 2);
    copy(&mut net, file, 20);
    let call = start_sync(&mut net, file.0);
    for second in 1..=9 {
        net.pass(SECOND);
        net.input(Input::Tick);
        let troubles = net.clients[0].troubles();
        assert!(!net.has_finished(call));
        assert_eq!(troubles.is_empty(), second < 8, "{second} s: {troubles:?}");
        assert!(troubles.iter().all(|it| !it.is_read), "it is no outage");
    }
    finish(&mut net, call);
    assert_eq!(net.clients[0].troubles(), []);
}

#[test]
fn a_writer_is_slowed_to_the_commit_rate() {
    let (mut net, file) = shaped(10, 40);
    copy(&mut net, file, 60);
    let written = net.now.mono;
    fsync(&mut net, file.0);
    assert!(net.now.mono.since(written) < 20 * SECOND);
}

#[test]
fn read_ahead_is_requested_once_and_outlasts_the_timeout() {
    let (mut net, (ino, handle)) = shaped(2, 40);
    copy(&mut net, (ino, handle), 16);
    fsync(&mut net, ino);
    let (began, size) = (net.now.mono, MIB as u32);
    let reads: [_; 16] = core::array::from_fn(|number| {
        net.start(calls::read((ino, handle), number as u64 * MIB, size))
    });
    for (number, read) in reads.into_iter().enumerate() {
        assert!(finish(&mut net, read) == Reply::Data(vec![number as u8; MIB as usize].into()));
    }
    assert!(net.now.mono.since(began) > 2 * CALL_DEADLINE);
    assert_eq!(net.network.bottleneck.carried, 32 * MIB);
}

#[test]
fn bytes_of_an_unfinished_write_count_as_progress() {
    let (mut net, file) = shaped(1, 2);
    net.clients[0].set_timeout(Some(2 * SECOND));
    copy(&mut net, file, 1);
    let call = start_sync(&mut net, file.0);
    for second in 1..10 {
        net.pass(SECOND);
        observe(&mut net, second);
    }
    assert_eq!(finish(&mut net, call), Reply::Done);
}

/// The leader of the data regions has just stopped responding.
fn with_silent_leader() -> (Cluster, File) {
    let (mut net, file) = shaped(1000, 0);
    copy(&mut net, file, 1);
    fsync(&mut net, file.0);
    let place = net.chunks().next().unwrap().0.place();
    let old = net.region(net.group_at(Space::Data, place)).node;
    // Only data regions fail over in this test.
    net.move_leaders(|space, it| if space == Space::Meta { NodeId(3) } else { it });
    net.publish_map();
    copy(&mut net, file, 1);
    fsync(&mut net, file.0);
    net.faults.dead = old;
    (net, file)
}

#[test]
fn a_write_follows_a_silent_leaders_successor() {
    let (mut net, file) = with_silent_leader();
    copy(&mut net, file, 1);
    let call = start_sync(&mut net, file.0);
    net.pass(2 * SECOND);
    net.move_leaders(|_, _| NodeId(3));
    let elected = net.now.mono;
    finish(&mut net, call);
    assert!(net.now.mono.since(elected) < SECOND / 4);
    assert_eq!(
        net.network.bottleneck.carried,
        4 * MIB,
        "the last write went to each leader once"
    );
}

#[test]
fn a_write_to_a_leader_that_ignores_probes_waits_for_no_timeout() {
    let (mut net, file) = with_silent_leader();
    let silent = net.faults.dead;
    net.move_leaders(|space, it| silent.filter(|_| space == Space::Data).unwrap_or(it));
    net.publish_map();
    copy(&mut net, file, 1);
    start_sync(&mut net, file.0);
    let Ok(Reply::Created(attr, handle)) = net.call(calls::create(ROOT, "second")) else {
        panic!("not created");
    };
    net.pass(2 * SECOND);
    let carried = net.network.bottleneck.carried;
    copy(&mut net, (attr.ino, handle), 1);
    let call = start_sync(&mut net, attr.ino);
    assert!(net.run_until(SECOND, |it| it.network.bottleneck.carried > carried));
    net.pass(SECOND / 20);
    net.move_leaders(|_, _| NodeId(3));
    let elected = net.now.mono;
    finish(&mut net, call);
    assert!(net.now.mono.since(elected) < SECOND / 3);
}

/// A node can announce that it has become the leader only on a route that a frame has given it.
#[test]
fn a_busy_mount_sends_a_few_lease_frames_to_followers() {
    let (mut net, _) = shaped(1000, 0);
    net.pass(SECOND);
    net.trace.frames.clear();
    net.pass(8 * SECOND);
    let frames_to = |node| net.trace.frames.iter().filter(|it| it.0 == node).count();
    let mut counts = [1, 2, 3].map(frames_to);
    counts.sort_unstable();
    assert_eq!((counts[0], counts[2]), (2, 16));
}

#[test]
fn a_slow_unmount_reports_progress_to_a_recall_and_saves_everything() {
    let (mut net, file) = shaped(2, 40);
    copy(&mut net, file, 16);
    net.input(Input::Unmount);
    for round in 1..=3 {
        forge_recall(&mut net, file.0, RecallKind::Flush, round);
        net.pass(5 * SECOND);
    }
    assert_eq!(net.trace.flushed_rounds(), [PROGRESS_ROUND; 2]);
    assert!(net.run_until(100 * SECOND, |net| net.trace.has_unmounted));
    assert_eq!(net.inode(file.0).size, 16 * MIB);
}

#[test]
fn a_commit_waits_neither_for_the_buffer_nor_for_the_window_of_a_copy() {
    const COMMIT_BYTES: usize = 128 << 10;
    let (mut net, copied) = shaped(10, 2);
    let create = calls::create(ROOT, "log");
    let Ok(Reply::Created(attr, handle)) = net.call(create) else {
        panic!("not created");
    };
    // This fills the initial buffer. Its first MiB takes 840 ms.
    copy(&mut net, copied, 32);
    net.pass(SECOND / 10);
    let (began, carried) = (net.now.mono, net.network.bottleneck.carried);
    write(&mut net, 0, (attr.ino, handle), 0, &vec![1; COMMIT_BYTES]);
    assert!(net.now.mono.since(began) < SECOND / 10, "the write waited");
    start_sync(&mut net, attr.ino);
    net.pass(SECOND / 10);
    assert_eq!(
        net.network.bottleneck.carried - carried,
        COMMIT_BYTES as u64
    );
}
