//! Groups of three replicas on three nodes: elections, writes, restarts after power cuts, broken connections.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use openraft_rt::watch::WatchReceiver;
use polyfs_master::controller::Directive;
use polyfs_memory_disk::Rng;
use polyfs_net::wire::{Call, Reply};
use polyfs_raft::types::GroupCommand;
use polyfs_region::query::{self, DataFound};
use polyfs_schema::attr::{FileKind, NewInode};
use polyfs_schema::command::CommandBody;
use polyfs_schema::ids::{Fence, NodeId, Renewal, SessionId};
use polyfs_schema::lease::LeaseFrame;
use polyfs_schema::place::{Ino, Salt};
use polyfs_schema::request::{
    Answer, ChunkName, DataOp, DataQuery, DataReply, MetaOp, MetaQuery, MetaReply, Refusal,
    RequestBody, Space,
};

use crate::nodes::support::cluster::{Cluster, leave_free, name, store_config};
use crate::nodes::support::masterless::*;
use crate::nodes::support::{each, once, sample, time};

fn payload(rng: &mut Rng) -> Bytes {
    let bytes = match rng.below(4) {
        0 => 0,
        1 => rng.below_len(5000),
        2 => 64 << 10,
        _ => (64 << 10) + rng.below_len(200_000),
    };
    let fill = u8::try_from(rng.below(256)).expect("below 256");
    vec![fill; bytes].into()
}

#[test]
fn three_replicas_elect_write_and_read() {
    once(async || {
        let cluster = Cluster::masterless(1).await;
        for key in 0..50 {
            cluster.put(key, key * 3, Bytes::new()).await;
        }
        for key in 0..50 {
            assert_eq!(cluster.get(key).await, Some(key * 3));
        }
        cluster.converge().await;
    });
}

#[test]
fn large_payloads_arrive_everywhere() {
    once(async || {
        let cluster = Cluster::masterless(2).await;
        let mut rng = Rng::new(2);
        for key in 0..20 {
            cluster.put(key, 1, payload(&mut rng)).await;
        }
        cluster.put(99, 1, vec![7; 1 << 20].into()).await;
        cluster.converge().await;
    });
}

#[test]
fn a_replica_that_lost_power_comes_back_from_its_store() {
    each(sample(10..16, 1), async |seed| {
        let mut cluster = Cluster::masterless(seed).await;
        let mut rng = Rng::new(seed);
        let mut model = BTreeMap::new();
        for round in 0..4 {
            for _ in 0..20 {
                let (key, value) = (rng.below(30), rng.below(u64::MAX));
                cluster.put(key, value, payload(&mut rng)).await;
                model.insert(key, value);
            }
            let victim = 1 + rng.below(NODES);
            cluster.kill(victim).await;
            for _ in 0..rng.below(20) {
                let (key, value) = (rng.below(30), round);
                cluster.put(key, value, Bytes::new()).await;
                model.insert(key, value);
            }
            cluster.start(victim).await;
        }
        cluster.converge().await;
        for (key, value) in model {
            assert_eq!(
                cluster.get(key).await,
                Some(value),
                "seed {seed}, key {key}"
            );
        }
    });
}

#[test]
fn broken_connections_heal() {
    once(async || {
        let cluster = Cluster::masterless(3).await;
        let mut rng = Rng::new(3);
        for key in 0..40 {
            let (a, b) = (1 + rng.below(NODES), 1 + rng.below(NODES));
            if a != b {
                cluster.fabric.cut(&name(a), &name(b), rng.below(2) == 0);
            }
            cluster.put(key, key, payload(&mut rng)).await;
            cluster.fabric.heal(&name(a), &name(b));
        }
        cluster.converge().await;
    });
}

