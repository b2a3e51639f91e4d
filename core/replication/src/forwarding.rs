//! Chooses where a follower gets an append's payloads when its leader's uplink is slow or full.
//!
//! The followers form a chain. The leader sends payloads to the first, and refers each of the others to a peer that has already
//! acknowledged them. Only the leader waits, so followers cannot wait for each other. No safety rule depends on the route: a
//! follower verifies and stores the whole entry before it acknowledges.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::ids::ReplicaId;
use polyfs_schema::limits::{FAST_RATE, RAFT_HEARTBEAT};
use polyfs_schema::time::Instant;

/// An append with fewer payload bytes always goes directly.
pub const PAYLOAD_BYTES_MIN: usize = 64 << 10;
/// The longest that a leader defers an append, and that a follower fetches one.
pub const TIMEOUT: Duration = Duration::from_secs(30);
/// A follower checks this often that its source keeps the required rate.
pub const RATE_CHECK: Duration = Duration::from_secs(4);
/// A follower that failed to forward is not used again for this long.
pub const SUSPENSION: Duration = Duration::from_secs(60);
/// A forwarder keeps applied entries this long, for the rest of the chain.
pub const LOG_RETENTION: Duration = Duration::from_secs(60);
/// On a fast link, the leader itself supplies a follower that lags by this much: its source may be the slower one.
const LAG_MAX: Duration = Duration::from_secs(2);
/// On a fast link, a writer's node waits for a forwarder that lags by less than this.
const AWAITED_LAG_MAX: Duration = Duration::from_millis(500);

/// An uplink that is slow enough for forwarding, and the limits that follow from its rate.
#[derive(Clone, Copy, Debug)]
pub struct SlowLink(u64);

impl SlowLink {
    /// `None` if `rate`, in bytes per second, is fast or zero.
    #[must_use]
    pub fn new(rate: u64) -> Option<Self> {
        (1..FAST_RATE).contains(&rate).then_some(Self(rate))
    }

    fn time_for(self, bytes: usize) -> Duration {
        Duration::from_micros(bytes as u64 * 1_000_000 / self.0)
    }

    /// Whether sending so many bytes over the idle link takes longer than the two round trips that a hop adds.
    #[must_use]
    pub fn is_worth_a_hop(self, bytes: usize, round_trip: Duration) -> bool {
        self.time_for(bytes) >= round_trip * 2
    }

    /// The bytes that one follower may be fetching at once.
    #[must_use]
    pub fn window_bytes(self) -> u64 {
        self.0.max(4 << 20)
    }

    /// The chain bypasses a follower that owes an acknowledgement for this long.
    #[must_use]
    pub fn stall_timeout(self) -> Duration {
        Duration::from_secs(3) + self.time_for(8 << 20)
    }

    /// The bytes per second that a forwarder must deliver: half of what the leader could send to each follower.
    #[must_use]
    pub fn required_rate(self, followers: usize) -> u64 {
        self.0 / (2 * followers.max(1) as u64)
    }
}

/// An uplink whose leader forwards.
#[derive(Clone, Copy, Debug)]
pub enum Bottleneck {
    /// A second copy costs more than any hop.
    Slow(SlowLink),
    /// It is fast but full, at so many bytes per second. A second copy is better than a long wait.
    Full(u64),
}

impl Bottleneck {
    /// The bytes that one follower may be fetching at once.
    #[must_use]
    pub fn window_bytes(self) -> u64 {
        match self {
            Self::Slow(link) => link.window_bytes(),
            Self::Full(rate) => (rate / 16).clamp(4 << 20, 16 << 20),
        }
    }

    /// The chain bypasses a follower that owes an acknowledgement for this long.
    #[must_use]
    pub fn stall_timeout(self, round_trip: Duration) -> Duration {
        match self {
            Self::Slow(link) => link.stall_timeout(),
            Self::Full(rate) => {
                RAFT_HEARTBEAT + round_trip * 2 + SlowLink(rate.max(1)).time_for(8 << 20)
            }
        }
    }

    /// The bytes per second that a forwarder must deliver.
    #[must_use]
    pub fn required_rate(self, followers: usize) -> u64 {
        match self {
            Self::Slow(link) => link.required_rate(followers),
            Self::Full(_) => SlowLink(FAST_RATE).required_rate(followers),
        }
    }
}

/// How long after their commit a follower is sent entries.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lag {
    /// A committed index that it has not been sent, and since when.
    behind: Option<(u64, Instant)>,
    /// How long the previous such index took.
    previous: Option<Duration>,
}

