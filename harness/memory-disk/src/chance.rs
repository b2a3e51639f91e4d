//! Where a disk's random draws come from.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

/// A small deterministic random number generator (splitmix64), for reproducible tests.
#[derive(Clone, Debug)]
pub struct Rng(SplitMix64);

impl Rng {
    /// The same seed gives the same sequence.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(SplitMix64::seed_from_u64(seed))
    }

    /// The next 64 bits.
    pub fn roll(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A number below `bound`, which is not 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.roll() % bound
    }

    /// As [`Self::below`], for lengths and positions.
    pub fn below_len(&mut self, bound: usize) -> usize {
        usize::try_from(self.below(bound as u64)).expect("below a usize")
    }
}

/// A disk's source of draws.
#[derive(Clone, Debug)]
pub enum Chance {
    /// A generator of its own.
    Own(Rng),
    /// A simulation, which also records the disk's operations.
    Simulated {
        /// Draws 64 bits.
        bits: fn() -> u64,
        /// Adds an event to the trace.
        record: fn(&'static str, &[u64]),
    },
}

impl Chance {
    /// A number below `limit`, or 0 without a draw when that is 0.
    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        match self {
            _ if limit == 0 => 0,
            Self::Own(rng) => rng.below(limit),
            Self::Simulated { bits, .. } => bits() % limit,
        }
    }

    /// As [`Self::below`], for lengths and positions.
    pub(crate) fn index(&mut self, limit: usize) -> usize {
        usize::try_from(self.below(limit as u64)).expect("below a usize")
    }

    pub(crate) fn record(&self, what: &'static str, numbers: &[u64]) {
        if let Self::Simulated { record, .. } = self {
            record(what, numbers);
        }
    }
}
