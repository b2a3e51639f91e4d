//! Large transfers over a path with limited bandwidth and a long round trip.

use std::time::Duration;

use bytes::Bytes;
use polyfs_client::LinkSample;
use polyfs_client::port::{CallId, Input};
use polyfs_schema::attr::FileKind;
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::{CALL_DEADLINE, PROGRESS_ROUND, WRITE_BACK_BYTES_MAX};
use polyfs_schema::place::Ino;
use polyfs_schema::request::Space;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{Call, Handle, OpenFlags, Reply};

use super::cluster::{Cluster, ROOT, kind_of};
use super::content::{create, start_sync, write};
use super::harness::Net;

const MIB: u64 = 1 << 20;
const SECOND: Duration = Duration::from_secs(1);

/// One queue that all payloads pass through. Other messages overtake them.
#[derive(Default)]
pub(super) struct Bottleneck {
    /// Zero is unlimited.
    bytes_per_second: u64,
    /// A request takes two: to the leader, and from there to a follower.
    pub round_trip: Duration,
    free_at: Instant,
    carried: u64,
}

impl Bottleneck {
    /// The delay of a request or a response.
    pub(super) fn carry(&mut self, now: Instant, payload: &Bytes) -> Duration {
        let bytes = payload.len() as u64;
        if bytes == 0 || self.bytes_per_second == 0 {
            return self.round_trip;
        }
        self.carried += bytes;
        self.free_at = self.free_at.max(now)
            + Duration::from_nanos(bytes * 1_000_000_000 / self.bytes_per_second);
        self.free_at.since(now) + self.round_trip
    }
}

fn shaped(megabits: u64, round_trip_millis: u64) -> (Net, (Ino, Handle)) {
    let mut net = Net::with(1, 1, Cluster::new(), WRITE_BACK_BYTES_MAX);
    let round_trip = Duration::from_millis(round_trip_millis);
    net.bottleneck.bytes_per_second = megabits * 125_000;
    net.bottleneck.round_trip = round_trip;
    net.clients[0].use_reliable_transport();
    observe(&mut net, 0);
    let file = create(&mut net, 0);
    (net, file)
}

fn observe(net: &mut Net, transferred: u64) {
    let (now, round_trip) = (net.both(), net.bottleneck.round_trip);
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

fn finish(net: &mut Net, call: CallId) -> Reply {
    assert!(net.run_until(1000 * SECOND, |net| net.outcomes.contains_key(&(0, call))));
    net.outcomes[&(0, call)].clone().unwrap()
}

fn copy(net: &mut Net, (ino, handle): (Ino, Handle), mebibytes: u64) {
    for number in 0..mebibytes {
        let data = Bytes::from(vec![number as u8; MIB as usize]);
        let call = net.start(
            0,
            Call::Write {
                ino,
                handle,
                offset: None,
                data,
                mapped: false,
            },
        );
        finish(net, call);
    }
}

fn fsync(net: &mut Net, ino: Ino) {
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
        let began = net.now;
        copy(&mut net, file, mebibytes);
        fsync(&mut net, file.0);
        assert_eq!(net.bottleneck.carried, mebibytes * MIB);
        assert_eq!(net.cluster.inodes[&file.0].attr.size, mebibytes * MIB);
        for (name, bytes) in &net.cluster.chunks {
            assert!(*bytes == vec![name.number as u8; MIB as usize]);
        }
        let ideal = (mebibytes * MIB) as f64 / net.bottleneck.bytes_per_second as f64;
        let share = ideal / net.now.since(began).as_secs_f64();
        std::println!("{megabits} Mbit/s, {millis} ms: {share:.2} of the link");
        assert!(share >= 0.8);
    }
}

#[test]
fn a_writer_is_slowed_to_the_commit_rate() {
    let (mut net, file) = shaped(10, 40);
    copy(&mut net, file, 60);
    let written = net.now;
    fsync(&mut net, file.0);
    assert!(net.now.since(written) < 20 * SECOND);
}