#[test]
fn requests_over_a_connection_are_answered_by_the_leader() {
    once(async || {
        let mut cluster = Cluster::masterless(4).await;
        for round in 1..4_u64 {
            cluster.put(1, round, Bytes::new()).await;
            let leader = cluster.leader(GROUP).expect("a write was acknowledged");
            let other = 1 + leader % NODES;
            let links = cluster.nodes[&other].links();
            let conn = links
                .reach(NodeId(leader))
                .await
                .expect("the leader is there");
            let end = MetaOp::EndSession {
                session: SessionId(9),
                unheard: false,
            };
            let call = |body| conn.call(Call::Request(request(round, body)), vec![]);
            let done = Reply::Answer(Answer::Meta(Ok(MetaReply::Done)));
            let (mut told, _) = call(RequestBody::MetaOp(end.clone()))
                .await
                .expect("it answers");
            while told != done {
                // A leader serves only after its own first entry.
                time::sleep(Duration::from_millis(20)).await;
                told = call(RequestBody::MetaOp(end.clone()))
                    .await
                    .expect("it answers")
                    .0;
            }
            let query = RequestBody::MetaQuery(MetaQuery::GetAttr { ino: Ino(1) });
            let reads = (0..20).map(|_| call(query.clone()));
            for (told, _) in futures::future::try_join_all(reads)
                .await
                .expect("all answer")
            {
                let value = Bytes::copy_from_slice(&round.to_be_bytes());
                assert_eq!(
                    told,
                    Reply::Answer(Answer::Meta(Ok(MetaReply::Bytes(value))))
                );
            }
            let renew = Call::RenewLeases(LeaseFrame {
                regions: [GROUP].into(),
                assertions: vec![],
                session: SessionId(5),
                renewal: Renewal(1),
            });
            let (told, _) = conn.call(renew, vec![]).await.expect("it answers");
            assert!(matches!(told, Reply::LeasesRenewed(by) if by.len() == 1));

            let links = cluster.nodes[&leader].links();
            let conn = links
                .reach(NodeId(other))
                .await
                .expect("the follower is there");
            let (told, _) = conn
                .call(Call::Request(request(1, query)), vec![])
                .await
                .expect("it answers");
            let Reply::Answer(Answer::Refused(Refusal::NotLeader {
                leader: Some((node, _)),
            })) = told
            else {
                panic!("a follower answers {told:?}");
            };
            assert_eq!(node, NodeId(leader));
            cluster.kill(leader).await;
            cluster.start(leader).await;
        }
        cluster.converge().await;
    });
}

/// Checkpoints and compacts the followers' logs, then makes one of them the leader, because a leader keeps the entries
/// that it is still trying to send.
async fn purge(cluster: &Cluster) {
    let leader = cluster.leader(GROUP).expect("there is one");
    let mut heir = None;
    for (id, node) in cluster.nodes.iter().filter(|(id, _)| **id != leader) {
        node.checkpoint().await.expect("the disk works");
        let replica = node.replica(GROUP).expect("it runs");
        let applied = replica.metrics().borrow_watched().last_applied;
        let applied = applied.expect("something was written").index();
        replica.raft().trigger().snapshot().await.expect("it runs");
        time::sleep(Duration::from_millis(50)).await;
        replica
            .raft()
            .trigger()
            .purge_log(applied)
            .await
            .expect("it runs");
        time::sleep(Duration::from_millis(50)).await;
        let purged = replica.metrics().borrow_watched().purged;
        assert_eq!(
            purged.map(|id| id.index()),
            Some(applied),
            "the log is shorter now"
        );
        heir = Some(*id);
    }
    let heir = heir.expect("two of three run");
    let leader = cluster.nodes[&leader].replica(GROUP).expect("it runs");
    leader
        .raft()
        .trigger()
        .transfer_leader(10 + heir)
        .await
        .expect("it runs");
    for _ in 0..200 {
        if cluster.leader(GROUP) == Some(heir) {
            return;
        }
        time::sleep(Duration::from_millis(20)).await;
    }
    panic!("seed {}: the lead is not handed over", cluster.seed);
}

