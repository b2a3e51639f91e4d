//! Deadlines that grow with a node's measured delays, so that a cluster which is slow everywhere keeps working.
//!
//! They only postpone elections and retries. Leases keep their fixed terms, and count from when a request was sent.

use core::time::Duration;

use polyfs_schema::limits::{DISTANT, RAFT_ELECTION_MIN};

/// The longest sync that deadlines allow for.
const SYNC_MAX: Duration = Duration::from_secs(10);
/// The same for a response.
const RESPONSE_MAX: Duration = Duration::from_millis(2500);
/// A healthy candidate has requested the vote this long after a pre-vote.
pub const YIELD_TIME: Duration = Duration::from_millis(200);
/// The most that a follower adds to its wait because an election would add to a shortage of CPU time.
const OVERLOAD_WAIT_MAX: Duration = RAFT_ELECTION_MIN.saturating_mul(3);
/// The pause after the second failed round of an election. It doubles with each further one, up to the maximum.
const BACKOFF_MIN: Duration = Duration::from_millis(400);
const BACKOFF_MAX: Duration = Duration::from_millis(6400);

/// The delays that a node measures now. Both are near zero on a healthy one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Allowance {
    sync: Duration,
    response: Duration,
}

impl Allowance {
    /// For log writes that take `sync`, and responses that come `response` later than on an idle path.
    #[must_use]
    pub fn new(sync: Duration, response: Duration) -> Self {
        Self {
            sync: sync.min(SYNC_MAX),
            response: response.min(RESPONSE_MAX),
        }
    }

    /// The same, for a peer whose log writes take `sync`.
    #[must_use]
    pub fn with_peer_sync(self, sync: Duration) -> Self {
        Self::new(self.sync.max(sync), self.response)
    }

    /// The extra time for a request that needs no disk.
    #[must_use]
    pub fn request(self) -> Duration {
        self.response * 2
    }

    /// The extra time for a request that may need a new connection, with its TLS handshake.
    #[must_use]
    pub fn connection(self) -> Duration {
        self.request() * 2
    }

    /// The extra time for a request that is logged. It may first wait for the write that is in progress.
    #[must_use]
    pub fn commit(self) -> Duration {
        self.sync * 3 + self.response * 4
    }

    /// Whether one heartbeat at a time cannot keep the leader's lease, so that they must be pipelined.
    #[must_use]
    pub fn pipelines_heartbeats(self, round_trip: Duration) -> bool {
        round_trip >= DISTANT || self.response >= RAFT_ELECTION_MIN / 2
    }

    /// How long after its last contact with a leader a follower does not campaign. A TCP retransmission takes a few round trips.
    #[must_use]
    pub fn leader_wait(self, round_trip: Duration, has_exited: bool) -> Duration {
        let usual = RAFT_ELECTION_MIN + round_trip * 3;
        match has_exited {
            true if round_trip < DISTANT => Duration::ZERO,
            true => usual,
            false => {
                usual + self.sync + self.request() + (self.response * 10).min(OVERLOAD_WAIT_MAX)
            }
        }
    }

    /// How long a replica that has granted a pre-vote waits for that candidate, which first syncs its own vote.
    #[must_use]
    pub fn yield_time(self, round_trip: Duration, failed_rounds: u32) -> Duration {
        YIELD_TIME + round_trip * 3 + self.sync * 2 + self.request() + backoff(failed_rounds)
    }

    /// How long a replica that has requested or granted a vote waits for the result. The voters sync their votes, and then
    /// the winner its victory.
    #[must_use]
    pub fn round_time(self, failed_rounds: u32) -> Duration {
        self.commit() + backoff(failed_rounds)
    }
}

/// Covers the delays of other nodes, which this one cannot measure. One split vote is normal.
fn backoff(failed_rounds: u32) -> Duration {
    match failed_rounds.checked_sub(2) {
        Some(more) => (BACKOFF_MIN * (1 << more.min(8))).min(BACKOFF_MAX),
        None => Duration::ZERO,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAN: Duration = Duration::from_millis(1);

    #[test]
    fn a_healthy_node_replaces_an_exited_leader_without_any_wait() {
        let healthy = Allowance::new(LAN, Duration::ZERO);
        assert_eq!(healthy.leader_wait(LAN, true), Duration::ZERO);
        assert!(healthy.leader_wait(LAN, false) < RAFT_ELECTION_MIN * 3 / 2);
        assert!(healthy.round_time(1) < YIELD_TIME / 10 && !healthy.pipelines_heartbeats(LAN));
    }

    #[test]
    fn a_round_outlasts_its_syncs_and_grows_when_it_fails() {
        let sync = Duration::from_secs(5);
        let slow = Allowance::new(sync, Duration::ZERO);
        assert!(slow.yield_time(LAN, 0) > sync * 2 && slow.round_time(0) > sync * 2);
        assert_eq!(slow.leader_wait(LAN, true), Duration::ZERO);
        let rounds = [0, 1, 2, 3, 4, u32::MAX].map(|it| Allowance::default().round_time(it));
        assert_eq!(
            rounds.map(|it| it.as_millis()),
            [0, 0, 400, 800, 1600, 6400]
        );
    }
}
