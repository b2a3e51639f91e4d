//! Aligns long timeouts, so that an idle process seldom wakes.
//!
//! tokio's timer wheels have slots of 1 ms, 64 ms and 4 s. It wakes at the start of a 64 ms slot to move that slot's timers to
//! the first wheel. A timer that expires exactly then needs no second wake-up.

use std::sync::OnceLock;
use std::time::Duration;

use openraft_rt::Instant as _;
use openraft_rt_tokio::TokioInstant;

/// A slot of tokio's second wheel.
pub(crate) const SLOT: Duration = Duration::from_millis(64);

static ORIGIN: OnceLock<TokioInstant> = OnceLock::new();

/// Call this right before the executor is created, which is the origin of its wheels.
pub(crate) fn begin() {
    ORIGIN.get_or_init(TokioInstant::now);
}

/// The first instant, not before `deadline`, that is a multiple of `step` after the origin.
pub(crate) fn next(deadline: TokioInstant, step: Duration) -> TokioInstant {
    let origin = *ORIGIN.get_or_init(TokioInstant::now);
    let steps = (deadline - origin).as_nanos().div_ceil(step.as_nanos());
    let steps = u32::try_from(steps).expect("a process lives for less than eight years");
    origin + step * steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_waits_end_together_and_never_early() {
        begin();
        let now = TokioInstant::now();
        let end = |after: u64| next(now + Duration::from_micros(after), SLOT);
        for after in [40_600, 41_000, 80_000, 99_999] {
            let asked = now + Duration::from_micros(after);
            assert!(end(after) >= asked && end(after) < asked + SLOT);
            let apart = end(1_000_000) - end(after);
            assert_eq!(apart.as_micros() % SLOT.as_micros(), 0);
        }
    }
}
