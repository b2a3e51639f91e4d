//! When votes are durable, and which replicas campaign.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft_rt::watch::WatchReceiver;
use openraft_rt::{AsyncRuntime, Oneshot};
use polyfs_net::replica::{Vote, log_id};
use polyfs_net::wire::{AppendHead, RaftCall, RaftReply, Reply, VoteAsk};
use polyfs_raft::log::GroupLog;
use polyfs_raft::log_driver::SharedLog;
use polyfs_raft::types::{Entry, GroupCommand};
use polyfs_runtime_sim::{SimAsync, SimRuntime};
use polyfs_schema::limits::{EXITED_LEADER_LEASE, RAFT_ELECTION_MIN};
use polyfs_store::state::StateDb;
use polyfs_store::wal;

use crate::nodes::support::cluster::{Cluster, name, store_config};
use crate::nodes::support::masterless::{GROUP, NODES};
use crate::nodes::support::{Fabric, data_dir, disk, each, once, sample, time};

/// openraft treats a durable vote as the completion of all earlier appends, and acknowledges them. An append whose
/// payload is still being written to an extent must therefore finish first.
#[test]
fn a_vote_never_overtakes_an_append() {
    once(async || {
        let dir = data_dir(&disk(5));
        let config = store_config().log;
        wal::create(&*dir, &config, 9).expect("the disk works");
        let recovery = wal::recover(&*dir, &config).expect("the disk works");
        let recovery = recovery.expect("it was made");
        let opened = StateDb::open(Arc::clone(&dir), store_config().state, &[]);
        let opened = opened.expect("the disk works");
        let log = recovery.start(&*dir, 1).expect("the disk works");
        let host = Fabric::default().host("node");
        let data = Arc::clone(opened.db.data());
        let shared = SharedLog::start(host, dir, log, data, opened.pins);
        let mut log: GroupLog<SimRuntime> = GroupLog::new(shared.clone(), GROUP);
        let (sender, mut appended) = <SimAsync as AsyncRuntime>::Oneshot::channel();
        let command = GroupCommand::new(&1_u64, Bytes::from(vec![7; 256 << 10]));
        let entry = Entry {
            log_id: log_id(1, 1),
            payload: EntryPayload::Normal(command),
        };
        let done = log.append([entry], IOFlushed::signal(sender)).await;
        done.expect("it is queued");
        log.save_vote(&Vote::new(2, 12))
            .await
            .expect("it is durable");
        let told = appended.try_recv().expect("it was durable before");
        assert!(told.is_ok());
        shared.stop();
    });
}

/// Otherwise each shutdown of a rolling restart costs its groups an election, and two in a row delay a call by 3 s.
#[test]
fn a_graceful_shutdown_transfers_leadership() {
    once(async || {
        let mut cluster = Cluster::masterless(8).await;
        for value in 1..=3 {
            cluster.put(1, value, Bytes::new()).await;
            let leader = cluster.leader(GROUP).expect("it has answered");
            let began = time::Instant::now();
            cluster.nodes[&leader].hand_over().await;
            cluster.kill(leader).await;
            cluster.put(2, value, Bytes::new()).await;
            assert!(began.elapsed() < RAFT_ELECTION_MIN / 2, "round {value}");
            cluster.start(leader).await;
            cluster.converge().await;
        }
    });
}

/// The target does not receive the transfer, and has just renewed the leader's lease.
#[test]
fn an_overdue_transfer_becomes_an_election_without_a_timeout() {
    each(sample(0..8, 2), async |seed| {
        let cluster = Cluster::masterless(seed).await;
        cluster.put(1, 1, Bytes::new()).await;
        let leader = cluster.leader(GROUP).expect("it has answered");
        let replica = |node: u64| cluster.nodes[&node].replica(GROUP).expect("it runs");
        let target = 1 + (leader + seed % 2) % NODES;
        cluster.fabric.cut(&name(leader), &name(target), true);
        let old = replica(leader);
        old.transfer_leadership(replica(target).id()).await;
        time::sleep(EXITED_LEADER_LEASE * 9 / 10).await;
        let mut others = (1..=NODES).filter(|it| *it != leader);
        assert!(others.any(|it| replica(it).is_leader()), "seed {seed}");
        assert_eq!(cluster.get(1).await, Some(1), "seed {seed}");
    });
}

