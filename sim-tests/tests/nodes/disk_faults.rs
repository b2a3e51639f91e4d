//! Corrupt, failing and full disks: a node reports the fault and serves no wrong byte, and the others continue (P1,
//! P10).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use openraft_rt::watch::WatchReceiver;
use polyfs_memory_disk::{MemoryDir, Rng};
use polyfs_net::runtime::Runtime as _;
use polyfs_net::wire::Reply;
use polyfs_raft::health::NodeFailure;
use polyfs_raft::identity;
use polyfs_raft::machines;
use polyfs_raft::state::Machine;
use polyfs_raft::store::Store;
use polyfs_raft::types::GroupCommand;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::ids::{ClusterId, GroupId, NodeId, ReplicaId};
use polyfs_schema::request::{Answer, ContentOp, MetaOp, Refusal, RequestBody, Space};
use polyfs_server::node::{Node, NodeError, ReplicaStatus};
use polyfs_store::wal::LogConfig;

use crate::nodes::support::cluster::{Cluster, leave_free, name, store_config};
use crate::nodes::support::images::PlainImages as _;
use crate::nodes::support::masterless::*;
use crate::nodes::support::{Fabric, data_dir, disk, each, once, restarted, sample, time};

const REPLICA: ReplicaId = ReplicaId(11);

/// Starts a standalone node. The error is its message.
pub(crate) async fn open(dir: &MemoryDir) -> Result<Node<SimRuntime>, String> {
    let host = Fabric::default().host("m1");
    let dir = data_dir(dir);
    let opened = Store::open(&host, Arc::clone(&dir), store_config()).await;
    let mut store = opened.map_err(|error| error.to_string())?;
    if store.identity.member.is_none() {
        store.identity.member = Some((ClusterId(1), NodeId(1)));
        identity::write(&*dir, &store.identity).map_err(|error| error.to_string())?;
    }
    let machines = Arc::new(|group: GroupId| match group {
        GROUP => Arc::new(Puts) as Arc<dyn Machine>,
        group => machines::of_group(group),
    });
    let started = Node::start(host, store, "m1:0", machines).await;
    started.map_err(|error| error.to_string())
}

/// A standalone node with one group and some content.
pub(crate) async fn alone(seed: u64) -> (MemoryDir, Node<SimRuntime>) {
    let dir = disk(seed);
    let node = open(&dir).await.expect("a new node starts");
    let made = node.create_replica(GROUP, REPLICA, |_| Ok(())).await;
    let replica = made.expect("a replica is made");
    let members = BTreeMap::from([(REPLICA.0, ())]);
    replica.raft().initialize(members).await.expect("it is new");
    for key in 0..30 {
        put(&node, key, key * 3).await.expect("the disk works");
    }
    (dir, node)
}

async fn put(node: &Node<SimRuntime>, key: u64, value: u64) -> Result<(), String> {
    let payload: Bytes = match key % 3 {
        0 => Bytes::new(),
        1 => vec![7; 5000].into(),
        _ => vec![9; 100_000].into(),
    };
    let command = GroupCommand::new(&Put { key, value }, payload);
    for _ in 0..200 {
        let Some(replica) = node.replica(GROUP) else {
            return Err("no replica".into());
        };
        let raft = replica.raft();
        let written = raft.client_write(command.clone());
        match time::timeout(Duration::from_secs(2), written).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(_)) if node.health().ended().is_none() => {}
            Ok(Err(error)) => return Err(error.to_string()),
            Err(_) => return Err("no answer".into()),
        }
        time::sleep(Duration::from_millis(20)).await;
    }
    Err("never taken".into())
}

