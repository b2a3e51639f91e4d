//! Starts an election early after a leader's process has exited (P2).
//!
//! A closed connection and a failed redial suggest an exit, but a firewall looks the same. So they only shorten the leader
//! lease of the follower that saw them, to [`EXITED_LEADER_LEASE`]. The election is an ordinary one, with pre-vote, and
//! succeeds early only if a quorum has seen the same. A node that the failure detector finds unresponsive is treated likewise,
//! and so is a leader that a [refused candidate](Failover::after_refusing) is about to depose.
//!
//! The driver starts with [`Input::Tick`], performs each [`Action`], and returns its result as the next input. A leader whose
//! transfer is overdue serves nothing, and counts as exited. Its lease ends at once, so the driver starts with [`Input::Waived`].

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::limits::{EXITED_LEADER_LEASE, RAFT_ELECTION_MAX};
use polyfs_schema::time::Instant;

use crate::ids::Vote;

/// The interval between checks on the leader's node, and between pre-votes.
const RETRY: Duration = Duration::from_millis(50);
/// The interval between the first pre-votes of a group's followers, which all saw the exit at the same time.
const STAGGER: Duration = Duration::from_millis(15);

/// The result of the previous [`Action`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// The failover has begun, or a sleep has ended.
    Tick,
    /// The state of the leader's node.
    Probed {
        /// Whether the leader's process seems to have exited.
        seems_exited: bool,
    },
    /// The replica has heard from a leader too recently to waive the lease.
    WaiverRefused,
    /// The lease has ended.
    Waived {
        /// The group's voters.
        voters: Vec<ReplicaId>,
    },
    /// The replica's current state.
    Replica {
        /// Its vote.
        vote: Vote,
        /// False if it has failed or is held back.
        can_campaign: bool,
    },
    /// A pre-vote has begun.
    PreVoteSent {
        /// The round trip to the other voters.
        round_trip: Duration,
    },
}

/// What the driver does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Sleep, then send [`Input::Tick`].
    Sleep(Duration),
    /// Redial the leader's node, then send [`Input::Probed`].
    Probe,
    /// Try to end the leader's lease, then send [`Input::Waived`] or [`Input::WaiverRefused`].
    WaiveLease,
    /// Send [`Input::Replica`].
    ReadReplica,
    /// Start a pre-vote, then send [`Input::PreVoteSent`].
    PreVote,
    /// Stop: the leader is back, an election has begun, or the election timeout takes over.
    Stop,
}

/// One follower's attempt to replace a leader whose connection has closed.
#[derive(Debug)]
pub struct Failover {
    group: GroupId,
    replica: ReplicaId,
    /// The vote for the suspected leader.
    vote: Vote,
    /// That for a candidate which this replica has refused.
    refused: Option<Vote>,
    closed: Instant,
    is_waived: bool,
}

impl Failover {
    /// Whether a closed connection calls for a failover. `hosts_candidate` is true if it led to the candidate of `vote`.
    #[must_use]
    pub fn is_needed(vote: Vote, hosts_candidate: bool) -> bool {
        vote.is_committed && hosts_candidate
    }

    /// Begins the attempt of `replica`, which follows the candidate of `vote`.
    #[must_use]
    pub const fn new(group: GroupId, replica: ReplicaId, vote: Vote, now: Instant) -> Self {
        Self {
            group,
            replica,
            vote,
            refused: None,
            closed: now,
            is_waived: false,
        }
    }

    /// The replica has refused its vote to a candidate of a later term. That term deposes the leader, and may get no other.
    /// The replica can learn of it without taking part in its election, so that does not end the attempt.
    #[must_use]
    pub const fn after_refusing(self, candidate: Option<Vote>) -> Self {
        Self {
            refused: candidate,
            ..self
        }
    }

    /// Decides the next action.
    pub fn handle_input(&mut self, now: Instant, input: Input) -> Action {
        let elapsed = now.since(self.closed);
        let is_early = elapsed < RAFT_ELECTION_MAX;
        match input {
            Input::Tick if self.is_waived && !is_early => Action::Stop,
            Input::Tick => Action::Probe,
            Input::Probed { seems_exited } if self.is_waived => match seems_exited {
                true => Action::ReadReplica,
                false => Action::Stop,
            },
            Input::Probed { seems_exited: true } if elapsed >= EXITED_LEADER_LEASE => {
                Action::WaiveLease
            }
            Input::Probed { .. } | Input::WaiverRefused => match is_early {
                true => Action::Sleep(RETRY),
                false => Action::Stop,
            },
            Input::Waived { voters } => {
                self.is_waived = true;
                self.rank(voters)
                    .map_or(Action::Stop, |rank| Action::Sleep(STAGGER * rank))
            }
            // After a change of vote, another pre-vote would restart an election that waits for a slow disk.
            Input::Replica { vote, can_campaign } => {
                match can_campaign && (vote == self.vote || Some(vote) == self.refused) {
                    true => Action::PreVote,
                    false => Action::Stop,
                }
            }
            Input::PreVoteSent { round_trip } => Action::Sleep(RETRY + round_trip * 3),
        }
    }

