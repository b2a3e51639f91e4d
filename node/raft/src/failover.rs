//! Drives [`polyfs_replication::failover`]: an early election after a leader's process has exited or become unresponsive, its
//! transfer is overdue, or a refused candidate deposes it (P2).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::select;
use openraft::raft::TransferLeaderRequest;
use openraft_rt::watch::WatchReceiver as _;
use polyfs_net::log_event::LogEvent;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{NodeIdentity, RaftCall, RaftReply, Refused, Reply, VoteAsk};
use polyfs_replication::failover::{Action, Failover, Input};
use polyfs_schema::ids::{NodeId, ReplicaId};

use super::consensus::Raft;
use super::raft_state::read_state;
use super::replica::Replica;
use super::types::{Vote, plain_vote};

/// The connection to `peer` has closed. If `replica` follows a leader there, replaces that leader if it has exited.
pub fn on_disconnect<R: Runtime>(replica: &Replica<R>, peer: NodeIdentity) {
    suspect(replica, peer.node, Cause::Exit(peer));
}

/// The failure detector finds `node` unresponsive. If `replica` follows a leader there, replaces that leader if it stays so.
pub fn on_unresponsive<R: Runtime>(replica: &Replica<R>, node: NodeId) {
    suspect(replica, node, Cause::Silence(node));
}

fn suspect<R: Runtime>(replica: &Replica<R>, node: NodeId, cause: Cause) {
    // Such a replica is parked once the coalesced heartbeats have stopped.
    if replica.is_quiet() && replica.is_paced() {
        return;
    }
    let vote = replica.metrics().borrow_watched().vote;
    if Failover::is_needed(
        plain_vote(vote),
        candidate_node(replica, vote) == Some(node),
    ) {
        spawn(replica, cause, vote);
    }
}

/// The node of the replica that has this one's vote.
pub fn leader_node<R: Runtime>(replica: &Replica<R>) -> Option<NodeId> {
    let vote = replica.metrics().borrow_watched().vote;
    candidate_node(replica, vote)
}

fn candidate_node<R: Runtime>(replica: &Replica<R>, vote: Vote) -> Option<NodeId> {
    (replica.links).node_of(replica.group(), ReplicaId(vote.leader_id.voted_for))
}

/// Passes a call to [`Replica::answer`], and watches for signs that the leader needs a successor.
pub(super) async fn answer<R: Runtime>(
    replica: &Replica<R>,
    call: RaftCall,
    payload: Bytes,
) -> Reply {
    let call = watch_transfers(replica, call).await;
    let candidate = match &call {
        RaftCall::Vote(ask) => Some(ask.vote),
        _ => None,
    };
    let reply = replica.answer(call, payload).await;
    if let Some(candidate) = candidate
        && let Reply::Refused(Refused::Led) | Reply::Raft(RaftReply::Vote { granted: false, .. }) =
            reply
    {
        let vote = replica.metrics().borrow_watched().vote;
        if follows(replica, vote) && vote.leader_id.term < candidate.leader_id.term {
            spawn(replica, Cause::Refused(candidate), vote);
        }
    }
    reply
}

/// Takes the news of a transfer from a call that `replica` is about to answer. A pre-vote that bears it becomes an ordinary one.
async fn watch_transfers<R: Runtime>(replica: &Replica<R>, call: RaftCall) -> RaftCall {
    let is_admitted = || !replica.is_broken() && replica.fork_guard().admits_call(replica, &call);
    match call {
        RaftCall::Transfer { from, .. } if is_admitted() => on_transfer(replica, from),
        RaftCall::PreVote(ask) if ask.transfer && is_admitted() => {
            on_overdue_transfer(replica, ask.vote.leader_id.term.saturating_sub(1)).await;
            let transfer = false;
            return RaftCall::PreVote(VoteAsk { transfer, ..ask });
        }
        _ => {}
    }
    call
}

/// The leader of `vote` has begun a transfer, and serves nothing. Its target needs the end of the log, which may take seconds
/// to cross lossy links. So once the transfer is overdue, the followers hold an election, which the target need not win.
fn on_transfer<R: Runtime>(replica: &Replica<R>, vote: Vote) {
    let wait = replica.allowance().yield_time(replica.round_trip(), 0);
    spawn(replica, Cause::Transfer(wait), vote);
}

/// Another follower has found the transfer of `term` overdue. Its pre-vote comes next, so the lease ends before this returns.
async fn on_overdue_transfer<R: Runtime>(replica: &Replica<R>, term: u64) {
    let vote = replica.metrics().borrow_watched().vote;
    if vote.leader_id.term == term && awaits_transfer(replica, vote) {
        waive_lease(replica, vote).await;
        spawn(replica, Cause::Transfer(Duration::ZERO), vote);
    }
}