#[test]
fn a_replica_that_missed_purged_entries_gets_a_snapshot() {
    each(sample(20..24, 1), async |seed| {
        let mut cluster = Cluster::masterless(seed).await;
        let mut rng = Rng::new(seed);
        for key in 0..40 {
            cluster.put(key, key, payload(&mut rng)).await;
        }
        let victim = 1 + rng.below(NODES);
        let lineage = |cluster: &Cluster| {
            cluster.nodes[&victim]
                .replica(GROUP)
                .expect("it runs")
                .state()
                .record()
                .lineage
        };
        let before = lineage(&cluster);
        cluster.kill(victim).await;
        for key in 20..60 {
            cluster.put(key, key + seed, payload(&mut rng)).await;
        }
        purge(&cluster).await;
        cluster.start(victim).await;
        for _ in 0..rng.below(5) {
            time::sleep(Duration::from_millis(rng.below(400))).await;
            let other = 1 + rng.below(NODES);
            if other != victim {
                cluster.fabric.cut(&name(victim), &name(other), false);
            }
        }
        cluster.converge().await;
        assert_ne!(lineage(&cluster), before, "it came by snapshot");
        // The installed snapshot is durable.
        cluster.kill(victim).await;
        cluster.start(victim).await;
        cluster.converge().await;
    });
}

#[test]
fn regions_keep_names_and_data_across_power_cuts() {
    each(sample(30..33, 1), async |seed| {
        let mut cluster = Cluster::masterless(seed).await;
        cluster.create_region(META, Space::Meta).await;
        cluster.create_region(DATA, Space::Data).await;
        let made = cluster.order(META, 1, make(b"file"), Bytes::new()).await;
        let Answer::Meta(Ok(MetaReply::Made { attr, .. })) = made else {
            panic!("seed {seed}: {made:?}");
        };
        let mut rng = Rng::new(seed);
        let mut written = Vec::new();
        for number in 0..12 {
            let chunk = ChunkName {
                ino: attr.ino,
                version: 1,
                number,
            };
            let bytes = 1 + payload(&mut rng).len();
            let content = Bytes::from(vec![u8::try_from(number + 1).expect("small"); bytes]);
            let write = DataOp::Write {
                chunk,
                fence: Fence(0),
                offset: 0,
            };
            let body = CommandBody::Data(write);
            let done = cluster.order(DATA, number + 1, body, content.clone()).await;
            assert_eq!(done, Answer::Data(Ok(DataReply::Done)), "seed {seed}");
            written.push((chunk, content));
            if number % 4 == 3 {
                let victim = 1 + rng.below(NODES);
                cluster.kill(victim).await;
                cluster.start(victim).await;
            }
        }
        time::sleep(Duration::from_secs(10)).await;
        for node in cluster.nodes.values() {
            let replica = node.replica(DATA).expect("it runs");
            for (chunk, content) in &written {
                let ask = DataQuery::Read {
                    chunk: *chunk,
                    fence: Fence(0),
                    offset: 0,
                    len: u32::try_from(content.len()).expect("below a chunk"),
                    absent_is_hole: false,
                    led: None,
                };
                let read = replica.state().read(|state| query::data(state, &ask));
                let read = read.expect("the state can be read");
                let DataFound::Reply(_, bytes) = read else {
                    panic!("seed {seed}: {chunk:?} is lost: {read:?}");
                };
                assert!(
                    bytes == *content,
                    "seed {seed}: {chunk:?} reads back as written"
                );
            }
        }
    });
}

fn make(name: &[u8]) -> CommandBody {
    let new = NewInode {
        kind: FileKind::Regular,
        mode: 0o644,
        uid: 1,
        gid: 1,
        rdev: 0,
        target: Bytes::new(),
    };
    CommandBody::Meta(MetaOp::Make {
        dir: ROOT,
        salt: Salt(7),
        name: name.to_vec(),
        new,
        home: None,
        exclusive: true,
        lease: None,
    })
}