    /// This voter's position, from 1, in an order that differs between groups so that their new leaders are spread.
    fn rank(&self, mut voters: Vec<ReplicaId>) -> Option<u32> {
        voters.retain(|id| *id != self.vote.candidate);
        let position = voters.iter().position(|id| *id == self.replica)?;
        let rotated = (position as u64).wrapping_add(self.group.0);
        u32::try_from(rotated % voters.len() as u64 + 1).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;

    const VOTE: Vote = Vote {
        term: 7,
        candidate: ReplicaId(1),
        is_committed: true,
    };

    fn waived() -> Input {
        let voters = (1..=3).map(ReplicaId).collect();
        Input::Waived { voters }
    }

    fn failover(group: u64, replica: u64) -> Failover {
        Failover::new(GroupId(group), ReplicaId(replica), VOTE, Instant(0))
    }

    #[test]
    fn only_the_loss_of_an_elected_leader_starts_a_failover() {
        let undecided = Vote {
            is_committed: false,
            ..VOTE
        };
        assert!(Failover::is_needed(VOTE, true));
        assert!(!Failover::is_needed(VOTE, false) && !Failover::is_needed(undecided, true));
    }

    #[test]
    fn voters_campaign_in_turn_and_learners_never() {
        let delay = |group, replica| failover(group, replica).handle_input(Instant(0), waived());
        let (first, second) = (Action::Sleep(STAGGER), Action::Sleep(STAGGER * 2));
        assert_eq!([delay(0, 2), delay(0, 3)], [first, second]);
        assert_eq!([delay(1, 2), delay(1, 3)], [second, first]);
        assert_eq!(delay(0, 4), Action::Stop);
    }

    #[test]
    fn only_the_term_of_a_refused_candidate_does_not_end_the_attempt() {
        let candidate = |term, is_committed| Vote {
            term,
            candidate: ReplicaId(3),
            is_committed,
        };
        let next = |refused, vote| {
            let can_campaign = true;
            (failover(0, 2).after_refusing(refused))
                .handle_input(Instant(0), Input::Replica { vote, can_campaign })
        };
        let refused = candidate(8, false);
        assert_eq!(next(Some(refused), refused), Action::PreVote);
        assert_eq!(next(None, refused), Action::Stop);
        for other in [candidate(8, true), candidate(9, false)] {
            assert_eq!(next(Some(refused), other), Action::Stop);
        }
    }

    #[test]
    fn no_pre_vote_precedes_the_waiver_and_no_waiver_precedes_the_short_lease() {
        for seed in polyfs_seeds::wanted(0..500) {
            let (mut rng, mut now) = (Rng::new(seed), Instant(0));
            let mut failover = failover(rng.below(9), 2);
            let mut input = Input::Tick;
            let mut is_waived = false;
            loop {
                let elapsed = now.since(Instant(0));
                assert!(elapsed < RAFT_ELECTION_MAX * 2, "seed {seed}: it must end");
                input = match failover.handle_input(now, input.clone()) {
                    Action::Sleep(pause) => {
                        now = now + pause + Duration::from_millis(rng.below(30));
                        Input::Tick
                    }
                    Action::Probe => Input::Probed {
                        seems_exited: !rng.one_in(8),
                    },
                    Action::WaiveLease => {
                        assert_eq!(input, Input::Probed { seems_exited: true }, "seed {seed}");
                        assert!(elapsed >= EXITED_LEADER_LEASE && !is_waived, "seed {seed}");
                        is_waived = rng.one_in(3);
                        if is_waived {
                            waived()
                        } else {
                            Input::WaiverRefused
                        }
                    }
                    Action::ReadReplica => {
                        assert_eq!(input, Input::Probed { seems_exited: true }, "seed {seed}");
                        let term = VOTE.term + u64::from(rng.one_in(8));
                        Input::Replica {
                            vote: Vote { term, ..VOTE },
                            can_campaign: !rng.one_in(8),
                        }
                    }
                    Action::PreVote => {
                        assert!(is_waived && elapsed < RAFT_ELECTION_MAX, "seed {seed}");
                        assert_eq!(
                            input,
                            Input::Replica {
                                vote: VOTE,
                                can_campaign: true
                            },
                            "seed {seed}"
                        );
                        Input::PreVoteSent {
                            round_trip: Duration::from_millis(rng.below(20)),
                        }
                    }
                    Action::Stop => break,
                };
            }
        }
    }
}
