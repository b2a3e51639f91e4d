//! Drives [`polyfs_replication::failover`]: an early election after a leader's process has exited (P2).

use std::time::Duration;

use futures::future::select;
use openraft::raft::TransferLeaderRequest;
use openraft_rt::watch::WatchReceiver as _;
use polyfs_net::links::Links;
use polyfs_net::log_event::LogEvent;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::NodeIdentity;
use polyfs_replication::failover::{Action, Failover, Input};
use polyfs_schema::ids::ReplicaId;

use super::raft_state::read_state;
use super::replica::Replica;
use super::types::{Vote, plain_vote};

/// The connection to `peer` has closed. If `replica` follows a leader there, replaces that leader if it has exited.
pub fn on_disconnect<R: Runtime>(replica: &Replica<R>, links: &Links<R>, peer: NodeIdentity) {
    // Such a replica is parked once the coalesced heartbeats have stopped.
    if replica.is_quiet() && replica.is_paced() {
        return;
    }
    let vote = replica.metrics().borrow_watched().vote;
    let leader = links.node_of(replica.group(), ReplicaId(vote.leader_id.voted_for));
    if Failover::is_needed(plain_vote(vote), leader == Some(peer.node)) {
        let (follower, links) = (replica.clone(), links.clone());
        replica.state().log.runtime().spawn(async move {
            let driven = std::pin::pin!(drive(&follower, &links, peer, vote));
            select(follower.consensus.closing(), driven).await;
        });
    }
}

/// `vote` is the suspected leader's. Returns `None` if Raft has stopped, or refuses the waiver.
async fn drive<R: Runtime>(
    replica: &Replica<R>,
    links: &Links<R>,
    peer: NodeIdentity,
    vote: Vote,
) -> Option<()> {
    let runtime = replica.state().log.runtime();
    let now = || runtime.now().mono;
    let mut failover = Failover::new(replica.group(), replica.id(), plain_vote(vote), now());
    // Held from the waiver on, so that the replica does not hibernate.
    let mut raft = None;
    let mut input = Input::Tick;
    loop {
        input = match failover.handle_input(now(), input) {
            Action::Sleep(pause) => {
                runtime.sleep(pause).await;
                Input::Tick
            }
            Action::Probe => Input::Probed {
                seems_exited: links.seems_exited(peer),
            },
            Action::WaiveLease
                if replica
                    .leader_contact
                    .waive_lease(vote.leader_id.term, now()) =>
            {
                replica.wake(Duration::ZERO);
                let raft = raft.insert(replica.resumed_raft().await);
                // A transfer to the leader itself only ends openraft's lease here. Nothing is sent, and no vote is marked as a transfer.
                let waiver = TransferLeaderRequest::new(vote, vote.leader_id.voted_for, None);
                raft.handle_transfer_leader(waiver).await.ok()?.ok()?;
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
