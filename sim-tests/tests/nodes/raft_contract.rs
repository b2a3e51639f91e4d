//! What a replica relies on in openraft, and what it makes up for. The tests play the leader where the order of messages
//! matters.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft_rt::watch::WatchReceiver as _;
use polyfs_master::controller::Directive;
use polyfs_net::replica::{LogId, Membership, SnapshotMeta, Vote, log_id};
use polyfs_net::runtime::Runtime as _;
use polyfs_net::wire::{AppendHead, EntryHead, RaftCall, RaftReply, Reply};
use polyfs_raft::replica::Replica;
use polyfs_raft::types::{Entry, split_entry};
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::catch_up::CatchUpResponse;
use polyfs_schema::ids::ReplicaId;
use polyfs_schema::place::Places;
use polyfs_schema::request::Space;

use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::masterless::{GROUP, NODES};
use crate::nodes::support::{once, time};

fn replica(cluster: &Cluster, node: u64) -> Replica<SimRuntime> {
    cluster.nodes[&node].replica(GROUP).expect("it runs")
}

/// A group whose replicas have applied the same, its leader's node, and the other nodes.
async fn settled(seed: u64) -> (Cluster, u64, [u64; 2]) {
    let cluster = Cluster::masterless(seed).await;
    cluster.put(1, 1, Bytes::new()).await;
    cluster.converge().await;
    let leader = cluster.leader(GROUP).expect("it has answered");
    let others = [1 + leader % NODES, 1 + (leader + 1) % NODES];
    (cluster, leader, others)
}

/// Cuts a leader off, and returns its vote and its last entry.
fn take_over(cluster: &Cluster, leader: u64) -> (Vote, LogId) {
    let metrics = replica(cluster, leader).metrics().borrow_watched().clone();
    cluster.fabric.freeze(&name(leader));
    (metrics.vote, metrics.last_applied.expect("it has applied"))
}

/// An append of blank entries and memberships, which follow `prev` in the term of `vote`.
fn append(vote: Vote, prev: LogId, entries: &[Option<Membership>], commit: LogId) -> RaftCall {
    let term = vote.leader_id.term;
    let entry = |(index, membership): (u64, &Option<Membership>)| {
        let payload = membership.clone();
        let (head, _) = split_entry(&Entry {
            log_id: log_id(term, index),
            payload: payload.map_or(EntryPayload::Blank, EntryPayload::Membership),
        });
        EntryHead {
            term,
            index,
            head,
            payload_bytes: 0,
        }
    };
    RaftCall::Append(AppendHead {
        vote,
        prev: Some(prev),
        commit: Some(commit),
        acknowledged: None,
        entries: (prev.index() + 1..).zip(entries).map(entry).collect(),
    })
}

async fn accept(follower: &Replica<SimRuntime>, append: RaftCall) {
    let reply = follower.answer(append, Bytes::new()).await;
    let is_accepted = matches!(reply, Reply::Raft(RaftReply::Append(Ok(_))));
    assert!(is_accepted, "{reply:?}");
}

fn after(id: LogId, count: u64) -> LogId {
    log_id(id.committed_leader_id().term, id.index() + count)
}

fn ids(nodes: &[u64]) -> BTreeSet<u64> {
    nodes.iter().map(|node| 10 + node).collect()
}

/// openraft asks only the voters of the last membership, even if that is not known to be committed.
#[test]
fn a_unanimous_election_awaits_no_voter_that_is_not_asked() {
    once(async || {
        let (cluster, leader, others) = settled(1).await;
        let (vote, last) = take_over(&cluster, leader);
        let changes = [vec![ids(&[1, 2, 3]), ids(&others)], vec![ids(&others)]];
        let changes = changes.map(|voters| Some(Membership::new_with_defaults(voters, [])));
        for follower in others.map(|node| replica(&cluster, node)) {
            accept(&follower, append(vote, last, &changes, after(last, 1))).await;
            follower.hold_back();
        }
        time::sleep(Duration::from_secs(3)).await;
        let leads = |node: &u64| replica(&cluster, *node).is_leader();
        assert!(others.iter().any(leads), "both voters have granted it");
    });
}