/// The candidate's term deposes the leader, whose queued heartbeats keep reaching it.
#[test]
fn a_refused_candidate_does_not_leave_the_group_without_a_leader_for_a_timeout() {
    each(sample(0..8, 2), async |seed| {
        let mut cluster = Cluster::masterless(seed).await;
        cluster.put(1, 1, Bytes::new()).await;
        cluster.converge().await;
        let leader = cluster.leader(GROUP).expect("it has answered");
        cluster.fabric.freeze(&name(leader));
        let _frozen = cluster.nodes.remove(&leader);
        let candidate = cluster.nodes[&(1 + (leader + seed % 2) % NODES)].replica(GROUP);
        let candidate = candidate.expect("it runs");
        let vote = candidate.metrics().borrow_watched().vote;
        let campaign = candidate.raft().trigger().elect(false).await;
        campaign.expect("it runs");
        for _ in 0..7 {
            time::sleep(RAFT_ELECTION_MIN / 8).await;
            let heartbeat = RaftCall::Append(AppendHead {
                vote,
                prev: None,
                commit: None,
                acknowledged: None,
                entries: Vec::new(),
            });
            candidate.answer(heartbeat, Bytes::new()).await;
        }
        assert!(cluster.leader(GROUP).is_some(), "seed {seed}");
    });
}

/// If both followers of a dead leader campaign at once, neither wins, and the group has no leader for another timeout.
#[test]
fn a_replica_that_granted_a_pre_vote_delays_its_campaign() {
    once(async || {
        let mut cluster = Cluster::masterless(8).await;
        cluster.put(1, 1, Bytes::new()).await;
        let leader = cluster.leader(GROUP).expect("it has answered");
        cluster.fabric.freeze(&name(leader));
        let _frozen = cluster.nodes.remove(&leader);
        // The leader's lease has expired, and no follower campaigns yet.
        time::sleep(RAFT_ELECTION_MIN + Duration::from_millis(10)).await;
        let others: Vec<u64> = cluster.nodes.keys().copied().collect();
        let replica = |node: u64| cluster.nodes[&node].replica(GROUP).expect("it runs");
        let term = |node: u64| replica(node).metrics().borrow_watched().current_term;
        let before = term(others[0]);
        let ask = VoteAsk {
            vote: Vote::new(before + 1, others[1]),
            last: Some(log_id(999, 10_000)),
            transfer: false,
        };
        let asked = replica(others[0]);
        let promised = asked.answer(RaftCall::PreVote(ask), Bytes::new()).await;
        let granted = matches!(promised, Reply::Raft(RaftReply::Vote { granted: true, .. }));
        assert!(granted, "{promised:?}");
        let campaign = async || {
            let raft = replica(others[0]).raft();
            raft.trigger().elect(true).await.expect("it runs");
            time::sleep(Duration::from_millis(20)).await;
        };
        campaign().await;
        assert_eq!(term(others[0]), before, "yielding to another candidate");
        time::sleep(Duration::from_millis(190)).await;
        campaign().await;
        assert!(term(others[0]) > before, "the other one has had its time");
    });
}

/// Their pre-votes cross, so each could promise the other its vote and then vote for itself.
#[test]
fn one_of_two_simultaneous_candidates_is_elected() {
    each(0..8, async |seed| {
        let mut cluster = Cluster::masterless(seed).await;
        cluster.put(1, 1, Bytes::new()).await;
        cluster.converge().await;
        let leader = cluster.leader(GROUP).expect("it has answered");
        cluster.fabric.freeze(&name(leader));
        let _frozen = cluster.nodes.remove(&leader);
        time::sleep(RAFT_ELECTION_MIN + Duration::from_millis(10)).await;
        for node in cluster.nodes.values() {
            let raft = node.replica(GROUP).expect("it runs").raft();
            raft.trigger().elect(true).await.expect("it runs");
        }
        time::sleep(Duration::from_millis(300)).await;
        assert!(cluster.leader(GROUP).is_some(), "seed {seed}");
    });
}

/// Otherwise a node that fails after each start wins every election before the others begin theirs.
#[test]
fn a_node_that_just_started_delays_its_campaign() {
    once(async || {
        let mut cluster = Cluster::masterless(9).await;
        cluster.put(1, 1, Bytes::new()).await;
        cluster.converge().await;
        let leader = cluster.leader(GROUP).expect("it has answered");
        cluster.fabric.freeze(&name(leader));
        time::sleep(RAFT_ELECTION_MIN * 3 / 4).await;
        cluster.kill(leader).await;
        cluster.fabric.thaw(&name(leader));
        cluster.start(leader).await;
        // Its lease has expired, and the others do not campaign yet.
        time::sleep(RAFT_ELECTION_MIN / 4 + Duration::from_millis(10)).await;
        let replica = cluster.nodes[&leader].replica(GROUP).expect("it runs");
        replica.raft().trigger().elect(true).await.expect("it runs");
        time::sleep(Duration::from_millis(300)).await;
        assert_ne!(cluster.leader(GROUP), Some(leader), "it leads again");
    });
}