impl Lag {
    /// Records how far the follower has been sent the log, and how far that is committed.
    pub fn update(&mut self, now: Instant, sent: u64, committed: u64) {
        if let Some((_, since)) = self.behind.take_if(|(index, _)| *index <= sent) {
            self.previous = Some(now.since(since));
        }
        match sent < committed {
            true => self.behind = self.behind.or(Some((committed, now))),
            false => self.previous = Some(Duration::ZERO),
        }
    }

    /// The lag, which is unbounded until the follower has caught up once.
    #[must_use]
    pub fn get(&self, now: Instant) -> Duration {
        let current = self.behind.map_or(Duration::ZERO, |(_, at)| now.since(at));
        self.previous.unwrap_or(Duration::MAX).max(current)
    }
}

/// The evidence that a follower shares its uplink with a mount that is writing, weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriterMatch {
    /// There is none.
    None,
    /// They run on one kernel, possibly in network namespaces with separate links.
    Machine,
    /// They have the same address, or are one process.
    Address,
}

/// A follower as its leader sees it.
#[derive(Clone, Copy, Debug)]
pub struct Follower {
    /// Its replica.
    pub id: ReplicaId,
    /// It is responsive, and neither stalled, suspended nor a recent outlier of the failure detector.
    pub can_forward: bool,
    /// A writer's uplink already carries one copy, so it goes last.
    pub writer: WriterMatch,
    /// Voters go first, because commits wait for them.
    pub is_voter: bool,
    /// Its distance from the leader on the ring of node IDs, which spreads the chains of different leaders.
    pub distance: u64,
    /// The last log index that it was sent or has acknowledged.
    pub sent: u64,
    /// The last log index that it has acknowledged.
    pub acknowledged: u64,
}

impl Follower {
    fn position(&self) -> (bool, bool, WriterMatch, u64) {
        (
            !self.can_forward,
            !self.is_voter,
            self.writer,
            self.distance,
        )
    }
}

/// How a follower gets an append's payloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// The leader sends them.
    Direct,
    /// It fetches them from this peer.
    Peer(ReplicaId),
    /// A peer will have them soon.
    Wait,
}

/// The route to `target` for an append that ends at log index `last`.
#[must_use]
pub fn route(followers: &[Follower], target: &Follower, last: u64) -> Route {
    let peers = || {
        followers
            .iter()
            .filter(|peer| peer.can_forward && peer.id != target.id)
            .filter(|peer| peer.is_voter || !target.is_voter)
            .filter(|peer| peer.writer <= target.writer)
    };
    // A peer that is catching up would delay the target.
    let predecessor = peers()
        .filter(|peer| peer.position() < target.position() && peer.sent >= target.acknowledged)
        .max_by_key(|peer| peer.position());
    // Later peers are ahead if the target is catching up. The last of them has an idle uplink.
    let overtaker = peers()
        .filter(|peer| peer.position() > target.position())
        .filter(|peer| peer.sent >= last)
        .max_by_key(|peer| (peer.acknowledged >= last, peer.position()));
    let mut sources = predecessor.into_iter().chain(overtaker);
    match sources.find(|peer| peer.acknowledged >= last) {
        Some(source) => Route::Peer(source.id),
        None if predecessor.or(overtaker).is_some() => Route::Wait,
        None => Route::Direct,
    }
}

/// As [`route`], for [`Bottleneck::Full`]. The append's commit waits for `needed` followers: none if it is committed.
#[must_use]
pub fn route_fast(
    followers: &[Follower],
    target: &Follower,
    last: u64,
    needed: usize,
    lag: impl Fn(ReplicaId) -> Duration,
) -> Route {
    // No commit waits for a second hop. In a group of three, the first of the chain completes the quorum.
    let ahead = followers
        .iter()
        .filter(|peer| peer.position() < target.position());
    let is_needed = needed > 1 && ahead.count() < needed;
    if is_needed || lag(target.id) >= LAG_MAX {
        return Route::Direct;
    }
    // A writer's node does not forward. Unless it lets the others catch up, all keep getting their own copies.
    let mut followers: Vec<Follower> = followers.to_vec();
    for peer in &mut followers {
        if peer.writer < target.writer && lag(peer.id) < AWAITED_LAG_MAX {
            peer.sent = peer.sent.max(target.acknowledged);
        }
    }
    route(&followers, target, last)
}