#[test]
fn read_ahead_is_requested_once_and_outlasts_the_timeout() {
    let (mut net, (ino, handle)) = shaped(2, 40);
    copy(&mut net, (ino, handle), 16);
    fsync(&mut net, ino);
    let (began, size) = (net.now, MIB as u32);
    let reads: [_; 16] = core::array::from_fn(|number| {
        net.start(
            0,
            Call::Read {
                ino,
                handle,
                offset: number as u64 * MIB,
                size,
            },
        )
    });
    for (number, read) in reads.into_iter().enumerate() {
        assert!(finish(&mut net, read) == Reply::Data(vec![number as u8; MIB as usize].into()));
    }
    assert!(net.now.since(began) > 2 * CALL_DEADLINE);
    assert_eq!(net.bottleneck.carried, 32 * MIB);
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

#[test]
fn a_write_follows_a_silent_leaders_successor() {
    let (mut net, file) = shaped(1000, 0);
    copy(&mut net, file, 1);
    fsync(&mut net, file.0);
    let place = net.cluster.chunks.keys().next().unwrap().place();
    let old = net.line(Space::Data, place).leader;
    // Only data regions fail over in this test.
    let new = Some(NodeId(3));
    for line in net
        .cluster
        .lines
        .iter_mut()
        .filter(|it| it.space == Space::Meta)
    {
        line.leader = new;
    }
    net.cluster.map_for_clients = net.cluster.lines.clone();
    copy(&mut net, file, 1);
    fsync(&mut net, file.0);
    net.dead = old;
    copy(&mut net, file, 1);
    let call = start_sync(&mut net, file.0);
    net.pass(2 * SECOND);
    net.cluster
        .lines
        .iter_mut()
        .for_each(|line| line.leader = new);
    let elected = net.now;
    finish(&mut net, call);
    assert!(net.now.since(elected) < SECOND / 4);
    assert_eq!(
        net.bottleneck.carried,
        4 * MIB,
        "the last write went to each leader once"
    );
}

#[test]
fn a_slow_unmount_reports_progress_to_a_recall_and_saves_everything() {
    let (mut net, file) = shaped(2, 40);
    copy(&mut net, file, 16);
    net.input(0, Input::Unmount);
    for round in 1..=3 {
        let recall = net
            .cluster
            .flush(polyfs_schema::ids::SessionId(1), file.0, round);
        net.input(
            0,
            Input::Recall {
                node: NodeId(1),
                recall,
            },
        );
        net.pass(5 * SECOND);
    }
    assert_eq!(net.cluster.flushed, [PROGRESS_ROUND; 2]);
    assert!(net.run_until(100 * SECOND, |net| net.gone == [0]));
    assert_eq!(net.cluster.inodes[&file.0].attr.size, 16 * MIB);
}

#[test]
fn a_commit_waits_neither_for_the_buffer_nor_for_the_window_of_a_copy() {
    const COMMIT_BYTES: usize = 128 << 10;
    let (mut net, copied) = shaped(10, 2);
    let create = Call::Create {
        dir: ROOT,
        name: b"log".to_vec(),
        new: kind_of(FileKind::Regular),
        flags: OpenFlags::READ_WRITE,
    };
    let Ok(Reply::Created(attr, handle)) = net.call(0, create) else {
        panic!("not created");
    };
    // This fills the initial buffer. Its first MiB takes 840 ms.
    copy(&mut net, copied, 32);
    net.pass(SECOND / 10);
    let (began, carried) = (net.now, net.bottleneck.carried);
    write(&mut net, 0, (attr.ino, handle), 0, &vec![1; COMMIT_BYTES]);
    assert!(net.now.since(began) < SECOND / 10, "the write waited");
    start_sync(&mut net, attr.ino);
    net.pass(SECOND / 10);
    assert_eq!(net.bottleneck.carried - carried, COMMIT_BYTES as u64);
}