/// Reads everything back, which must return the written data or an error.
pub(crate) async fn check(node: &Node<SimRuntime>) -> Result<(), String> {
    for _ in 0..200 {
        let applied = node.status().replicas.first().map(|r| (r.applied, r.last));
        if applied.is_some_and(|(applied, last)| applied == last && applied.is_some()) {
            break;
        }
        if let Some(end) = node.health().ended() {
            return Err(end.to_string());
        }
        time::sleep(Duration::from_millis(20)).await;
    }
    let replica = node.replica(GROUP).ok_or("it is gone")?;
    for key in 0..30 {
        let read = replica.state().read(|kv| {
            let value = kv.get(&put_key(key))?;
            Ok((value, kv.read_chunk(&chunk(key), 0, 100_000)?))
        });
        let (value, bytes) = read.map_err(|error| error.to_string())?;
        let expected = (key * 3).to_be_bytes().to_vec();
        assert_eq!(value, Some(expected), "a wrong value is served for {key}");
        match key % 3 {
            0 => assert_eq!(bytes, None),
            1 => assert!(
                bytes.is_some_and(|b| b[..5000] == [7; 5000] && b[5000..].iter().all(|b| *b == 0))
            ),
            _ => assert!(bytes.is_some_and(|b| b[..] == [9; 100_000])),
        }
    }
    Ok(())
}

/// Stops the node, and returns its disk after a power cut.
pub(crate) async fn stopped(dir: &MemoryDir, node: Node<SimRuntime>, seed: u64) -> MemoryDir {
    node.checkpoint().await.expect("the disk works");
    time::sleep(Duration::from_millis(50)).await;
    node.stop().await;
    restarted(dir, seed)
}

#[test]
fn a_single_node_reports_bit_rot_or_serves_correct_data() {
    once(async || {
        let (dir, node) = alone(1).await;
        let dir = stopped(&dir, node, 2).await;
        let images: BTreeMap<String, Vec<u8>> = polyfs_store::disk::Dir::list(&dir)
            .expect("it lists")
            .into_iter()
            .filter(|name| name != "ballast")
            .map(|name| (name.clone(), dir.image(&name)))
            .collect();
        let mut rng = Rng::new(3);
        let mut told: BTreeMap<String, u32> = BTreeMap::new();
        for (name, image) in &images {
            // Only non-zero bytes are known to be in use.
            let full: Vec<usize> = (0..image.len()).filter(|at| image[*at] != 0).collect();
            for _ in 0..30 {
                let rotten = disk(4);
                for (name, image) in &images {
                    rotten.put_image(name, image.clone());
                }
                let at = full[rng.below_len(full.len())];
                rotten.flip(name, at, 1 << rng.below(8));
                let outcome = match open(&rotten).await {
                    Ok(node) => {
                        let checked = check(&node).await;
                        time::sleep(Duration::from_millis(300)).await;
                        if checked.is_err() {
                            let end = node.health().ended();
                            assert!(
                                end.is_some(),
                                "{name} at {at}: {checked:?}, and the node goes on"
                            );
                        }
                        node.stop().await;
                        checked
                    }
                    Err(error) => Err(error),
                };
                rotten.scrap();
                if let Err(error) = outcome {
                    *told.entry(name.clone()).or_default() += 1;
                    assert!(!error.is_empty());
                }
            }
        }
        for kind in ["identity", "state.redb", "data-0000", "log-"] {
            let seen = told
                .iter()
                .any(|(name, count)| name.starts_with(kind) && *count > 0);
            assert!(seen, "some rot in {kind} was noticed: {told:?}");
        }
    });
}

