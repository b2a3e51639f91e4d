//! A random number source that is read from bytes, so that a fuzzer can choose a workload's calls.
//!
//! Each call has its own [`Script::CALL_BYTES`]. They fill the most significant bits of each draw, which decide ranges
//! and probabilities, so changing one byte changes one choice of one call. The other bits are filled in
//! deterministically. The workload defines the available calls.

use std::convert::Infallible;

use rand::{Rng as _, SeedableRng as _, TryRng};
use rand_xoshiro::SplitMix64;

/// The bytes that choose a sequence of calls.
#[derive(Clone, Debug)]
pub struct Script {
    bytes: Vec<u8>,
    /// The number of calls begun.
    begun: usize,
    /// The number of the current call's bytes that are consumed.
    used: usize,
    filling: SplitMix64,
}

impl Script {
    /// The number of bytes that choose one call.
    pub const CALL_BYTES: usize = 16;

    /// The calls that these bytes choose.
    #[must_use]
    pub fn new(bytes: &[u8]) -> Self {
        Self {
            bytes: bytes.to_vec(),
            begun: 0,
            used: 0,
            filling: SplitMix64::seed_from_u64(0),
        }
    }

    /// The number of calls.
    ///
    /// # Panics
    /// If there are more than 2^32.
    #[must_use]
    pub fn calls(&self) -> u32 {
        let calls = self.bytes.len().div_ceil(Self::CALL_BYTES);
        u32::try_from(calls).expect("a script is short")
    }

    /// Moves on to the bytes of the next call.
    pub(crate) fn begin_call(&mut self) {
        self.begun += 1;
        self.used = 0;
        self.filling = SplitMix64::seed_from_u64(self.begun as u64);
    }

    fn byte(&mut self) -> Option<u8> {
        if self.used == Self::CALL_BYTES {
            return None;
        }
        let first = self.begun.checked_sub(1)? * Self::CALL_BYTES;
        self.used += 1;
        self.bytes.get(first + self.used - 1).copied()
    }

    /// Returns 64 bits, of which the first `chosen` bytes come from the script.
    fn draw(&mut self, chosen: usize) -> u64 {
        let mut bytes = self.filling.next_u64().to_be_bytes();
        for place in &mut bytes[..chosen] {
            *place = self.byte().unwrap_or(*place);
        }
        u64::from_be_bytes(bytes)
    }
}

impl TryRng for Script {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(u32::try_from(self.draw(1) >> 32).expect("32 bits are left"))
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(self.draw(2))
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        for place in bytes {
            [*place, ..] = self.draw(1).to_be_bytes();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rand::RngExt as _;

    use super::*;

    /// The numbers drawn for each call.
    fn drawn(bytes: &[u8]) -> Vec<(u32, u64, bool)> {
        let mut script = Script::new(bytes);
        let mut drawn = Vec::new();
        for _ in 0..script.calls() {
            script.begin_call();
            let (one, two) = (script.random_range(0..100), script.random_range(0..5000));
            drawn.push((one, two, script.random_ratio(1, 2)));
        }
        drawn
    }

    #[test]
    fn a_byte_changes_one_call_and_all_choices_can_be_made() {
        let plain = drawn(&[0; 40]);
        assert_eq!(plain.len(), 3);
        let mut changed = [0; 40];
        changed[Script::CALL_BYTES] = 0xff;
        let changed = drawn(&changed);
        assert_eq!((plain[0], plain[2]), (changed[0], changed[2]));
        assert_eq!((plain[1].0, changed[1].0), (0, 99));
        assert_eq!(plain[1].1, changed[1].1);
        let both = |index: u8| drawn(&[index; 8])[0].2;
        assert!(both(0) && !both(255));
    }
}
