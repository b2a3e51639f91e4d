//! Tells a series that keeps growing from one that levels off.
//!
//! The first third of the samples is warm-up. The rest is divided into four windows, and each is reduced to its lower
//! quartile: bursts and unreturned heap raise single samples, but a leak raises the floor. A full cache and a single step
//! of the allocator leave some window without a rise. A leak does not.

const WINDOWS: usize = 4;
/// The last window is divided again, to find a leak that began in it.
const END_WINDOWS: usize = 3;
/// The fewest samples that can be judged, four in each window.
pub(super) const SAMPLES_MIN: usize = 24;
/// A rise of this many tolerances is a leak even if another window has none.
const STEEP: u64 = 4;

/// The level of a series in each window after the warm-up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Levels {
    pub(super) quartiles: [u64; WINDOWS],
    first_median: u64,
    /// The maximum of all samples.
    peak: u64,
    /// The minimum of each part of the last window.
    end: [u64; END_WINDOWS],
}

impl Levels {
    /// `None` with fewer than [`SAMPLES_MIN`] samples.
    pub(super) fn of(samples: &[u64]) -> Option<Self> {
        if samples.len() < SAMPLES_MIN {
            return None;
        }
        let judged = &samples[samples.len() / 3..];
        let bound = |window: usize| window * judged.len() / WINDOWS;
        let windows: [Vec<u64>; WINDOWS] = std::array::from_fn(|window| {
            let mut values = judged[bound(window)..bound(window + 1)].to_vec();
            values.sort_unstable();
            values
        });
        let last = &judged[bound(WINDOWS - 1)..];
        let end = std::array::from_fn(|part| {
            let bound = |part: usize| part * last.len() / END_WINDOWS;
            let values = last[bound(part)..bound(part + 1)].iter();
            values.copied().min().unwrap_or_default()
        });
        Some(Self {
            end,
            peak: samples.iter().copied().max()?,
            quartiles: windows.each_ref().map(|values| values[values.len() / 4]),
            first_median: windows[0][windows[0].len() / 2],
        })
    }

    /// Whether the series still grows at its end. A rise below `tolerance` from one window to the next is noise.
    pub(super) fn grows(self, tolerance: u64) -> bool {
        // Connections close and reopen below a fixed ceiling, which makes the quartile alternate.
        if self.first_median == self.peak {
            return false;
        }
        let [first, second, last] =
            std::array::from_fn(|at| self.quartiles[at + 1].saturating_sub(self.quartiles[at]));
        // In a series that swings widely, the quartile can rise three times by chance.
        let exceeds_swing = self.quartiles[WINDOWS - 1] > self.first_median;
        let is_steady = first.min(second).min(last) >= tolerance && exceeds_swing;
        // It began late, or a release of other memory hid it for one window.
        let is_steep = first.max(second).min(last) >= STEEP * tolerance;
        // The smaller rise is compared, so that a cache which filled earlier does not excuse a leak.
        let earlier = if is_steady {
            first.min(second)
        } else {
            first.max(second)
        };
        let is_saturating = 2 * last < earlier;
        let [a, b, c] = self.end;
        let ends_steeply = b.saturating_sub(a).min(c.saturating_sub(b)) >= STEEP * tolerance
            && a >= self.quartiles[WINDOWS - 2];
        (is_steady || is_steep) && !is_saturating || ends_steeply
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    /// An hour has about this many rounds, so a window has 20.
    const SAMPLES: u64 = 120;
    /// Memory is in KiB.
    const TOLERANCE: u64 = 1024;
    const SEEDS: usize = 200;

    type Shape = fn(u64) -> u64;

    fn grows(tolerance: u64, shape: impl FnMut(u64) -> u64) -> bool {
        let samples: Vec<u64> = (0..SAMPLES).map(shape).collect();
        Levels::of(&samples).unwrap().grows(tolerance)
    }

    /// The seeds that are judged to grow, with 2 MiB of jitter and a burst of up to 40 MiB in every fifth sample.
    fn growing_seeds(shape: Shape) -> usize {
        let is_growing = |seed: &usize| {
            let mut random = ChaCha8Rng::seed_from_u64(*seed as u64);
            grows(TOLERANCE, |at| {
                let burst = random.random_range(0..40_000) * u64::from(random.random_ratio(1, 5));
                50_000 + shape(at) + random.random_range(0..2048) + burst
            })
        };
        (0..SEEDS).filter(is_growing).count()
    }

    #[test]
    fn series_that_level_off_pass_despite_noise() {
        let shapes: [(&str, Shape); 7] = [
            ("flat", |_| 0),
            ("a cache that fills during the warm-up", |at| {
                at.min(35) * 3000
            }),
            ("a cache that fills in the third window", |at| {
                at.min(90) * 1000
            }),
            ("a cache that fills ever more slowly", |at| {
                4_000_000 - (0..at).fold(4_000_000, |free, _| free * 93 / 100)
            }),
            ("one step of the allocator", |at| {
                30_000 * u64::from(at > 95)
            }),
            ("a heap that is trimmed regularly", |at| at % 10 * 2000),
            ("shrinking", |at| (SAMPLES - at) * 500),
        ];
        for (name, shape) in shapes {
            assert_eq!(growing_seeds(shape), 0, "{name}");
        }
    }

    #[test]
    fn leaks_are_found_in_98_percent_of_noisy_series() {
        let shapes: [(&str, Shape); 9] = [
            ("starting in the third window", |at| {
                at.saturating_sub(85) * 10_000
            }),
            ("slowing, but still fast", |at| {
                at.min(85) * 6000 + at * 4000
            }),
            ("slow: 4 MiB per window", |at| at * 200),
            ("fast", |at| at * 50_000),
            ("accelerating", |at| at * at * 3),
            ("once in each cycle", |at| at / 10 * 2500),
            ("after a cache has filled", |at| {
                at.min(60) * 2000 + at * 200
            }),
            ("starting late", |at| at.saturating_sub(65) * 500),
            ("with one release", |at| {
                30_000 + at * 500 - 30_000 * u64::from(at >= 80)
            }),
        ];
        for (name, shape) in shapes {
            let found = growing_seeds(shape);
            assert!(found >= SEEDS * 98 / 100, "{name}: {found}");
        }
    }

    #[test]
    fn the_tolerance_is_the_least_rise_that_counts() {
        assert!(grows(100, |at| at * 5));
        assert!(!grows(101, |at| at * 5));
    }

    #[test]
    fn one_descriptor_per_cycle_is_a_leak_but_a_varying_pool_is_not() {
        let pool = |at: u64| 30 + at * 7 % 3;
        assert!(grows(1, |at| pool(at) + at / 12));
        assert!(!grows(1, pool));
        assert!(!grows(1, |at| pool(at) + 2 * u64::from(at > 70)));
    }

    #[test]
    fn dips_below_a_ceiling_are_no_leak_unless_the_ceiling_rises() {
        let connections = |at: u64| 28 - 4 * u64::from(at % 40 < 7);
        assert!(!grows(1, connections));
        assert!(grows(1, |at| connections(at) + at / 12));
    }

    #[test]
    fn a_short_series_is_not_judged() {
        assert_eq!(Levels::of(&[7; SAMPLES_MIN - 1]), None);
        let levels = Levels::of(&[7; SAMPLES_MIN]).unwrap();
        assert_eq!(levels.quartiles, [7; WINDOWS]);
    }
}
