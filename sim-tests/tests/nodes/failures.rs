//! What clients see when a leader is killed, paused or restarted at once, and when the quorum is lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft_rt::AsyncRuntime;
use polyfs_runtime_sim::SimAsync;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::GroupId;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::place::Ino;

use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::mount::Mount;
use crate::nodes::support::time::Instant;
use crate::nodes::support::{each, once, sample, time};

/// A fault in a minority shows as latency of at most this: an election, and a round in which mounts re-assert what they
/// hold (P8).
const GAP_MAX: Duration = Duration::from_secs(3);
/// A seed that takes longer, in simulated time, has hung.
const HUNG: Duration = Duration::from_secs(600);

/// Three nodes; node 1, the founder, leads everything.
async fn three(seed: u64) -> Cluster {
    let mut cluster = Cluster::bootstrap(seed).await;
    cluster.join().await;
    cluster.join().await;
    cluster.until_ok(3).await;
    cluster
}

/// A mount that writes and syncs one new file after another, and reads the other mount's latest file.
struct Writer {
    mount: Arc<Mount>,
    dir: Ino,
    label: &'static str,
}

impl Writer {
    /// Runs until stopped. Returns the number of files written and the longest latency.
    async fn work(self, stop: Arc<AtomicBool>) -> (usize, Duration) {
        let (mut written, mut longest) = (0, Duration::ZERO);
        while !stop.load(Ordering::Acquire) {
            let begin = Instant::now();
            let name = format!("{} {written}", self.label);
            let content = vec![7; if written % 2 == 0 { 100 } else { 40_000 }];
            self.mount.write(self.dir, &name, &content).await;
            self.mount.append_shared(self.dir, "shared", b"x").await;
            longest = longest.max(begin.elapsed());
            written += 1;
            time::sleep(Duration::from_millis(40)).await;
        }
        (written, longest)
    }
}

/// Runs mounts on nodes 2 and 3 during `disturb`, and returns the longest pause that either saw.
async fn longest_gap(
    cluster: &mut Cluster,
    disturb: impl AsyncFnOnce(&mut Cluster),
) -> (usize, Duration) {
    let mount = Arc::new(cluster.mount(2).await);
    let dir = mount.make_dir("dir").await;
    mount.write(dir, "shared", b"").await;
    let stop = Arc::new(AtomicBool::new(false));
    let mut works = Vec::new();
    for (node, label) in [(2, "two"), (3, "three")] {
        let mount = if node == 2 {
            Arc::clone(&mount)
        } else {
            Arc::new(cluster.mount(node).await)
        };
        let writer = Writer { mount, dir, label };
        works.push(SimAsync::spawn(writer.work(Arc::clone(&stop))));
    }
    time::sleep(Duration::from_secs(3)).await;
    disturb(cluster).await;
    time::sleep(Duration::from_secs(12)).await;
    stop.store(true, Ordering::Release);
    let (mut written, mut longest) = (0, Duration::ZERO);
    for work in works {
        let (count, gap) = work.await.expect("no write fails");
        written += count;
        longest = longest.max(gap);
    }
    let names = mount.names(dir).await;
    assert_eq!(names, written + 1, "every acknowledged file is there");
    (written, longest)
}

/// Runs a seed, which must terminate with no failed call and no pause above the bound.
async fn short_pause(what: &str, seed: u64, disturb: impl AsyncFnOnce(&mut Cluster)) -> Cluster {
    let run = async {
        let mut cluster = three(seed).await;
        let (written, longest) = longest_gap(&mut cluster, disturb).await;
        println!("seed {seed}: {what}: {written} files, longest gap {longest:?}");
        assert!(longest < GAP_MAX, "seed {seed}: a gap of {longest:?}");
        cluster
    };
    let ended = time::timeout(HUNG, run).await;
    ended.unwrap_or_else(|_| panic!("seed {seed}: {what}: it has no end"))
}

#[test]
fn a_killed_leader_is_a_short_pause() {
    each(sample(1..4, 1), async |seed| {
        let disturb = async |cluster: &mut Cluster| cluster.kill(1).await;
        short_pause("killed", seed, disturb).await;
    });
}

#[test]
fn a_leader_killed_and_restarted_at_once_is_a_short_pause() {
    each(sample(10..13, 1), async |seed| {
        let disturb = async |cluster: &mut Cluster| {
            cluster.kill(1).await;
            time::sleep(Duration::from_millis(200)).await;
            cluster.start(1).await;
        };
        let cluster = short_pause("restarted", seed, disturb).await;
        cluster.until_ok(3).await;
    });
}

#[test]
fn a_paused_leader_is_a_short_pause() {
    each(sample(20..23, 1), async |seed| {
        let disturb = async |cluster: &mut Cluster| {
            cluster.fabric.freeze(&name(1));
            time::sleep(Duration::from_secs(10)).await;
            cluster.fabric.thaw(&name(1));
        };
        let cluster = short_pause("stopped", seed, disturb).await;
        cluster.until_ok(3).await;
        for group in cluster.groups() {
            assert_eq!(cluster.assert_same(group).await, 3, "{group}");
        }
    });
}

