//! Estimates a node's uplink rate from the acknowledgements of the bulk data that it sends anyway.
//!
//! A queue on one connection may be at the receiver. Only queues towards several nodes at once show that the sender's own link
//! is the limit.

use core::time::Duration;

pub use polyfs_schema::limits::FAST_RATE;

use polyfs_collections::SortedSet;
use polyfs_schema::ids::NodeId;
use polyfs_schema::time::Instant;

/// The sending time that one sample covers. A pause of this length discards the sample.
const SAMPLE: Duration = Duration::from_secs(1);
/// A gap between acknowledgements counts as sending time up to this.
const GAP_MAX: Duration = Duration::from_millis(100);
/// An estimate expires if no sample confirms it for this long.
const LIFETIME: Duration = Duration::from_secs(3600);
/// The link is busy for this long after a sample has confirmed the estimate.
const BUSY_FOR: Duration = Duration::from_secs(10);
/// A slow link is full if it has run at over half its rate for about this long. It is not after as long a pause.
const FULL_AFTER: Duration = Duration::from_millis(200);
/// So many consecutive samples far below the estimate discard it: a slow receiver has become the limit.
const LOW_SAMPLES_MAX: u32 = 5;

#[derive(Debug, Default)]
struct Sample {
    elapsed: Duration,
    bytes: u64,
    congested_bytes: u64,
    congested_nodes: SortedSet<NodeId>,
}

/// The estimator for all network connections of one process.
#[derive(Debug, Default)]
pub struct UplinkMeter {
    sample: Sample,
    last_ack: Instant,
    estimate: Option<u64>,
    confirmed: Instant,
    low_samples: u32,
    full_until: Instant,
}

impl UplinkMeter {
    /// Records a fragment that the node `by`, or a mount, has acknowledged. It is congested if it was queued on the path while
    /// more data waited to be sent.
    pub fn acknowledged(
        &mut self,
        now: Instant,
        by: Option<NodeId>,
        bytes: u64,
        is_congested: bool,
    ) {
        if let Some(rate) = self.rate(now).filter(|rate| *rate < FAST_RATE) {
            let sending = Duration::from_micros(bytes.saturating_mul(1_000_000) / rate);
            let until = self.full_until.max(now - FULL_AFTER) + sending * 2;
            self.full_until = until.min(now + FULL_AFTER);
        }
        let gap = now.since(self.last_ack);
        self.last_ack = now;
        if gap >= SAMPLE {
            self.sample = Sample::default();
            return;
        }
        self.sample.elapsed += gap.min(GAP_MAX);
        self.sample.bytes += bytes;
        if is_congested {
            self.sample.congested_bytes += bytes;
            self.sample.congested_nodes.extend(by);
        }
        if self.sample.elapsed >= SAMPLE {
            self.end_sample(now);
        }
    }

    fn end_sample(&mut self, now: Instant) {
        let sample = core::mem::take(&mut self.sample);
        let rate = u128::from(sample.bytes) * 1000 / sample.elapsed.as_millis();
        let rate = u64::try_from(rate).unwrap_or(u64::MAX).max(1);
        let is_full = sample.congested_bytes * 3 >= sample.bytes * 2;
        let estimate = match self.rate(now) {
            _ if rate >= FAST_RATE || (is_full && sample.congested_nodes.len() > 1) => rate,
            Some(known) if is_full && rate * 3 >= known => known.max(known.midpoint(rate)),
            Some(known) => {
                self.low_samples = if is_full { self.low_samples + 1 } else { 0 };
                if self.low_samples >= LOW_SAMPLES_MAX || rate / 3 > known {
                    self.estimate = None;
                }
                return;
            }
            None => return,
        };
        (self.estimate, self.confirmed, self.low_samples) = (Some(estimate), now, 0);
    }

    /// The rate in bytes per second, never zero; from [`FAST_RATE`] on it is a lower bound. `None` if the link was neither full
    /// nor fast in the last hour.
    #[must_use]
    pub fn rate(&self, now: Instant) -> Option<u64> {
        self.estimate
            .filter(|_| now.since(self.confirmed) < LIFETIME)
    }

    /// Whether the link is slow, and mostly in use. A queue keeps it so, and a wait for a retransmission leaves it idle.
    #[must_use]
    pub fn is_slow_and_full(&self, now: Instant) -> bool {
        now < self.full_until
    }

    /// Whether the link ran at its rate in the last few seconds.
    #[must_use]
    pub fn is_busy(&self, now: Instant) -> bool {
        self.estimate.is_some() && now.since(self.confirmed) < BUSY_FOR
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends to one node per element, at that rate and congested or not. Returns the estimate.
    fn send(meter: &mut UplinkMeter, seconds: u64, flows: &[(u64, bool)]) -> Option<u64> {
        for _ in 0..seconds * 100 {
            let now = meter.last_ack + Duration::from_millis(10);
            for (node, (rate, is_congested)) in (1..).zip(flows) {
                meter.acknowledged(now, Some(NodeId(node)), rate / 100, *is_congested);
            }
        }
        meter.rate(meter.last_ack)
    }

    fn slow() -> UplinkMeter {
        let mut meter = UplinkMeter::default();
        assert_eq!(send(&mut meter, 2, &[(500_000, true); 2]), Some(1_000_000));
        meter
    }

    #[test]
    fn a_slow_link_is_full_only_while_most_of_it_is_in_use() {
        for (rate, is_full) in [(900_000, true), (200_000, false)] {
            let mut meter = slow();
            send(&mut meter, 1, &[(rate, false)]);
            assert_eq!(meter.is_slow_and_full(meter.last_ack), is_full);
            assert!(!meter.is_slow_and_full(meter.last_ack + FULL_AFTER));
        }
        let mut fast = UplinkMeter::default();
        send(&mut fast, 3, &[(FAST_RATE, true); 2]);
        assert!(!fast.is_slow_and_full(fast.last_ack));
    }

    #[test]
    fn light_load_and_one_slow_receiver_are_no_limit() {
        let mut meter = UplinkMeter::default();
        assert_eq!(send(&mut meter, 5, &[(500_000, false); 2]), None);
        assert_eq!(send(&mut meter, 5, &[(500_000, true)]), None);
        assert_eq!(
            send(&mut meter, 5, &[(500_000, true), (900_000, false)]),
            None
        );
    }

    #[test]
    fn one_full_connection_keeps_the_estimate_until_it_expires() {
        let mut meter = slow();
        assert!(send(&mut meter, 30, &[(900_000, true)]) >= Some(900_000));
        assert!(meter.is_busy(meter.last_ack) && !meter.is_busy(meter.last_ack + BUSY_FOR));
        assert_eq!(meter.rate(meter.last_ack + LIFETIME), None);
    }

    #[test]
    fn a_faster_link_or_a_slow_receiver_discards_the_estimate() {
        assert_eq!(send(&mut slow(), 2, &[(5_000_000, false)]), None);
        assert_eq!(send(&mut slow(), 2, &[(FAST_RATE, false)]), Some(FAST_RATE));
        let mut meter = slow();
        send(&mut meter, 2, &[(1_000_000, true)]);
        assert_eq!(send(&mut meter, 6, &[(100_000, true)]), None);
    }
}
