//! How much bulk data a connection may have in flight, and its round-trip time.
//!
//! TCP fills every buffer on the path, and a heartbeat then waits behind all of them. This window is acknowledged by the
//! peer process, so it covers socket buffers, routers and proxies alike, and keeps just enough queued to use the link. It
//! is a delay-based controller and never retransmits: TCP does that.

use alloc::collections::VecDeque;
use core::ops::Range;
use core::time::Duration;

use polyfs_schema::time::Instant;

use crate::route::STALL;

/// The window of a new or long idle connection.
const INITIAL_BYTES: usize = 32 << 10;
/// The smallest window. It is also added to every estimate, so that connections sharing a link converge on equal shares.
const MIN_BYTES: usize = 4 << 10;
const MAX_BYTES: usize = 64 << 20;
const FRAGMENT_BYTES_MIN: usize = 4 << 10;
/// The queueing delay aimed at grows with the round trip, between these bounds.
const TARGET_MIN: Duration = Duration::from_millis(30);
const TARGET_MAX: Duration = Duration::from_millis(75);
/// A yielding connection queues this long plus one round trip, or [`YIELDING_BYTES_MIN`] if that is more.
const YIELDING_TARGET: Duration = Duration::from_millis(4);
const YIELDING_BYTES_MIN: usize = 128 << 10;
/// The shortest round trip is remembered this long.
const SHORTEST_FOR: Duration = Duration::from_secs(10);
/// After a round with a full queue, the window grows only slowly for so many rounds.
const CAUTIOUS_ROUNDS: u32 = 3;
/// A connection in use measures its round trip this often.
const MEASURE_EVERY: Duration = Duration::from_secs(2);
/// An idle window halves after this plus two round trips, because TCP's own window shrinks too.
const IDLE: Duration = Duration::from_millis(200);
/// A wait that exceeds two round trips by this much may be a TCP retransmission. Flow control queues less.
pub(crate) const RETRANSMISSION: Duration = Duration::from_millis(180);
/// Such waits add up for this long.
const LOSSES_WITHIN: Duration = Duration::from_secs(8);

/// A fragment or ping that is not acknowledged yet.
#[derive(Debug)]
struct Flight {
    sent: Instant,
    bytes: usize,
    /// Bytes in flight ahead of it when it was sent.
    ahead: usize,
}

/// The acknowledgements of one round trip.
#[derive(Debug, Default)]
struct Round {
    began: Instant,
    /// Some fragment met less than the target delay.
    has_room: bool,
    /// The largest window that any of them justifies.
    justified: usize,
    /// The most bytes acknowledged within one target delay. A burst shows the link's rate before the window fills it.
    peak: usize,
}

/// The sending side of one connection. Acknowledgements arrive in order, one for each fragment or ping.
#[derive(Debug)]
pub struct Window {
    limit: usize,
    /// The largest limit since a measurement last agreed with the round trip.
    highest: usize,
    cautious_rounds: u32,
    in_flight: usize,
    flights: VecDeque<Flight>,
    /// The latest round trips with nothing in flight ahead, newest first.
    unloaded: [Option<Duration>; 3],
    measured: Instant,
    /// The round trip of the last acknowledgement.
    latest: Duration,
    /// The peer's arrival time minus our send time without queueing, in nanoseconds. Only changes in it mean anything.
    offset: i128,
    round: Round,
    previous_peak: usize,
    /// When the current interval of one target delay began by the peer's clock, and the bytes that arrived in it.
    interval: (Instant, usize),
    last_data: Instant,
    /// The queueing delay of the last acknowledged fragment.
    delay: Duration,
    is_yielding: bool,
    /// The shortest recent round trip, and its time. Unlike `unloaded`, it outlasts the queues of other connections.
    shortest: Option<(Duration, Instant)>,
    last_ack: Instant,
    /// When the latest waits for a retransmission ended and how long they took, newest first.
    losses: [Option<(Instant, Duration)>; 4],
    /// The latest such wait, until it is taken.
    loss: Option<Range<Instant>>,
}