/// The disk of node 1, which leads every group, stalls for 5 s.
async fn with_a_stalled_disk(seed: u64) {
    let disturb = async |cluster: &mut Cluster| {
        cluster.fabric.stall_disk(&name(1));
        time::sleep(Duration::from_secs(5)).await;
        for group in cluster.groups() {
            assert_ne!(cluster.leader(group), Some(1), "seed {seed}: {group}");
        }
        cluster.fabric.resume_disk(&name(1));
    };
    let cluster = short_pause("disk stood still", seed, disturb).await;
    cluster.until_ok(3).await;
}

/// P2: its group commits without its disk, so nothing else would end its leadership.
#[test]
fn a_leader_with_a_stalled_disk_is_replaced() {
    each(sample(50..53, 1), with_a_stalled_disk);
}

#[test]
fn a_lost_quorum_is_a_timely_error_and_service_resumes() {
    once(async || {
        let mut cluster = three(30).await;
        let mount = cluster.mount(3).await;
        let dir = mount.make_dir("dir").await;
        mount.write(dir, "before", b"before").await;
        cluster.kill(1).await;
        cluster.kill(2).await;
        let begin = Instant::now();
        let failed = mount.try_write(dir, "during", b"during").await;
        assert_eq!(failed, Err(FsError::Io));
        let took = begin.elapsed();
        assert!(
            took < Duration::from_secs(31),
            "the error came after {took:?}"
        );
        cluster.start(1).await;
        let begin = Instant::now();
        loop {
            if mount.try_write(dir, "after", b"after").await.is_ok() {
                break;
            }
            assert!(begin.elapsed() < Duration::from_secs(60), "service resumes");
        }
        println!(
            "error after {took:?}, service {:?} after the start",
            begin.elapsed()
        );
        assert_eq!(mount.read(dir, "before").await, &b"before"[..]);
        assert_eq!(mount.read(dir, "after").await, &b"after"[..]);
        cluster.start(2).await;
        cluster.until_ok(3).await;
    });
}

/// P8: a master that receives no heartbeats at all expires no session.
#[test]
fn an_outage_of_the_whole_network_ends_no_session() {
    once(async || {
        let mut cluster = three(60).await;
        // A mount on the master's node would go on renewing its session.
        let master = cluster.leader(GroupId::MASTER).expect("there is one");
        let (host, third) = (master % 3 + 1, (master + 1) % 3 + 1);
        let mount = cluster.mount(host).await;
        // The only session of a volume would be retained anyway.
        let _other = cluster.mount(host).await;
        let dir = mount.make_dir("dir").await;
        let living = |cluster: &Cluster| {
            let node = cluster.leader(GroupId::MASTER).expect("there is one");
            let sessions = cluster.state(node).sessions;
            let living = sessions.into_iter().filter(|(_, session)| !session.ended);
            living.map(|(id, _)| id).collect::<Vec<_>>()
        };
        let before = living(&cluster);
        assert_eq!(before.len(), 2);
        let wires = [(1, 2), (1, 3), (2, 3)];
        for (a, b) in wires {
            cluster.fabric.cut(&name(a), &name(b), true);
        }
        cluster.kill(third).await;
        time::sleep(Duration::from_secs(20)).await;
        // A restarted voter begins no election at first, so the master keeps its term and its timers.
        cluster.fabric.heal(&name(master), &name(third));
        cluster.start(third).await;
        time::sleep(Duration::from_secs(3)).await;
        assert_eq!(cluster.leader(GroupId::MASTER), Some(master));
        for (a, b) in wires {
            cluster.fabric.heal(&name(a), &name(b));
        }
        time::sleep(Duration::from_secs(15)).await;
        mount.write(dir, "after", b"after").await;
        assert_eq!(living(&cluster), before);
    });
}

#[test]
fn followers_whose_logs_hang_still_acknowledge_heartbeats() {
    once(async || {
        let cluster = three(61).await;
        let master = cluster.leader(GroupId::MASTER).expect("there is one");
        let replica = cluster.nodes[&master].replica(GroupId::MASTER);
        let replica = replica.expect("it leads");
        let followers = [master % 3 + 1, (master + 1) % 3 + 1].map(name);
        for follower in &followers {
            cluster
                .fabric
                .stall_lane(follower, polyfs_net::runtime::Lane::Log);
        }
        let check = async {
            time::sleep(Duration::from_secs(4)).await;
            assert!(replica.hears_majority(), "the leader has lost its quorum");
            for follower in &followers {
                cluster.fabric.resume_disk(follower);
            }
        };
        // The entry of the new session waits for those logs.
        futures::future::join(cluster.mount(master), check).await;
    });
}

/// A master whose replica of group 0 is destroyed steps down and finds the new master.
#[test]
fn a_former_master_finds_its_successor() {
    once(async || {
        let cluster = three(70).await;
        let master = cluster.leader(GroupId::MASTER).expect("there is one");
        let node = &cluster.nodes[&master];
        let replica = node.replica(GroupId::MASTER).expect("it leads").id();
        let destroyed = node.destroy_replica(GroupId::MASTER, replica).await;
        destroyed.expect("the disk works");
        time::sleep(Duration::from_secs(10)).await;
        let reply = node.ask_master(MasterRequest::Stats).await;
        assert!(matches!(reply, Some(MasterReply::Stats(_))), "{reply:?}");
    });
}