/// No disk has space for the entries of one group. The other groups must continue, since they may be the ones that free
/// space.
#[test]
fn a_group_that_waits_for_space_blocks_no_other() {
    once(async || {
        let cluster = Cluster::masterless(82).await;
        cluster.put(0, 0, Bytes::new()).await;
        cluster.create_region(META, Space::Meta).await;
        let made = cluster.order(META, 1, make(b"before"), Bytes::new()).await;
        assert!(matches!(made, Answer::Meta(Ok(_))), "{made:?}");
        for dir in cluster.dirs.values() {
            leave_free(dir, 64 << 10);
        }
        let leader = cluster.leader(GROUP).expect("somebody leads");
        let replica = cluster.nodes[&leader].replica(GROUP).expect("it leads");
        let command = GroupCommand::new(&Put { key: 1, value: 1 }, Bytes::from(vec![9; 1 << 20]));
        let raft = replica.raft();
        let written = raft.client_write(command);
        let written = time::timeout(Duration::from_secs(5), written).await;
        assert!(!matches!(written, Ok(Ok(_))), "there is no room for it");
        for node in cluster.nodes.values() {
            assert!(node.status().log_stalled, "all wait");
        }
        for sequence in 2..20 {
            let name = sequence.to_string();
            let made = cluster.order(META, sequence, make(name.as_bytes()), Bytes::new());
            let made = time::timeout(Duration::from_secs(10), made).await;
            assert!(matches!(made, Ok(Answer::Meta(Ok(_)))), "{made:?}");
        }
    });
}