#[test]
fn a_corrupt_page_retires_one_replica_and_the_others_serve() {
    once(async || {
        let mut cluster = Cluster::masterless(5).await;
        for key in 0..20 {
            cluster.put(key, key, vec![b'R'; 100_000].into()).await;
        }
        cluster.converge().await;
        let victim = 1 + cluster.leader(GROUP).expect("somebody leads") % NODES;
        cluster.nodes[&victim].checkpoint().await.expect("it works");
        let image = cluster.dirs[&victim].plain_image("data-0000");
        let at = image
            .windows(64)
            .position(|w| w == [b'R'; 64])
            .expect("it is there");
        let flip = |dir: &MemoryDir| {
            let places = (0..24).map(|page| at + page * 4096 + 100);
            places.for_each(|place| dir.flip("data-0000", place, 1));
        };
        flip(&cluster.dirs[&victim]);
        let replica = cluster.nodes[&victim].replica(GROUP).expect("it runs");
        for key in 0..20 {
            let _ = replica
                .state()
                .read(|kv| kv.read_chunk(&chunk(key), 0, 100_000));
        }
        time::sleep(Duration::from_millis(300)).await;
        let status = cluster.nodes[&victim].status();
        assert!(
            status.replicas.is_empty(),
            "the replica is gone: {status:?}"
        );
        assert_eq!(status.lost.len(), 1, "and the status says why");
        assert_eq!(status.failure, None, "the node goes on");
        for key in 0..20 {
            cluster.put(key, key + 100, Bytes::new()).await;
            assert_eq!(cluster.get(key).await, Some(key + 100));
        }
        cluster.kill(victim).await;
        // The corruption was transient, but the replica must stay retired.
        flip(&cluster.dirs[&victim]);
        cluster.start(victim).await;
        for round in 0..50 {
            cluster.put(7, round, Bytes::new()).await;
        }
        let back = &cluster.nodes[&victim];
        assert!(back.replica(GROUP).is_none(), "it never speaks again");
        let id = ReplicaId(10 + victim);
        let again = back.create_replica(GROUP, id, |_| Ok(())).await;
        assert!(matches!(again, Err(NodeError::Retired(GROUP, of)) if of == id));
        let other = back.create_replica(GROUP, ReplicaId(99), |_| Ok(())).await;
        assert!(other.is_ok(), "another id may come");
        back.checkpoint().await.expect("checkpoints go on");
    });
}

async fn put_payloads(cluster: &Cluster) {
    let puts = (0..20).map(|key| cluster.put(key, key, vec![b'R'; 100_000].into()));
    futures::future::join_all(puts).await;
}

/// Kills a node and flips bits in the payloads of its log. Its last checkpoint does not cover all of them.
async fn damage_payloads(cluster: &mut Cluster, victim: u64) {
    cluster.kill(victim).await;
    let image = cluster.dirs[&victim].plain_image("data-0000");
    for (page, bytes) in image.chunks(4096).enumerate() {
        if bytes[..64] == [b'R'; 64] {
            cluster.dirs[&victim].flip("data-0000", page * 4096 + 10, 1);
        }
    }
}

/// Opening a replica reads its log, including the payloads of unapplied entries.
#[test]
fn a_replica_too_damaged_to_open_is_retired_and_the_others_serve() {
    once(async || {
        let mut cluster = Cluster::masterless(6).await;
        let other = GroupId(20);
        cluster.create_region(other, Space::Meta).await;
        cluster.converge().await;
        let victim = 1 + cluster.leader(GROUP).expect("somebody leads") % NODES;
        cluster.nodes[&victim].checkpoint().await.expect("it works");
        put_payloads(&cluster).await;
        damage_payloads(&mut cluster, victim).await;
        cluster.start(victim).await;
        let status = cluster.nodes[&victim].status();
        let lost: Vec<_> = status.lost.keys().copied().collect();
        assert_eq!(lost, [(GROUP, ReplicaId(10 + victim))], "{status:?}");
        assert_eq!(status.failure, None);
        assert!(cluster.nodes[&victim].replica(GROUP).is_none());
        assert!(cluster.nodes[&victim].replica(other).is_some(), "it serves");
        cluster.put(7, 8, Bytes::new()).await;
        let node = &cluster.nodes[&victim];
        let made = node.create_replica(GROUP, ReplicaId(99), |_| Ok(())).await;
        assert!(made.is_ok(), "another may come");
        node.checkpoint().await.expect("checkpoints go on");
    });
}

