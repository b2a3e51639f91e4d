//! Votes: when they are durable, and who asks for them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft_rt::Oneshot;
use openraft_rt::watch::WatchReceiver;
use polyfs_node::raft::log::GroupLog;
use polyfs_node::raft::log_driver::SharedLog;
use polyfs_node::raft::types::{Entry, GroupCommand, Vote, log_id};
use polyfs_node::wire::{RaftCall, RaftReply, Reply, VoteAsk};
use polyfs_schema::limits::RAFT_ELECTION_MIN;
use polyfs_store::state::{StateConfig, StateDb};
use polyfs_store::wal::{self, LogConfig};

use crate::support::world::{GROUP, World, name};
use crate::support::{Fabric, Machine as Host, disk, each, once};

/// openraft takes a vote that is durable for the end of every append before it, and acknowledges those: one whose payload
/// is still on its way to an extent comes first.
#[test]
fn a_vote_never_overtakes_an_append() {
    once(async {
        let dir = Arc::new(disk(5));
        let config = LogConfig::default();
        wal::create(&*dir, &config, 9).expect("the disk works");
        let recovery = wal::recover(&*dir, &config).expect("the disk works");
        let recovery = recovery.expect("it was made");
        let opened = StateDb::open(Arc::clone(&dir), StateConfig::default(), &[]);
        let opened = opened.expect("the disk works");
        let log = recovery.start(&*dir, 1).expect("the disk works");
        let host = Host::new(&Fabric::default(), "node", 5);
        let data = Arc::clone(opened.db.data());
        let shared = SharedLog::start(host, dir, log, data, opened.pins);
        let mut log: GroupLog<Host> = GroupLog::new(shared.clone(), GROUP);
        let (sender, mut appended) = openraft_rt_tokio::TokioOneshot::channel();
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

/// jepsen, `rolling-restart`: each node that ended cost its groups an election, and two in a row a call 3 s.
#[test]
fn who_ends_in_order_leaves_another_leader_behind() {
    once(async {
        let mut world = World::new(8).await;
        for value in 1..=3 {
            world.put(1, value, Bytes::new()).await;
            let leader = world.leader().expect("it has answered");
            let began = tokio::time::Instant::now();
            world.nodes[&leader].hand_over().await;
            world.kill(leader).await;
            world.put(2, value, Bytes::new()).await;
            assert!(began.elapsed() < RAFT_ELECTION_MIN / 2, "round {value}");
            world.start(leader).await;
            world.converge().await;
        }
    });
}

/// Both followers of a dead leader may campaign at the same moment: then none wins, and nobody leads for another timeout.
#[test]
fn who_has_promised_its_vote_leaves_the_campaign_to_another() {
    once(async {
        let mut world = World::new(8).await;
        world.put(1, 1, Bytes::new()).await;
        let leader = world.leader().expect("it has answered");
        world.fabric.freeze(&name(leader));
        let _frozen = world.nodes.remove(&leader);
        // The leader's lease has ended, and nobody campaigns yet.
        tokio::time::sleep(RAFT_ELECTION_MIN + Duration::from_millis(10)).await;
        let others: Vec<u64> = world.nodes.keys().copied().collect();
        let replica = |node: u64| world.nodes[&node].replica(GROUP).expect("it runs");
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
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        campaign().await;
        assert_eq!(term(others[0]), before, "yielding to another candidate");
        tokio::time::sleep(Duration::from_millis(190)).await;
        campaign().await;
        assert!(term(others[0]) > before, "the other one has had its time");
    });
}

/// Cluster seed 199: their questions crossed, each promised the other its vote, and then each voted for itself.
#[test]
fn of_two_that_campaign_at_once_one_is_elected() {
    each(0..8, async |seed| {
        let mut world = World::new(seed).await;
        world.put(1, 1, Bytes::new()).await;
        world.converge().await;
        let leader = world.leader().expect("it has answered");
        world.fabric.freeze(&name(leader));
        let _frozen = world.nodes.remove(&leader);
        tokio::time::sleep(RAFT_ELECTION_MIN + Duration::from_millis(10)).await;
        for node in world.nodes.values() {
            let raft = node.replica(GROUP).expect("it runs").raft();
            raft.trigger().elect(true).await.expect("it runs");
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert!(world.leader().is_some(), "seed {seed}");
    });
}

/// Cluster seed 41: a node that failed at each start won each election, before the others began theirs.
#[test]
fn who_has_just_started_leaves_the_campaign_to_others() {
    once(async {
        let mut world = World::new(9).await;
        world.put(1, 1, Bytes::new()).await;
        world.converge().await;
        let leader = world.leader().expect("it has answered");
        world.fabric.freeze(&name(leader));
        tokio::time::sleep(RAFT_ELECTION_MIN * 3 / 4).await;
        world.kill(leader).await;
        world.fabric.thaw(&name(leader));
        world.start(leader).await;
        // Its lease has ended, and the others don't campaign yet.
        tokio::time::sleep(RAFT_ELECTION_MIN / 4 + Duration::from_millis(10)).await;
        let replica = world.nodes[&leader].replica(GROUP).expect("it runs");
        replica.raft().trigger().elect(true).await.expect("it runs");
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert_ne!(world.leader(), Some(leader), "it leads again");
    });
}