fn scaled(bytes: usize, times: Duration, per: Duration) -> usize {
    let scaled = bytes as u128 * times.as_nanos() / per.as_nanos().max(1);
    usize::try_from(scaled).map_or(MAX_BYTES, |bytes| bytes.min(MAX_BYTES))
}

impl Window {
    /// A new connection; `handshake` is the round trip of its handshake, if this side measured it.
    #[must_use]
    pub fn new(now: Instant, handshake: Option<Duration>) -> Self {
        Self {
            limit: INITIAL_BYTES,
            highest: 0,
            cautious_rounds: 0,
            in_flight: 0,
            flights: VecDeque::new(),
            unloaded: [handshake, None, None],
            measured: now,
            latest: Duration::ZERO,
            offset: 0,
            round: Round::default(),
            previous_peak: 0,
            interval: (Instant::default(), 0),
            last_data: now,
            delay: Duration::ZERO,
            is_yielding: false,
            shortest: None,
            last_ack: now,
            losses: [None; 4],
            loss: None,
        }
    }

    /// Keeps the queue much shorter, for commits on the same link. A pause of either process then leaves the link idle.
    pub fn set_yielding(&mut self, is_yielding: bool) {
        self.is_yielding = is_yielding;
    }

    /// The most bytes in flight.
    fn effective_limit(&self) -> usize {
        let Some((round_trip, _)) = self.shortest.filter(|_| self.is_yielding) else {
            return self.limit;
        };
        let peak = self.round.peak.max(self.previous_peak);
        let bytes = scaled(peak, round_trip * 2 + YIELDING_TARGET, self.target());
        self.limit.min(bytes.max(YIELDING_BYTES_MIN))
    }

    /// The recent round trip without this connection's own queueing; zero until measured.
    #[must_use]
    pub fn round_trip(&self) -> Duration {
        let samples = self.unloaded.into_iter().flatten();
        samples.min().unwrap_or_default()
    }

    fn target(&self) -> Duration {
        (TARGET_MIN + self.round_trip() / 8).min(TARGET_MAX)
    }

    /// Whether the last acknowledged fragment waited in a queue on the path.
    #[must_use]
    pub fn met_queue(&self) -> bool {
        let target = match self.effective_limit() < self.limit {
            true => YIELDING_TARGET,
            false => self.target(),
        };
        self.delay >= target / 3
    }

    /// Whether it waits for a retransmission or just has, and its recent waits together were as long as a stall.
    #[must_use]
    pub fn is_losing_packets(&self, now: Instant) -> bool {
        let ended = self.losses.iter().flatten();
        let ended = ended.map(|(at, wait)| (now.since(*at), *wait));
        let ongoing = self.awaits_retransmission_since(now);
        let ongoing = ongoing.map(|began| (Duration::ZERO, now.since(began)));
        let waits = ended.chain(ongoing).filter(|(age, _)| *age < LOSSES_WITHIN);
        // The shortest wait ends too soon after it counts for a periodic check to see it.
        waits.clone().any(|(age, _)| age < RETRANSMISSION * 2)
            && waits.clone().count() > 1
            && waits.map(|(_, wait)| wait).sum::<Duration>() >= STALL
    }

    /// The latest wait for a retransmission that has ended since the last call.
    pub fn take_retransmission(&mut self) -> Option<Range<Instant>> {
        self.loss.take()
    }

    fn awaits_retransmission_since(&self, now: Instant) -> Option<Instant> {
        let began = self.flights.front()?.sent.max(self.last_ack);
        (now.since(began) >= RETRANSMISSION + self.round_trip() * 2).then_some(began)
    }