/// In the part of its log that can be applied, the replica is its group's only voter. A checkpoint, taken once a
/// second, would hide this, so the test runs at four offsets.
#[test]
fn the_voters_of_a_replica_that_does_not_open_come_from_its_log() {
    once(async || {
        for quarter in 0..4 {
            let mut cluster = Cluster::masterless(8).await;
            time::sleep(Duration::from_millis(250) * quarter).await;
            cluster.put(0, 0, Bytes::new()).await;
            let victim = cluster.leader(GROUP).expect("somebody leads");
            let replica = cluster.nodes[&victim].replica(GROUP).expect("it leads");
            let alone = BTreeSet::from([replica.id().0]);
            let shrunk = replica.raft().change_membership(alone, true).await;
            shrunk.expect("it leads");
            cluster.nodes[&victim].checkpoint().await.expect("it works");
            put_payloads(&cluster).await;
            let all: BTreeSet<u64> = (1..=NODES).map(|node| 10 + node).collect();
            let grown = replica.raft().change_membership(all, false).await;
            grown.expect("it leads");
            // Later entries record that the membership change is committed.
            put_payloads(&cluster).await;
            damage_payloads(&mut cluster, victim).await;
            cluster.start(victim).await;
            let status = cluster.nodes[&victim].status();
            let lost: Vec<_> = status.lost.keys().copied().collect();
            assert_eq!(lost, [(GROUP, replica.id())], "{status:?}");
            cluster.put(7, 8, Bytes::new()).await;
        }
    });
}

/// The master repeats its directives until they are confirmed.
#[test]
fn a_replica_is_not_recreated_while_it_is_being_retired() {
    once(async || {
        let cluster = Cluster::masterless(7).await;
        cluster.put(0, 0, Bytes::new()).await;
        let victim = 1 + cluster.leader(GROUP).expect("somebody leads") % NODES;
        let node = &cluster.nodes[&victim];
        let (id, maker) = (ReplicaId(10 + victim), node.clone());
        let (sender, told) = futures::channel::oneshot::channel();
        // A separate task that yields continuously, so that it runs between the steps of the retirement.
        node.runtime().spawn(async move {
            let gone = std::future::poll_fn(|context| {
                context.waker().wake_by_ref();
                match maker.replica(GROUP) {
                    Some(_) => Poll::Pending,
                    None => Poll::Ready(()),
                }
            });
            gone.await;
            let made = maker.create_replica(GROUP, id, |_| Ok(())).await;
            drop(sender.send(made.map(drop)));
        });
        node.health().corrupt(GROUP, "says the test");
        let again = told.await.expect("it is answered");
        assert!(matches!(again, Err(NodeError::Retired(GROUP, of)) if of == id));
    });
}

#[test]
fn a_failed_sync_poisons_a_single_node_and_the_next_start_verifies() {
    each(sample(20..40, 7), async |seed| {
        let (dir, node) = alone(seed).await;
        time::sleep(Duration::from_secs(2)).await;
        dir.fail_sync_after(1 + seed % 7);
        let mut acknowledged = BTreeMap::new();
        for key in 100..400 {
            match put(&node, key, key).await {
                Ok(()) => acknowledged.insert(key, key),
                Err(_) => break,
            };
        }
        let end = time::timeout(Duration::from_secs(5), node.health().over()).await;
        assert!(
            matches!(end, Ok(NodeFailure::Poisoned(_))),
            "seed {seed}: {end:?}"
        );
        let marked = polyfs_store::disk::Dir::list(&dir).expect("it lists");
        assert!(marked.contains(&"POISON".into()), "seed {seed}: {marked:?}");
        assert!(node.is_stopped(), "it answers nothing more");
        let dir = restarted(&dir, seed);
        let again = open(&dir).await;
        let again = again.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        check(&again)
            .await
            .expect("everything acknowledged is there");
        let replica = again.replica(GROUP).expect("it serves");
        for (key, value) in acknowledged {
            let read = replica.state().read(|kv| kv.get(&put_key(key)));
            assert_eq!(
                read,
                Ok(Some(u64::to_be_bytes(value).to_vec())),
                "seed {seed}"
            );
        }
        put(&again, 999, 1).await.expect("it goes on");
        let names = polyfs_store::disk::Dir::list(&dir).expect("it lists");
        assert!(!names.contains(&"POISON".into()), "the poison is gone");
        again.stop().await;
    });
}