/// Whether the replica still follows the leader of `vote`, and has not begun to replace it.
fn awaits_transfer<R: Runtime>(replica: &Replica<R>, vote: Vote) -> bool {
    follows(replica, vote) && !replica.leader_contact.is_abandoned(vote.leader_id.term)
}

fn follows<R: Runtime>(replica: &Replica<R>, vote: Vote) -> bool {
    let is_follower = vote.committed && vote.leader_id.voted_for != replica.id().0;
    is_follower && replica.metrics().borrow_watched().vote == vote
}

#[derive(Clone, Copy)]
enum Cause {
    /// The connection to the leader's node has closed.
    Exit(NodeIdentity),
    /// The leader's node is unresponsive.
    Silence(NodeId),
    /// The leader's transfer is overdue after this time.
    Transfer(Duration),
    /// The replica has refused this candidate. A lossy leader's late messages can renew a lease between pre-vote and vote.
    Refused(Vote),
}

fn spawn<R: Runtime>(replica: &Replica<R>, cause: Cause, vote: Vote) {
    let follower = replica.clone();
    replica.state().log.runtime().spawn(async move {
        let driven = std::pin::pin!(drive(&follower, cause, vote));
        select(follower.consensus.closing(), driven).await;
    });
}

/// Ends the lease of the leader of `vote`. The replica does not hibernate while the result is held.
async fn waive_lease<R: Runtime>(replica: &Replica<R>, vote: Vote) -> Option<Arc<Raft<R>>> {
    replica.wake(Duration::ZERO);
    let raft = replica.resumed_raft().await;
    // A transfer to the leader itself only ends openraft's lease here. Nothing is sent, and no vote is marked as a transfer.
    let waiver = TransferLeaderRequest::new(vote, vote.leader_id.voted_for, None);
    raft.handle_transfer_leader(waiver).await.ok()?.ok()?;
    Some(raft)
}

/// `vote` is that of the leader to replace. Returns `None` if there is no need, Raft has stopped, or it refuses the waiver.
async fn drive<R: Runtime>(replica: &Replica<R>, cause: Cause, vote: Vote) -> Option<()> {
    let runtime = replica.state().log.runtime();
    let now = || runtime.now().mono;
    let (mut raft, mut input) = (None, Input::Tick);
    if let Cause::Transfer(wait) = cause {
        runtime.sleep(wait).await;
        awaits_transfer(replica, vote).then_some(())?;
        replica.leader_contact.abandon(vote.leader_id.term);
        tracing::info!(group = %replica.group(), "leadership transfer is overdue; starting an election");
        raft = Some(waive_lease(replica, vote).await?);
        input = Input::Waived {
            voters: voters(replica),
        };
    }
    let refused = match cause {
        Cause::Refused(candidate) => Some(plain_vote(candidate)),
        _ => None,
    };
    let failover = Failover::new(replica.group(), replica.id(), plain_vote(vote), now());
    let mut failover = failover.after_refusing(refused);
    loop {
        input = match failover.handle_input(now(), input) {
            Action::Sleep(pause) => {
                runtime.sleep(pause).await;
                Input::Tick
            }
            Action::Probe => Input::Probed {
                seems_exited: match cause {
                    Cause::Exit(peer) => replica.links.seems_exited(peer),
                    Cause::Silence(node) => (replica.state().log.detector())
                        .with(|it, now| it.unresponsive_peers(now).contains(&node)),
                    Cause::Transfer(_) => true,
                    Cause::Refused(candidate) => {
                        [vote, candidate].contains(&replica.metrics().borrow_watched().vote)
                    }
                },
            },
            Action::WaiveLease
                if replica
                    .leader_contact
                    .waive_lease(vote.leader_id.term, now()) =>
            {
                raft = Some(waive_lease(replica, vote).await?);
                polyfs_log::debug!(name: LogEvent::LeaderLeaseWaived.name(), group = %replica.group(), "the leader's process seems to have exited");
                Input::Waived {
                    voters: voters(replica),
                }
            }
            Action::WaiveLease => Input::WaiverRefused,
            Action::ReadReplica => {
                let current = read_state(raft.as_ref()?, |state| *state.vote_ref());
                Input::Replica {
                    vote: plain_vote(current.await.ok()?),
                    can_campaign: !replica.is_broken()
                        && !replica.is_held_back()
                        && !replica.id().is_witness(),
                }
            }
            Action::PreVote => {
                raft.as_ref()?.trigger().elect(true).await.ok()?;
                Input::PreVoteSent {
                    round_trip: replica.round_trip(),
                }
            }
            Action::Stop => return Some(()),
        };
    }
}

fn voters<R: Runtime>(replica: &Replica<R>) -> Vec<ReplicaId> {
    let members = replica.metrics().borrow_watched().membership_config.clone();
    members.voter_ids().map(ReplicaId).collect()
}
