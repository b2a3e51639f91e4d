//! How long a leader delays messages to a follower in order to merge them.
//!
//! A delay merges nothing unless it spans several commits, so the timers are multiples of the followers' response time.
//! They affect only when a message is sent, never what a response confirms.

use std::time::Duration;

/// The longest delay. A delayed follower must still respond often enough to count as prompt.
const DELAY_MAX: Duration = Duration::from_millis(50);
/// The response times that one batch spans.
const BATCH_RESPONSES: u32 = 32;
/// The response times after which an entry is late.
const LATE_RESPONSES: u32 = 6;
/// From this round trip on the timers do not scale: racing the followers then hides jitter and packet loss.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(10);

/// The timers of one append stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BatchTimers {
    /// The longest delay of entries for a follower outside the preferred quorum.
    pub(super) rest: Duration,
    /// An entry that is uncommitted this long after it was sent goes to all followers. Timers add up to 1 ms.
    pub(super) late: Duration,
    /// While entries flow, a follower gets a new commit index at most this often, and so applies entries in batches.
    /// An empty append, which openraft sends for each commit, waits as long to be merged into one with entries.
    pub(super) hold: Duration,
}

impl BatchTimers {
    /// The lower bounds.
    pub(super) const SHORTEST: Self = Self {
        rest: Duration::from_millis(8),
        late: Duration::from_millis(2),
        hold: Duration::from_millis(5),
    };

    /// The timers for a follower that responds in `own`, while the leader and the preferred followers take `quorum`.
    pub(super) fn new(own: Duration, quorum: Duration, round_trip: Duration) -> Self {
        // Delaying this follower would delay commits. The margin keeps noise from defeating the batching.
        let is_faster = (own + Self::SHORTEST.late) * 5 / 4 < quorum;
        if is_faster || round_trip >= ROUND_TRIP_MAX {
            return Self::SHORTEST;
        }
        let rest = (quorum * BATCH_RESPONSES).clamp(Self::SHORTEST.rest, DELAY_MAX);
        Self {
            rest,
            late: (quorum * LATE_RESPONSES).clamp(Self::SHORTEST.late, DELAY_MAX),
            hold: rest * 5 / 8,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timers(own_micros: u64, quorum_micros: u64, round_trip_micros: u64) -> BatchTimers {
        let [own, quorum, round_trip] =
            [own_micros, quorum_micros, round_trip_micros].map(Duration::from_micros);
        BatchTimers::new(own, quorum, round_trip)
    }

    #[test]
    fn timers_scale_with_the_response_time_within_bounds() {
        let millis = |it: BatchTimers| [it.rest, it.late, it.hold].map(|span| span.as_millis());
        assert_eq!(timers(100, 100, 20), BatchTimers::SHORTEST);
        assert_eq!(millis(timers(1_000, 1_000, 20)), [32, 6, 20]);
        assert_eq!(millis(timers(9_000, 5_000, 20)), [50, 30, 31]);
        assert_eq!(millis(timers(900_000, 900_000, 20)), [50, 50, 31]);
    }

    #[test]
    fn a_faster_or_distant_follower_gets_the_shortest_timers() {
        assert_ne!(timers(8_000, 10_000, 20), BatchTimers::SHORTEST);
        assert_eq!(timers(5_000, 10_000, 20), BatchTimers::SHORTEST);
        assert_eq!(timers(31_000, 31_000, 30_000), BatchTimers::SHORTEST);
    }
}