    /// Whether everything sent is acknowledged.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.flights.is_empty()
    }

    /// How long the last acknowledged fragment took to be queued and transmitted.
    #[must_use]
    pub fn transit(&self) -> Duration {
        self.latest
            .saturating_sub(self.shortest.map_or(self.latest, |(least, _)| least))
    }

    /// How long an acknowledgement takes now, with all queues.
    #[must_use]
    pub fn latency(&self, now: Instant) -> Duration {
        let oldest = self.flights.front().map(|it| now.since(it.sent));
        self.latest.max(oldest.unwrap_or_default())
    }

    /// Whether a ping should go out with the next frame: the round trip is unknown, old, or seems to have grown.
    #[must_use]
    pub fn wants_ping(&self, now: Instant) -> bool {
        self.is_idle() && (self.is_unsure() || now.since(self.measured) >= MEASURE_EVERY)
    }

    fn is_unsure(&self) -> bool {
        self.unloaded[2].is_none() || self.unloaded[0] > Some(self.round_trip() + self.target())
    }

    /// A longer route looks like a queue, and only an empty window tells them apart. This is done on suspicion only:
    /// connections that share a link would otherwise keep mistaking each other's queues for distance.
    fn must_drain(&self, now: Instant) -> bool {
        let pause = if self.limit * 4 <= self.highest {
            MEASURE_EVERY / 4
        } else if self.unloaded[0] > Some(self.round_trip() + self.target()) {
            MEASURE_EVERY
        } else {
            return false;
        };
        now.since(self.measured) >= pause.max(self.round_trip() * 4)
            && self.flights.front().is_some_and(|first| first.ahead > 0)
    }

    /// The bytes that are not acknowledged yet.
    #[must_use]
    pub const fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// How large the next fragment may be, or `None` until an acknowledgement arrives.
    pub fn allowance(&mut self, now: Instant) -> Option<usize> {
        let (base, target) = (self.round_trip(), self.target());
        if self.in_flight == 0 {
            let halvings = scaled(1, now.since(self.last_data), IDLE + base * 2).min(16);
            self.limit = (self.limit >> halvings).max(self.limit.min(INITIAL_BYTES));
            self.last_data = now;
        }
        let limit = self.effective_limit();
        (self.in_flight < limit && !self.must_drain(now))
            .then(|| scaled(limit, target / 3, base + target).max(FRAGMENT_BYTES_MIN))
    }

    /// Records a fragment, or a ping of zero bytes.
    pub fn sent(&mut self, now: Instant, bytes: usize) {
        self.flights.push_back(Flight {
            sent: now,
            bytes,
            ahead: self.in_flight,
        });
        self.in_flight += bytes;
    }

    /// Records the next acknowledgement; `arrived` is by the peer's clock. Returns the bytes that it covers, or `None` if
    /// nothing was in flight.
    pub fn acknowledged(&mut self, now: Instant, arrived: Instant) -> Option<usize> {
        if let Some(began) = self.awaits_retransmission_since(now) {
            self.loss = Some(began..now);
            self.losses.rotate_right(1);
            self.losses[0] = Some((now, now.since(began)));
        }
        self.last_ack = now;
        let flight = self.flights.pop_front()?;
        self.in_flight -= flight.bytes;
        let took = now.since(flight.sent);
        self.latest = took;
        if flight.ahead == 0 || took < self.round_trip() {
            self.unloaded = [Some(took), self.unloaded[0], self.unloaded[1]];
            self.measured = now;
            if took <= self.round_trip() + self.target() {
                self.highest = self.limit;
            }
        }
        if self
            .shortest
            .is_none_or(|(least, at)| took <= least || now.since(at) >= SHORTEST_FOR)
        {
            self.shortest = Some((self.round_trip(), now));
        }
        let delay = self.outbound_delay(took, i128::from(arrived.0) - i128::from(flight.sent.0));
        if flight.bytes > 0 {
            self.last_data = now;
            self.delay = delay;
            // A queue on the way back bunches acknowledgements, so their own times would overstate the rate.
            if arrived.since(self.interval.0) >= self.target() {
                self.interval = (arrived, 0);
            }
            self.interval.1 += flight.bytes;
            self.adjust(now, &flight, took, delay);
        }
        Some(flight.bytes)
    }

    /// The part of a round trip spent queued on the way out. The peer's bulk data delays acknowledgements, and must not
    /// throttle this direction. The clamp bounds the effect of clock drift.
    fn outbound_delay(&mut self, took: Duration, one_way: i128) -> Duration {
        let both = took.saturating_sub(self.round_trip());
        let nanos = u64::try_from((one_way - self.offset).max(0)).unwrap_or(u64::MAX);
        let delay = Duration::from_nanos(nanos).min(both);
        self.offset = one_way - delay.as_nanos().cast_signed();
        delay.max(both.saturating_sub(self.target() * 2))
    }

    fn adjust(&mut self, now: Instant, flight: &Flight, took: Duration, delay: Duration) {
        let target = self.target();
        let wanted = took.saturating_sub(delay) + target;
        let delivered = flight.ahead + flight.bytes;
        let round = &mut self.round;
        round.peak = round.peak.max(self.interval.1);
        round.has_room |= delay < target;
        let justified = match delay < target {
            true => (delivered * 4).max(INITIAL_BYTES),
            false => scaled(delivered, wanted, took) + MIN_BYTES,
        };
        round.justified = round.justified.max(justified);
        if round.has_room && self.cautious_rounds == 0 {
            let by_rate = scaled(round.peak.max(self.previous_peak), wanted, target);
            let grown = (self.limit + flight.bytes).min(by_rate + MIN_BYTES);
            self.limit = self.limit.max(grown.min(MAX_BYTES));
        }
        self.highest = self.highest.max(self.limit);
        if flight.sent > round.began && now.since(round.began) >= target {
            self.limit = round.justified.min(self.limit + MIN_BYTES).min(MAX_BYTES);
            self.cautious_rounds = match round.has_room {
                true => self.cautious_rounds.saturating_sub(1),
                false => CAUTIOUS_ROUNDS,
            };
            self.previous_peak = round.peak;
            *round = Round {
                began: now,
                ..Round::default()
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A sender that always has data, behind a bottleneck with an unbounded queue.
    struct Path {
        window: Window,
        now: Instant,
        free_at: Instant,
        /// When each acknowledgement returns, and the peer's timestamp in it.
        acks: VecDeque<(Instant, Instant)>,
    }

    impl Path {
        fn new() -> Self {
            let now = Instant::default();
            Self {
                window: Window::new(now, None),
                now,
                free_at: now,
                acks: VecDeque::new(),
            }
        }

        /// Returns the percentage of the link used, and the longest queueing delay in milliseconds.
        fn run(&mut self, seconds: u64, mbit: u64, out_ms: u64, back_ms: u64) -> (u64, u128) {
            let end = self.now + Duration::from_secs(seconds);
            let (mut bytes, mut worst) = (0, Duration::ZERO);
            while self.now < end {
                while let Some(size) = self.window.allowance(self.now) {
                    self.window.sent(self.now, size);
                    let sending = Duration::from_nanos(size as u64 * 8000 / mbit);
                    self.free_at = self.free_at.max(self.now) + sending;
                    worst = worst.max(self.free_at.since(self.now));
                    let arrives = self.free_at + Duration::from_millis(out_ms);
                    let returns = arrives + Duration::from_millis(back_ms);
                    self.acks.push_back((returns, arrives + MEASURE_EVERY * 99));
                    assert!(self.acks.len() < 10_000, "the window closes");
                }
                let (returns, stamp) = self.acks.pop_front().unwrap();
                self.now = self.now.max(returns);
                bytes += self.window.acknowledged(self.now, stamp).unwrap() as u64;
            }
            (bytes / (seconds * mbit * 1250), worst.as_millis())
        }
    }

    #[test]
    fn only_repeated_waits_for_retransmissions_show_losses() {
        // Returns whether the window reports losses just before the acknowledgement.
        let ping = |path: &mut Path, millis: u64| {
            path.window.sent(path.now, 0);
            path.now = path.now + Duration::from_millis(millis);
            let is_losing = path.window.is_losing_packets(path.now);
            path.window.acknowledged(path.now, path.now).unwrap();
            is_losing
        };
        let mut near = Path::new();
        let verdicts = [1, 210, 210, 210, 1, 210].map(|millis| ping(&mut near, millis));
        assert_eq!(verdicts, [false, false, false, false, false, true]);
        let is_losing_after = |span| near.window.is_losing_packets(near.now + span);
        assert!(is_losing_after(RETRANSMISSION) && !is_losing_after(RETRANSMISSION * 2));
        let wait = near.now - Duration::from_millis(210)..near.now;
        assert_eq!(near.window.take_retransmission(), Some(wait));
        assert_eq!(near.window.take_retransmission(), None);
        near.now = near.now + LOSSES_WITHIN;
        assert!(!ping(&mut near, 210), "old losses count");
        let mut near = Path::new();
        let verdicts = [1, 900, 210].map(|millis| ping(&mut near, millis));
        assert_eq!(verdicts, [false, false, true], "long waits count more");
        let mut distant = Path::new();
        assert!((0..20).all(|_| !ping(&mut distant, 300)));
    }

    #[test]
    fn links_are_filled_with_a_short_queue() {
        for mbit in [2, 10, 100, 1000] {
            for one_way in [1, 20, 150] {
                let mut path = Path::new();
                let (_, at_start) = path.run(4, mbit, one_way, one_way);
                let (used, queue) = path.run(120, mbit, one_way, one_way);
                assert!(
                    used >= 95 && queue <= 200 && at_start <= 400,
                    "{mbit} Mbit/s, {one_way} ms: {used}% used, queue {at_start} then {queue} ms"
                );
            }
        }
    }

    #[test]
    fn the_window_follows_a_link_that_changes() {
        let mut path = Path::new();
        for (mbit, one_way) in [(100, 1), (10, 1), (100, 150), (10, 150), (100, 1)] {
            path.run(15, mbit, one_way, one_way);
            let (used, queue) = path.run(20, mbit, one_way, one_way);
            assert!(
                used >= 90 && queue <= 200,
                "{mbit} Mbit/s, {one_way} ms: {used}% used, queue {queue} ms"
            );
        }
    }

    #[test]
    fn a_queue_in_the_other_direction_does_not_throttle() {
        let mut path = Path::new();
        path.run(1, 100, 150, 150);
        path.run(4, 100, 150, 250);
        let (used, _) = path.run(10, 100, 150, 250);
        assert!(used >= 95, "{used}% used");
    }

    #[test]
    fn bunched_acknowledgements_do_not_overstate_the_rate() {
        // The peer's clock is behind ours.
        let now = Instant(0) + MEASURE_EVERY;
        let mut window = Window::new(now, Some(TARGET_MIN));
        for _ in 0..8 {
            window.sent(now, MIN_BYTES);
        }
        for number in 1..=8 {
            window.acknowledged(now + TARGET_MAX * 9, Instant(0) + TARGET_MAX * number);
        }
        assert_eq!(window.round.peak, MIN_BYTES);
    }

    #[test]
    fn one_late_reply_is_not_a_round_trip() {
        let mut window = Window::new(Instant(0), Some(TARGET_MIN));
        window.sent(Instant(0), 0);
        let late = Instant(9_000_000_000);
        assert_eq!(window.acknowledged(late, Instant(u64::MAX)), Some(0));
        assert_eq!(window.round_trip(), TARGET_MIN);
        assert_eq!(window.acknowledged(late, late), None);
    }

    #[test]
    fn a_yielding_window_fills_the_link_with_a_shorter_queue() {
        for (mbit, one_way, queue_max) in [(200, 1, 15), (1000, 1, 15), (100, 150, 200)] {
            let mut path = Path::new();
            path.window.set_yielding(true);
            path.run(4, mbit, one_way, one_way);
            let (used, queue) = path.run(30, mbit, one_way, one_way);
            assert!(
                used >= 95 && queue <= queue_max,
                "{mbit} Mbit/s, {one_way} ms: {used}% used, queue {queue} ms"
            );
        }
    }
}