/// P10: data that a start read from the page cache is not durable if its sync failed, even if the next start's sync
/// succeeds.
#[test]
fn a_sync_that_fails_during_a_start_poisons_too() {
    once(async || {
        let mut refused = 0;
        for after in 1..16 {
            let (dir, node) = alone(after).await;
            put(&node, 100, 1).await.expect("it serves");
            node.stop().await;
            let dir = restarted(&dir, after);
            dir.fail_sync_after(after);
            let Err(error) = open(&dir).await else {
                break;
            };
            // The sync of the identity failed: no peer has seen this start.
            if error.contains("identity") {
                continue;
            }
            refused += 1;
            let marked = polyfs_store::disk::Dir::list(&dir).expect("it lists");
            assert!(marked.contains(&"POISON".into()), "{after}: {error}");
            let again = open(&restarted(&dir, after)).await;
            again.unwrap_or_else(|error| panic!("{after}: {error}"));
        }
        assert!(refused > 0);
    });
}

/// An idle group's entries are copied to free their segment, and nothing else reads them before the next start.
#[test]
fn a_log_segment_that_cannot_be_copied_is_purged_and_the_node_restarts() {
    once(async || {
        let mut cluster = Cluster::masterless(9).await;
        let idle = GroupId(20);
        cluster.create_region(idle, Space::Meta).await;
        cluster.put(0, 0, vec![b'R'; 100_000].into()).await;
        cluster.converge().await;
        let victim = 1 + cluster.leader(GROUP).expect("somebody leads") % NODES;
        let dir = &cluster.dirs[&victim];
        for offset in (4096..128 << 10).step_by(16) {
            dir.flip("log-0001", offset, 1);
        }
        for key in 1..600 {
            cluster.put(key, key, vec![7; 20_000].into()).await;
            time::sleep(Duration::from_millis(20)).await;
        }
        time::sleep(Duration::from_secs(5)).await;
        cluster.kill(victim).await;
        cluster.start(victim).await;
        let status = cluster.nodes[&victim].status();
        assert!(status.lost.is_empty(), "{status:?}");
        assert!(cluster.nodes[&victim].replica(idle).is_some());
        cluster.converge().await;
    });
}

/// The read error stops the node, since its extent is unknown. The next start reads everything and finds the affected
/// replica.
#[test]
fn an_unreadable_block_retires_one_replica_and_the_node_restarts() {
    once(async || {
        let mut cluster = Cluster::masterless(9).await;
        let other = GroupId(20);
        cluster.create_region(other, Space::Meta).await;
        cluster.put(1, 1, vec![b'R'; 100_000].into()).await;
        cluster.converge().await;
        let victim = 1 + cluster.leader(GROUP).expect("somebody leads") % NODES;
        cluster.nodes[&victim].checkpoint().await.expect("it works");
        let image = cluster.dirs[&victim].plain_image("data-0000");
        let mut pages = image.chunks(4096);
        let page = pages.position(|bytes| bytes[..64] == [b'R'; 64]);
        let offset = page.expect("it is there") * 4096;
        cluster.dirs[&victim].wear_out("data-0000", offset);
        let reader = cluster.nodes[&victim].replica(GROUP).expect("it serves");
        let read = reader
            .state()
            .read(|kv| kv.read_chunk(&chunk(1), 0, 100_000));
        assert!(read.is_err(), "{read:?}");
        cluster.nodes[&victim].health().over().await;
        cluster.kill(victim).await;
        cluster.start(victim).await;
        let status = cluster.nodes[&victim].status();
        let lost: Vec<_> = status.lost.keys().copied().collect();
        assert_eq!(lost, [(GROUP, ReplicaId(10 + victim))], "{status:?}");
        assert!(cluster.nodes[&victim].replica(other).is_some(), "it serves");
    });
}

