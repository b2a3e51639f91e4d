//! Detects that a fast uplink is full, from the share of time that it spends on bulk data.
//!
//! [`crate::uplink`] looks for standing queues, which admission control keeps from forming on a fast link.

use core::time::Duration;

use polyfs_schema::limits::FAST_RATE;
use polyfs_schema::time::Instant;

/// The least time that one sample covers. A pause of this length discards the sample.
const SAMPLE: Duration = Duration::from_millis(100);
/// A link becomes full when it transmits for this share of a sample.
const ENTER_PERCENT: u32 = 50;
/// It stays full down to this share, because forwarding itself halves the load.
const STAY_PERCENT: u32 = 20;
/// It counts as full for this long after the last such sample.
const HOLD: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
struct Sample {
    began: Instant,
    transmitting: Duration,
    bytes: u64,
}

/// The detector for all network connections of one process.
#[derive(Debug, Default)]
pub struct SaturationMeter {
    sample: Sample,
    last_ack: Instant,
    /// The link's rate, and when it was last full.
    full: Option<(u64, Instant)>,
}

impl SaturationMeter {
    /// Records a fragment whose acknowledgement took `transit` longer than the round trip of an idle path.
    pub fn acknowledged(&mut self, now: Instant, bytes: u64, transit: Duration) {
        let gap = now.since(core::mem::replace(&mut self.last_ack, now));
        if gap < SAMPLE + transit {
            // Fragments that are in transit together count once.
            self.sample.transmitting += transit.min(gap);
            self.sample.bytes += bytes;
            if now.since(self.sample.began) < SAMPLE {
                return;
            }
            self.judge_sample(now);
        }
        self.sample = Sample {
            began: now,
            ..Sample::default()
        };
    }

    fn judge_sample(&mut self, now: Instant) {
        let (sample, known) = (&self.sample, self.rate_if_full(now));
        let rate = u128::from(sample.bytes) * 1_000_000 / sample.transmitting.as_micros().max(1);
        let rate = u64::try_from(rate).unwrap_or(u64::MAX);
        // A lower rate may be that of one slow receiver.
        let (percent, rate_min) = match known.is_some() {
            true => (STAY_PERCENT, FAST_RATE / 2),
            false => (ENTER_PERCENT, FAST_RATE),
        };
        if sample.transmitting * 100 >= now.since(sample.began) * percent && rate >= rate_min {
            self.full = Some((known.unwrap_or(rate).midpoint(rate), now));
        }
    }

    /// The link's rate in bytes per second, never zero; `None` unless it is fast and was recently full.
    #[must_use]
    pub fn rate_if_full(&self, now: Instant) -> Option<u64> {
        let recent = self.full.filter(|(_, at)| now.since(*at) < HOLD);
        recent.map(|(rate, _)| rate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIGABIT: u64 = 125_000_000;

    /// Uses `percent` of a link of this rate.
    fn send(meter: &mut SaturationMeter, millis: u64, rate: u64, percent: u64) -> Option<u64> {
        for _ in 0..millis / 10 {
            let now = meter.last_ack + Duration::from_millis(10);
            let transit = Duration::from_micros(100 * percent);
            meter.acknowledged(now, rate * percent / 10_000, transit);
        }
        meter.rate_if_full(meter.last_ack)
    }

    #[test]
    fn light_load_a_short_burst_and_a_slow_receiver_fill_no_link() {
        let mut meter = SaturationMeter::default();
        assert_eq!(send(&mut meter, 1000, GIGABIT, 40), None);
        assert_eq!(send(&mut meter, 1000, FAST_RATE / 2, 100), None);
        assert_eq!(send(&mut meter, 90, GIGABIT, 100), None);
    }

    #[test]
    fn a_link_stays_full_when_forwarding_halves_its_load() {
        let mut meter = SaturationMeter::default();
        assert_eq!(send(&mut meter, 100, GIGABIT, 50), Some(GIGABIT));
        assert_eq!(send(&mut meter, 30_000, GIGABIT, 25), Some(GIGABIT));
        assert_eq!(send(&mut meter, 10_000, GIGABIT, 5), None);
    }
}
