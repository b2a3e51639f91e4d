//! How quick a disk has been lately.
//!
//! Owns the mean and what counts as quick. Deliberately knows neither the disk nor what was written.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// On a disk that takes less than this for a write with its sync, waking a thread for it and being woken by that thread cost
/// a tenth of a commit or more (docs/design/storage.md).
const QUICK: Duration = Duration::from_micros(400);
/// The last so many writes count, more or less: one of a second keeps a disk from being quick for some 250 more.
const MEMORY: u64 = 64;

/// A running mean. A disk is slow until it has shown otherwise.
#[derive(Debug)]
pub(crate) struct Pace {
    mean_nanos: AtomicU64,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            mean_nanos: AtomicU64::new(nanos(QUICK) * 2),
        }
    }
}

impl Pace {
    /// Takes account of a write. Of two that end at the same time one may be forgotten.
    pub(crate) fn note(&self, took: Duration) {
        let mean = self.mean_nanos.load(Ordering::Relaxed);
        let mean = mean - mean / MEMORY + nanos(took) / MEMORY;
        self.mean_nanos.store(mean, Ordering::Relaxed);
    }

    pub(crate) fn is_quick(&self) -> bool {
        self.mean_nanos.load(Ordering::Relaxed) < nanos(QUICK)
    }
}

/// Up to a minute: whatever takes longer is as slow.
fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos())
        .unwrap_or(u64::MAX)
        .min(60_000_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_quick_when_it_has_been_for_a_while_and_one_stall_is_remembered() {
        let pace = Pace::default();
        assert!(!pace.is_quick(), "nobody knows yet");
        let quick = Duration::from_micros(50);
        let until_quick = |pace: &Pace| {
            let mut writes = 0;
            while !pace.is_quick() {
                pace.note(quick);
                writes += 1;
            }
            writes
        };
        let at_first = until_quick(&pace);
        assert!((10..200).contains(&at_first), "{at_first}");
        pace.note(Duration::from_secs(1));
        let after_stall = until_quick(&pace);
        assert!((200..1000).contains(&after_stall), "{after_stall}");
        for _ in 0..1000 {
            pace.note(Duration::from_micros(500));
        }
        assert!(!pace.is_quick(), "a slow disk is never quick");
        pace.note(Duration::MAX);
        assert!(!pace.is_quick());
    }
}