#[test]
fn a_leader_that_cannot_read_its_snapshot_keeps_its_vote_and_another_sends_it() {
    once(async || {
        let log = LogConfig {
            segment_bytes: 256 << 10,
            segments_initial: 2,
            batch_bytes_max: 128 << 10,
            cache_bytes_max: 256 << 10,
            ..LogConfig::default()
        };
        let mut cluster = Cluster::masterless_with_log(8, log).await;
        cluster.put(1000, 1, Bytes::new()).await;
        let leader = cluster.leader(GROUP).expect("somebody leads");
        let behind = 1 + leader % NODES;
        let third = 1 + behind % NODES;
        cluster.kill(behind).await;
        // Several times the log's capacity, so the entries that `behind` lacks are purged.
        for key in 0..200 {
            cluster.put(key, key, vec![b'R'; 60_000].into()).await;
        }
        let victim = cluster.leader(GROUP).expect("somebody leads");
        cluster.nodes[&victim].checkpoint().await.expect("it works");
        let image = cluster.dirs[&victim].plain_image("data-0000");
        for (page, bytes) in image.chunks(4096).enumerate() {
            if bytes[..64] == [b'R'; 64] {
                cluster.dirs[&victim].flip("data-0000", page * 4096 + 10, 1);
            }
        }
        cluster.start(behind).await;
        let other = if victim == leader { third } else { leader };
        let is_suspect =
            |cluster: &Cluster| cluster.nodes[&victim].is_suspect(GROUP, ReplicaId(10 + victim));
        for _ in 0..3000 {
            if !is_suspect(&cluster) {
                time::sleep(Duration::from_millis(20)).await;
            }
        }
        assert!(is_suspect(&cluster), "the source says that it is damaged");
        // As the master does.
        let source = cluster.nodes[&victim].replica(GROUP).expect("it serves");
        source
            .raft()
            .trigger()
            .transfer_leader(10 + other)
            .await
            .expect("it runs");

        for _ in 0..3000 {
            time::sleep(Duration::from_millis(20)).await;
            let replica = cluster.nodes[&behind].replica(GROUP).expect("it runs");
            let there = replica.state().read(|kv| kv.get(&put_key(199)));
            if there.expect("it can be read").is_some() {
                break;
            }
        }
        let status = cluster.nodes[&victim].status();
        assert!(status.lost.is_empty() && status.failure.is_none());
        for key in 200..220 {
            cluster.put(key, key, Bytes::new()).await;
        }
        assert_eq!(cluster.get(219).await, Some(219));
        time::sleep(Duration::from_secs(1)).await;
        assert!(
            cluster.content(behind) == cluster.content(other),
            "no damaged byte was passed on, and nothing is missing"
        );
    });
}

/// A leader's response to a request.
async fn ask(node: &Node<SimRuntime>, body: RequestBody) -> Reply {
    let (sender, told) = futures::channel::oneshot::channel();
    let answer = move |reply, _: Bytes| drop(sender.send(reply));
    node.request(request(1, body), Bytes::new(), Box::new(answer));
    told.await.expect("every request is answered")
}

/// An operation that needs free space.
const GROWS: ContentOp = ContentOp::Allocate {
    first: 0,
    count: 1,
    size: None,
};

fn content(change: ContentOp) -> RequestBody {
    RequestBody::MetaOp(MetaOp::Content {
        ino: ROOT,
        fence: polyfs_schema::ids::Fence(0),
        change,
    })
}

