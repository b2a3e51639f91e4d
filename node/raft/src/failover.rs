//! Early elections after a leader's process has exited (P2).
//!
//! A closed connection and a failed redial suggest an exit, but a firewall looks the same. So they only shorten the leader
//! lease of the follower that saw them, to [`EXITED_LEADER_LEASE`]. The election is an ordinary one, with pre-vote, and
//! succeeds early only if a quorum has seen the same.

use std::time::Duration;

use openraft::raft::TransferLeaderRequest;
use openraft_rt::watch::WatchReceiver as _;
use polyfs_net::links::Links;
use polyfs_net::log_event::LogEvent;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::NodeIdentity;
use polyfs_schema::ids::ReplicaId;
use polyfs_schema::limits::{EXITED_LEADER_LEASE, RAFT_ELECTION_MAX};
use polyfs_schema::planted;

use super::replica::Replica;
use super::types::Vote;

/// The interval between checks on the leader's node, and between pre-votes.
const RETRY: Duration = Duration::from_millis(50);
/// The interval between the first pre-votes of a group's followers, which all saw the exit at the same time.
const STAGGER: Duration = Duration::from_millis(15);

/// The connection to `peer` has closed. If `replica` follows a leader there, replaces that leader if it has exited.
pub fn on_disconnect<R: Runtime>(replica: &Replica<R>, links: &Links<R>, peer: NodeIdentity) {
    let vote = replica.metrics().borrow_watched().vote;
    let leader = links.node_of(replica.group(), ReplicaId(vote.leader_id.voted_for));
    if vote.committed && leader == Some(peer.node) && !planted!("leader_exit_ignored") {
        let failover = Failover {
            replica: replica.clone(),
            links: links.clone(),
            peer,
            vote,
        };
        replica.state().log.runtime().spawn(async move {
            failover.run().await;
        });
    }
}

struct Failover<R: Runtime> {
    replica: Replica<R>,
    links: Links<R>,
    peer: NodeIdentity,
    /// The suspected leader's vote.
    vote: Vote,
}

impl<R: Runtime> Failover<R> {
    /// Ends when the leader is back, an election has begun, or the election timeout takes over.
    async fn run(&self) -> Option<()> {
        let (replica, runtime) = (&self.replica, self.replica.state().log.runtime());
        let closed = runtime.now().mono;
        let elapsed = || runtime.now().mono.since(closed);
        let term = self.vote.leader_id.term;
        while !(self.links.seems_exited(self.peer)
            && elapsed() >= EXITED_LEADER_LEASE
            && replica.vacancy.waive_lease(term, runtime.now().mono))
        {
            if elapsed() >= RAFT_ELECTION_MAX {
                return None;
            }
            runtime.sleep(RETRY).await;
        }
        replica.wake(Duration::ZERO);
        let raft = replica.unshelved().await;
        // A transfer to the leader itself only ends openraft's lease here. Nothing is sent, and no vote is marked as a transfer.
        let waiver = TransferLeaderRequest::new(self.vote, self.vote.leader_id.voted_for, None);
        raft.handle_transfer_leader(waiver).await.ok()?.ok()?;
        tracing::debug!(name: LogEvent::LeaderLeaseWaived.name(), group = %replica.group(), "the leader's process seems to have exited");
        runtime.sleep(STAGGER * self.rank()?).await;
        while elapsed() < RAFT_ELECTION_MAX && self.links.seems_exited(self.peer) {
            // Another pre-vote would restart an election that waits for a slow disk.
            let vote = raft.with_raft_state(|state| *state.vote_ref()).await.ok()?;
            if vote != self.vote || replica.is_broken() || replica.is_held_back() {
                break;
            }
            raft.trigger().elect(true).await.ok()?;
            runtime.sleep(RETRY + replica.round_trip() * 3).await;
        }
        Some(())
    }

    /// This voter's position, from 1, in an order that differs between groups so that their new leaders are spread.
    fn rank(&self) -> Option<u32> {
        let members = self
            .replica
            .metrics()
            .borrow_watched()
            .membership_config
            .clone();
        let mut voters: Vec<u64> = members.voter_ids().collect();
        voters.retain(|id| *id != self.vote.leader_id.voted_for);
        let position = voters.iter().position(|id| *id == self.replica.id().0)?;
        let rotated = (position as u64).wrapping_add(self.replica.group().0);
        u32::try_from(rotated % voters.len() as u64 + 1).ok()
    }
}
