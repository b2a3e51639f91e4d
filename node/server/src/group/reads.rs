//! Confirms a leadership before queries are answered (P2).
//!
//! Recent acknowledgements from a quorum can replace a round of heartbeats. A leader that commits continuously always
//! has them.

use core::time::Duration;

use futures::channel::oneshot;
use polyfs_net::runtime::Runtime;
use polyfs_raft::read_index::read_index;
use polyfs_region::leader::port::{Input, Token};
use polyfs_schema::limits::{CONFIRMED_FOR, DISTANT, RAFT_HEARTBEAT};
use polyfs_schema::time::Instant;

use super::{Driver, Event};

/// Rounds in flight in a group with distant replicas.
const ROUNDS_MAX: u32 = 64;

/// The queries of one leadership that await confirmation.
#[derive(Debug, Default)]
pub(super) struct Reads {
    pub(super) waiting: Vec<Token>,
    /// Rounds in flight.
    rounds: u32,
    /// Completes when the latest round has reported, so that rounds end in order.
    latest: Option<oneshot::Receiver<()>>,
    /// When the last round that used no earlier acknowledgement began; `None` if a round has failed since.
    last_full_round: Option<Instant>,
}

impl Reads {
    /// The maximum age of the acknowledgements for a round that begins now. openraft's clock stops while the machine is
    /// suspended and `now` does not, so a full round must also be recent by `now`.
    fn begin(&mut self, now: Instant) -> Duration {
        self.rounds += 1;
        if self.rounds == 1
            && self
                .last_full_round
                .is_some_and(|at| now < at + RAFT_HEARTBEAT)
        {
            return CONFIRMED_FOR;
        }
        self.last_full_round = Some(now);
        Duration::ZERO
    }

    /// Ends the round of these tokens, and returns the inputs for the state machine.
    pub(super) fn end(&mut self, tokens: Vec<Token>, good: bool) -> impl Iterator<Item = Input> {
        self.rounds = self.rounds.saturating_sub(1);
        self.last_full_round = self.last_full_round.filter(|_| good);
        tokens.into_iter().map(move |token| match good {
            true => Input::ReadReady { token },
            false => Input::ReadFailed { token },
        })
    }
}

impl<R: Runtime> Driver<R> {
    /// One round serves every read that waits; those that come meanwhile share the next. At a distance rounds overlap:
    /// a grant and its first renewal must both fit into one lease term.
    pub(super) fn read_round(&mut self, now: Instant) {
        let overlaps = || self.reads.rounds < ROUNDS_MAX && self.replica.round_trip() >= DISTANT;
        if self.reads.waiting.is_empty() || (self.reads.rounds > 0 && !overlaps()) {
            return;
        }
        // A replica that is left as the only voter honours no lease: it elects itself as soon as it learns that.
        if !self.replica.is_settled_voter(self.replica.id()) {
            self.reads.last_full_round = None;
        }
        let max_age = self.reads.begin(now);
        let tokens = std::mem::take(&mut self.reads.waiting);
        let (replica, inbox) = (self.replica.clone(), self.inbox.clone());
        let leadership = self.leadership;
        let (reported, latest) = oneshot::channel();
        let previous = self.reads.latest.replace(latest);
        self.runtime.spawn(async move {
            let good = read_index(&replica, max_age).await.is_some();
            if let Some(previous) = previous {
                let _ = previous.await;
            }
            let _ = inbox.unbounded_send(Event::ReadRound {
                leadership,
                tokens,
                good,
            });
            drop(reported);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_acknowledgements_count_only_soon_after_a_full_round() {
        let mut reads = Reads::default();
        let mut round = |ms: u64, good| {
            let age = reads.begin(Instant(ms * 1_000_000));
            assert_eq!(reads.end(vec![Token(1)], good).count(), 1);
            age
        };
        assert_eq!(round(0, true), Duration::ZERO);
        assert_eq!(round(199, true), CONFIRMED_FOR);
        let suspended = round(200, false);
        assert_eq!(suspended, Duration::ZERO);
        assert_eq!(round(201, true), Duration::ZERO, "the last one failed");
        assert_eq!(round(202, true), CONFIRMED_FOR);
    }
}