#[test]
fn below_the_reserve_only_requests_that_free_space_are_accepted() {
    once(async || {
        let (dir, node) = alone(50).await;
        leave_free(&dir, 64 << 10);
        // These writes bypass the check that would refuse requests.
        for key in 0..200 {
            if node.status().reserve_only {
                break;
            }
            put(&node, 1001 + 3 * key, 1)
                .await
                .expect("what is ordered is stored");
            time::sleep(Duration::from_millis(100)).await;
        }
        assert!(node.status().reserve_only, "a full disk is noticed");
        let grows = content(GROWS);
        let full = Reply::Answer(Answer::Refused(Refusal::ReserveOnly));
        assert_eq!(ask(&node, grows.clone()).await, full);
        let frees = [
            content(ContentOp::Truncate { size: 0 }),
            RequestBody::MetaOp(MetaOp::EndSession {
                session: polyfs_schema::ids::SessionId(9),
                unheard: false,
            }),
        ];
        for frees in frees {
            assert_ne!(ask(&node, frees).await, full, "what frees space is taken");
        }
        // The reserve covers any number of these requests.
        for _ in 0..200 {
            let over = RequestBody::MetaOp(MetaOp::EndSession {
                session: polyfs_schema::ids::SessionId(9),
                unheard: false,
            });
            assert_ne!(ask(&node, over).await, full);
        }
        node.checkpoint()
            .await
            .expect("a full disk takes checkpoints");
        assert_eq!(node.health().ended(), None);
        dir.set_capacity(1 << 40);
        for _ in 0..40 {
            time::sleep(Duration::from_millis(50)).await;
        }
        assert!(!node.status().reserve_only, "room comes back");
        assert_ne!(ask(&node, grows.clone()).await, full);
        // A node that has used its configured capacity is full, whatever the disk's free space.
        node.offer_at_most(0);
        time::sleep(Duration::from_secs(2)).await;
        assert_eq!((node.room().total, node.room().free), (0, 0));
        assert_eq!(ask(&node, grows.clone()).await, full);
        node.offer_at_most(1 << 40);
        time::sleep(Duration::from_secs(2)).await;
        assert_ne!(ask(&node, grows).await, full);
        node.stop().await;
    });
}

/// The deletes that free space are in the same log, behind the entries for which a follower has no space.
#[test]
fn a_leader_refuses_writes_for_which_no_quorum_has_space() {
    once(async || {
        let cluster = Cluster::masterless(51).await;
        cluster.put(0, 0, Bytes::new()).await;
        let leader = cluster.leader(GROUP).expect("somebody leads");
        let victims = [1 + leader % NODES, 1 + (leader + 1) % NODES];
        let node = &cluster.nodes[&leader];
        assert!(!node.status().reserve_only, "it has room itself");
        let grows = content(GROWS);
        let full = Reply::Answer(Answer::Refused(Refusal::ReserveOnly));
        for (victim, refused) in victims.into_iter().zip([false, true]) {
            leave_free(&cluster.dirs[&victim], 16 << 10);
            time::sleep(Duration::from_secs(1)).await;
            assert!(cluster.nodes[&victim].status().reserve_only);
            let answer = ask(node, grows.clone()).await;
            assert_eq!(answer == full, refused, "{victim} is full: {answer:?}");
        }
        let frees = content(ContentOp::Truncate { size: 0 });
        assert_ne!(ask(node, frees).await, full, "what frees space is taken");
        for victim in victims {
            cluster.dirs[&victim].set_capacity(1 << 40);
        }
        time::sleep(Duration::from_secs(4)).await;
        assert_eq!(cluster.leader(GROUP), Some(leader));
        assert_ne!(ask(node, grows).await, full, "it has room again");
    });
}

/// A voter that is only busy or restarting must not turn another's full disk into ENOSPC.
#[test]
fn writes_wait_for_a_slow_voter_that_has_space() {
    once(async || {
        let cluster = Cluster::masterless(53).await;
        cluster.put(0, 0, Bytes::new()).await;
        let leader = cluster.leader(GROUP).expect("somebody leads");
        let (full, slow) = (1 + leader % NODES, 1 + (leader + 1) % NODES);
        cluster.nodes[&full].offer_at_most(0);
        time::sleep(Duration::from_secs(3)).await;
        cluster.fabric.freeze(&name(slow));
        for (seconds, refusal) in [(4, Refusal::Busy), (15, Refusal::ReserveOnly)] {
            time::sleep(Duration::from_secs(seconds)).await;
            let answer = ask(&cluster.nodes[&leader], content(GROWS)).await;
            assert_eq!(answer, Reply::Answer(Answer::Refused(refusal)));
        }
    });
}