/// Small payloads need no extent, so only their application waits for space.
#[test]
fn small_writes_do_not_fill_the_log_of_a_full_follower() {
    once(async || {
        let mut log = store_config().log;
        log.segments_initial = 4;
        let mut cluster = Cluster::masterless_with_log(83, log).await;
        cluster.put(0, 0, Bytes::new()).await;
        cluster.create_region(META, Space::Meta).await;
        let leader = cluster.leader(GROUP).expect("somebody leads");
        let (full, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        leave_free(&cluster.dirs[&full], 64 << 10);
        for key in 1..600 {
            cluster.put(key, 1, vec![9; 32 << 10].into()).await;
        }
        time::sleep(Duration::from_secs(2)).await;
        assert!(cluster.nodes[&full].status().log_stalled, "it is not full");
        cluster.kill(other).await;
        for sequence in 1..20 {
            let name = sequence.to_string();
            let made = cluster.order(META, sequence, make(name.as_bytes()), Bytes::new());
            let made = time::timeout(Duration::from_secs(10), made).await;
            assert!(matches!(made, Ok(Answer::Meta(Ok(_)))), "{made:?}");
        }
    });
}

/// A follower keeps the entries that it has applied until its log is short of segments.
#[test]
fn applied_entries_do_not_fill_the_log_of_a_full_follower() {
    once(async || {
        let mut log = store_config().log;
        log.segments_initial = 9;
        let four_segments = 4 * log.segment_bytes / (36 << 10);
        let mut cluster = Cluster::masterless_with_log(84, log).await;
        cluster.put(0, 0, Bytes::new()).await;
        cluster.create_region(META, Space::Meta).await;
        for key in 1..four_segments {
            cluster.put(key, 1, vec![9; 32 << 10].into()).await;
        }
        // A checkpoint is due within a minute. The writes keep the group awake.
        for _ in 0..70 {
            cluster.put(0, 0, Bytes::new()).await;
            time::sleep(Duration::from_secs(1)).await;
        }
        let leader = cluster.leader(GROUP).expect("somebody leads");
        let (full, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        leave_free(&cluster.dirs[&full], 64 << 10);
        for key in 1_000..1_200 {
            cluster.put(key, 1, vec![9; 32 << 10].into()).await;
        }
        time::sleep(Duration::from_secs(2)).await;
        assert!(cluster.nodes[&full].status().log_stalled, "it is not full");
        cluster.kill(other).await;
        // Each batch takes a block, so these pass through all segments.
        for sequence in 1..4_000 {
            let name = (sequence % 20).to_string();
            let made = cluster.order(META, sequence, make(name.as_bytes()), Bytes::new());
            let made = time::timeout(Duration::from_secs(10), made).await;
            assert!(matches!(made, Ok(Answer::Meta(_))), "{sequence}: {made:?}");
        }
    });
}

/// After a power cut the leader would be in the joint configuration again, and need one of the two.
#[test]
fn a_replica_is_a_member_until_its_removal_is_committed() {
    once(async || {
        let cluster = Cluster::masterless(90).await;
        cluster.put(1, 1, Bytes::new()).await;
        let leader = cluster.leader(GROUP).expect("somebody leads");
        let node = &cluster.nodes[&leader];
        let replica = node.replica(GROUP).expect("it leads");
        let (raft, alone) = (replica.raft(), [replica.id().0]);
        let change = || raft.change_membership(BTreeSet::from(alone), false);
        let told = || {
            let mut held = node.heartbeat().report.replicas.into_iter();
            let report = held
                .find(|held| held.group == GROUP)
                .and_then(|held| held.leader);
            report.map(|report| (report.joint, report.members.len()))
        };
        // Only the first step of the change is committed.
        assert!(change().now_or_never().is_none());
        cluster.put(2, 2, Bytes::new()).await;
        assert_eq!(told(), Some((true, 3)));
        cluster.fabric.stall_disk(&name(leader));
        let waited = time::timeout(Duration::from_millis(300), change()).await;
        assert!(waited.is_err(), "the end is appended, and not committed");
        assert_eq!(told(), Some((true, 3)), "the others may be destroyed");
        cluster.fabric.resume_disk(&name(leader));
        cluster.put(3, 3, Bytes::new()).await;
        assert_eq!(told(), Some((false, 1)));
    });
}

/// While it exists, its node cannot get another replica of the group, so a move or a drain would never end.
#[test]
fn a_leader_that_misses_its_own_removal_is_destroyed() {
    once(async || {
        let cluster = Cluster::masterless(91).await;
        cluster.put(1, 1, Bytes::new()).await;
        cluster
            .fabric
            .delay_between_machines(Duration::from_millis(10));
        cluster.put(2, 2, Bytes::new()).await;
        let old = cluster.leader(GROUP).expect("somebody leads");
        let new = 1 + old % NODES;
        let held = |node: u64| cluster.nodes[&node].replica(GROUP).expect("it runs");
        let (group, replica) = (GROUP, held(old).id());
        let from = (1..=NODES).map(|node| held(node).id()).collect();
        let voters = BTreeSet::from([held(new).id()]);
        cluster.nodes[&old].obey(vec![Directive::ChangeVoters {
            group,
            from,
            voters,
        }]);
        let (metrics, began) = (held(old).metrics(), time::Instant::now());
        let members = || {
            metrics
                .borrow_watched()
                .membership_config
                .membership()
                .nodes()
                .count()
        };
        while members() > 1 {
            assert!(began.elapsed() < Duration::from_secs(5), "no change began");
            time::sleep(Duration::from_millis(1)).await;
        }
        // The new voter receives the end of the change, but cannot acknowledge it.
        cluster.fabric.stall_disk(&name(new));
        time::sleep(Duration::from_millis(100)).await;
        cluster.fabric.cut(&name(old), &name(new), true);
        cluster.fabric.resume_disk(&name(new));
        time::sleep(Duration::from_secs(5)).await;
        assert!(held(new).is_leader());
        cluster.fabric.heal(&name(old), &name(new));
        for _ in 0..20 {
            cluster.nodes[&old].obey(vec![Directive::DestroyReplica { group, replica }]);
            time::sleep(Duration::from_secs(1)).await;
        }
        assert!(
            cluster.nodes[&old].replica(GROUP).is_none(),
            "the removed replica stays"
        );
    });
}