/// openraft remembers a commit index beyond the end of its log, and applies an append up to it.
#[test]
fn an_append_does_not_change_the_base_of_a_difference_that_is_being_installed() {
    once(async || {
        let (cluster, leader, [node, _]) = settled(2).await;
        let (old, last) = take_over(&cluster, leader);
        let follower = replica(&cluster, node);
        let from_leader = Vote::new_committed(old.leader_id.term + 1, old.leader_id.voted_for);
        let end = log_id(from_leader.leader_id.term, last.index() + 10);
        accept(&follower, append(from_leader, last, &[], end)).await;
        let meta = SnapshotMeta {
            last_log_id: Some(end),
            last_membership: follower.state().record().membership,
        };
        let begin = RaftCall::CatchUpBegin {
            from_leader,
            meta: meta.clone(),
            pass: 7,
            region: (Space::Data, Places::ALL),
        };
        let reply = follower.answer(begin, Bytes::new()).await;
        let has_begun = matches!(
            reply,
            Reply::Raft(RaftReply::CatchUp(CatchUpResponse::Begun { .. }))
        );
        assert!(has_begun, "{reply:?}");
        let install = RaftCall::SnapshotEnd {
            from_leader,
            meta,
            pieces: 7,
        };
        let calls = [install, append(from_leader, last, &[None], end)];
        let [install, append] = calls.map(|call| follower.answer(call, Bytes::new()));
        let (reply, _) = futures::future::join(install, append).await;
        let is_installed = matches!(reply, Reply::Raft(RaftReply::SnapshotDone(_)));
        assert!(is_installed, "{reply:?}");
        assert_eq!(follower.state().record().applied, Some(end));
    });
}

/// openraft counts the provisional acknowledgements of distant followers.
#[test]
fn a_partitioned_leader_dates_its_state_by_real_acknowledgements() {
    once(async || {
        let (cluster, leader, _) = settled(3).await;
        let one_way = Duration::from_millis(100);
        cluster.fabric.delay_between_machines(one_way);
        time::sleep(Duration::from_secs(20)).await;
        replica(&cluster, leader).rouse().await;
        time::sleep(Duration::from_secs(2)).await;
        let runtime = cluster.nodes[&leader].runtime();
        let lag = || replica(&cluster, leader).lag(runtime.now().mono, false);
        assert_eq!(lag(), Some(Duration::ZERO));
        cluster.fabric.freeze(&name(leader));
        for partitioned_for in [1, 2, 3].map(Duration::from_secs) {
            time::sleep(Duration::from_secs(1)).await;
            assert!(lag() >= Some(partitioned_for), "{:?}", lag());
        }
    });
}

/// Two leaders could otherwise end one joint membership with disjoint voters.
#[test]
fn a_joint_membership_is_only_completed() {
    once(async || {
        let (cluster, leader, others) = settled(4).await;
        let own = replica(&cluster, leader);
        let configs = vec![ids(&[1, 2, 3]), ids(&[leader])];
        let joint = Membership::new_with_defaults(configs.clone(), []);
        let raft = own.raft();
        let written = raft.append_membership(joint, EntryPayload::Blank, []);
        written.await.expect("it leads");
        let change_to = async |nodes: &[u64]| {
            let replicas = |nodes| ids(nodes).into_iter().map(ReplicaId).collect();
            cluster.nodes[&leader].obey(vec![Directive::ChangeVoters {
                group: GROUP,
                from: replicas(std::slice::from_ref(&leader)),
                voters: replicas(nodes),
            }]);
            time::sleep(Duration::from_secs(1)).await;
            own.state().record().membership.get_joint_config().clone()
        };
        assert_eq!(change_to(&others[..1]).await, configs);
        assert_eq!(change_to(&[leader]).await, [ids(&[leader])]);
    });
}

#[test]
fn voters_change_through_a_joint_membership_even_if_their_quorums_intersect() {
    once(async || {
        let (cluster, leader, [other, _]) = settled(5).await;
        let own = replica(&cluster, leader);
        let before = own.state().record().applied.expect("it has applied");
        let changed = own.change_voters(ids(&[leader, other]), false).await;
        assert_eq!(changed, Ok(()));
        let membership = own.state().record().membership;
        assert_eq!(*membership.log_id(), Some(after(before, 2)));
        assert_eq!(*membership.get_joint_config(), [ids(&[leader, other])]);
    });
}