/// The followers have free space and are a quorum, so no client gets ENOSPC.
#[test]
fn a_leader_with_a_full_disk_transfers_leadership() {
    once(async || {
        let cluster = Cluster::masterless(52).await;
        cluster.put(0, 0, Bytes::new()).await;
        let leader = cluster.leader(GROUP).expect("somebody leads");
        cluster.nodes[&leader].offer_at_most(0);
        time::sleep(Duration::from_secs(1)).await;
        let answer = ask(&cluster.nodes[&leader], content(GROWS)).await;
        assert_eq!(answer, Reply::Answer(Answer::Refused(Refusal::Busy)));
        time::sleep(Duration::from_secs(1)).await;
        let next = cluster.leader(GROUP).expect("somebody leads");
        assert_ne!(next, leader);
        let answer = ask(&cluster.nodes[&next], content(GROWS)).await;
        assert!(
            !matches!(answer, Reply::Answer(Answer::Refused(_))),
            "{answer:?}"
        );
    });
}

/// Makes a node lead a group.
async fn lead(cluster: &Cluster, group: GroupId, node: u64) {
    let own = cluster.nodes[&node].replica(group).expect("it runs");
    loop {
        time::sleep(Duration::from_millis(500)).await;
        let leader = own.metrics().borrow_watched().current_leader;
        if leader == Some(own.id().0) {
            return;
        }
        for node in cluster.nodes.values() {
            let other = node.replica(group).expect("it runs");
            if leader == Some(other.id().0) {
                let handed = other.raft().trigger().transfer_leader(own.id().0).await;
                handed.expect("it runs");
            }
        }
    }
}

fn standing(cluster: &Cluster, node: u64) -> ReplicaStatus {
    let status = cluster.nodes[&node].status();
    let mut held = status.replicas.into_iter();
    held.find(|held| held.group == GROUP).expect("it is held")
}

/// The leader's disk may be larger. Committed entries wait for free space, and stop neither the node nor a replica.
#[test]
fn a_follower_with_a_full_disk_waits_for_space_and_catches_up() {
    once(async || {
        for (seed, bytes) in [(80, 100_000), (81, 5_000)] {
            let mut cluster = Cluster::masterless(seed).await;
            cluster.put(0, 0, Bytes::new()).await;
            let victim = 1 + cluster.leader(GROUP).expect("somebody leads") % NODES;
            let dir = cluster.dirs[&victim].clone();
            let other = GroupId(20);
            cluster.create_region(other, Space::Meta).await;
            lead(&cluster, other, victim).await;
            leave_free(&dir, 64 << 10);
            for key in 0..12_000_000 / bytes as u64 {
                cluster.put(key, key, Bytes::from(vec![9; bytes])).await;
            }
            for _ in 0..50 {
                time::sleep(Duration::from_millis(100)).await;
            }
            assert_eq!(cluster.nodes[&victim].health().ended(), None);
            let leads = standing(&cluster, cluster.leader(GROUP).expect("still"));
            let held = standing(&cluster, victim);
            assert!(held.running && held.applied < leads.applied, "{held:?}");
            let status = cluster.nodes[&victim].status();
            assert!(status.log_stalled, "it is no leader to rely on");
            let vitals = cluster.nodes[&victim].heartbeat().vitals;
            assert_eq!(vitals.free_bytes(), 0, "and the master is told why");
            // The node must also be able to stop and start while it is full.
            if bytes < 10_000 {
                // The waiting entries have not filled the log, so the other group keeps its leader.
                let replica = cluster.nodes[&victim].replica(other).expect("it runs");
                let leader = replica.metrics().borrow_watched().current_leader;
                assert_eq!(leader, Some(replica.id().0));
                let killed = time::timeout(Duration::from_secs(30), cluster.kill(victim));
                assert!(killed.await.is_ok(), "it ends");
                leave_free(&cluster.dirs[&victim], 0);
                cluster.start(victim).await;
                assert!(standing(&cluster, victim).running, "it starts without room");
            }
            cluster.dirs[&victim].set_capacity(1 << 40);
            cluster.converge().await;
            assert!(!cluster.nodes[&victim].status().log_stalled);
        }
    });
}