#[cfg(test)]
mod tests {
    use super::Route::{Direct, Wait};
    use super::*;

    fn chain(acknowledged: [u64; 3]) -> [Follower; 3] {
        core::array::from_fn(|at| Follower {
            id: ReplicaId(at as u64),
            can_forward: true,
            writer: WriterMatch::None,
            is_voter: true,
            distance: at as u64,
            sent: acknowledged[at],
            acknowledged: acknowledged[at],
        })
    }

    fn routes(followers: [Follower; 3]) -> [Route; 3] {
        followers.map(|it| route(&followers, &it, it.sent + 1))
    }

    fn peer(id: u64) -> Route {
        Route::Peer(ReplicaId(id))
    }

    #[test]
    fn each_follower_fetches_what_its_predecessor_has_acknowledged() {
        assert_eq!(routes(chain([5, 5, 5])), [Direct, Wait, Wait]);
        assert_eq!(routes(chain([6, 5, 5])), [Direct, peer(0), Wait]);
        assert_eq!(routes(chain([7, 6, 5])), [Direct, peer(0), peer(1)]);
    }

    #[test]
    fn a_lagging_follower_delays_no_other_and_catches_up_from_the_last() {
        assert_eq!(routes(chain([1, 6, 5])), [peer(2), Direct, peer(1)]);
    }

    #[test]
    fn writers_learners_and_failed_forwarders_go_last() {
        let changes: [fn(&mut Follower); 3] = [
            |it| it.writer = WriterMatch::Address,
            |it| it.is_voter = false,
            |it| it.can_forward = false,
        ];
        for change in changes {
            let mut followers = chain([5, 5, 5]);
            change(&mut followers[0]);
            assert_eq!(routes(followers), [Wait, Direct, Wait]);
        }
    }

    #[test]
    fn no_voter_waits_for_a_learner() {
        let mut followers = chain([5, 5, 5]);
        followers[0].writer = WriterMatch::Address;
        (followers[1].is_voter, followers[2].is_voter) = (false, false);
        followers[1].sent += 1;
        assert_eq!(routes(followers)[0], Direct, "a commit waits for a copy");
    }

    fn fast_routes(followers: [Follower; 3], needed: usize, lag: Duration) -> [Route; 3] {
        followers.map(|it| route_fast(&followers, &it, it.sent + 1, needed, |_| lag))
    }

    #[test]
    fn a_fast_leader_supplies_its_quorum_and_lagging_followers_itself() {
        let level = chain([5, 5, 5]);
        assert_eq!(fast_routes(level, 1, Duration::ZERO), [Direct, Wait, Wait]);
        assert_eq!(
            fast_routes(level, 2, Duration::ZERO),
            [Direct, Direct, Wait]
        );
        assert_eq!(fast_routes(level, 1, LAG_MAX), [Direct; 3]);
    }

    #[test]
    fn a_writer_that_is_slightly_ahead_lets_the_others_pass() {
        let mut followers = chain([8, 5, 5]);
        followers[0].writer = WriterMatch::Address;
        assert_eq!(
            fast_routes(followers, 1, Duration::ZERO),
            [Wait, Direct, Wait]
        );
        assert_eq!(fast_routes(followers, 1, AWAITED_LAG_MAX)[0], Direct);
    }

    #[test]
    fn the_lag_lasts_until_the_follower_has_caught_up() {
        let (mut lag, at) = (Lag::default(), |it| Instant(0) + Duration::from_secs(it));
        for (second, sent, committed, expected) in [
            (0, 1, 5, u64::MAX),
            (3, 5, 9, 3),
            (7, 8, 12, 4),
            (8, 12, 12, 0),
            (99, 13, 14, 0),
        ] {
            lag.update(at(second), sent, committed);
            assert_eq!(lag.get(at(second)).as_secs(), expected);
        }
    }

    #[test]
    fn some_follower_always_proceeds() {
        for case in 0..1 << 12 {
            let bits = [0, 4, 8].map(|shift| (case >> shift) & 15_u64);
            let mut followers = chain(bits.map(|it| it & 3));
            for (follower, bits) in followers.iter_mut().zip(bits) {
                follower.can_forward = bits & 4 == 0;
                if bits & 8 != 0 {
                    follower.writer = WriterMatch::Address;
                }
            }
            assert_ne!(routes(followers), [Wait; 3], "{followers:?}");
            let fast = fast_routes(followers, 1, Duration::ZERO);
            assert_ne!(fast, [Wait; 3], "{followers:?}");
        }
    }
}
