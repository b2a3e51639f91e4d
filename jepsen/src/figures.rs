//! What clients felt of a run, in figures.
//!
//! Owns which are told. Deliberately judges none.

use std::fmt;
use std::time::Duration;

use crate::log::{Noted, Timing};
use crate::verdict::gaps::{self, Gap};

/// See the module.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Figures {
    calls: usize,
    /// What programs were told is done, which make calls of their own.
    promises: usize,
    /// Of the calls ended in an error that tells nothing of the outcome.
    unknown: usize,
    /// The longest that a call took.
    slowest: Duration,
    /// The longest of each cause.
    gaps: Vec<Gap>,
    faults: usize,
}

impl Figures {
    /// Counts them.
    pub(crate) fn of(noted: &Noted) -> Self {
        let made = |timing: &&Timing| timing.invoked > 0;
        let took = |timing: &Timing| {
            Some(Duration::from_nanos(
                timing.returned?.saturating_sub(timing.invoked),
            ))
        };
        let events = noted.history.events().iter().zip(&noted.timings);
        let unknown = events.filter(|(event, timing)| made(timing) && event.ended.is_none());
        Self {
            calls: noted.timings.iter().filter(made).count(),
            promises: noted.promises.len(),
            unknown: unknown.count(),
            slowest: noted
                .timings
                .iter()
                .filter_map(took)
                .max()
                .unwrap_or_default(),
            gaps: gaps::longest(noted),
            faults: noted.faults.len(),
        }
    }
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            calls,
            promises,
            unknown,
            slowest,
            gaps,
            faults,
        } = self;
        if *promises > 0 {
            write!(f, "{promises} transactions acknowledged, ")?;
        }
        write!(
            f,
            "{calls} calls, {unknown} of unknown end, {faults} faults, slowest call {:.2} s",
            slowest.as_secs_f64(),
        )?;
        gaps.iter()
            .try_for_each(|gap| write!(f, ", {}", gap.words()))
    }
}
