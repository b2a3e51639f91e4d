//! Tracks an agent's periodic checks, so that one that keeps failing becomes a warning in `polyfs status`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use polyfs_schema::host::HostProblem;

/// Longer than the orchestrator's restart or election.
const GRACE: Duration = Duration::from_secs(120);
/// A check that has not run for this long has ended, as on a demoted manager. It exceeds the timeout of every request.
const EXPIRY: Duration = Duration::from_secs(200);
/// The master refuses a large report.
const ERROR_CHARS_MAX: usize = 300;

struct Failure {
    first: Instant,
    last: Instant,
    error: String,
}

/// The checks whose last round failed. Clones share them.
#[derive(Clone, Default)]
pub struct Checks(Arc<Mutex<BTreeMap<String, Failure>>>);

impl Checks {
    /// Records one round of `check`, which completes "cannot ...". Logs the first of several failures.
    pub fn record<T>(&self, check: &str, result: &anyhow::Result<T>) {
        self.record_at(Instant::now(), check, result.as_ref().err());
    }

    fn record_at(&self, now: Instant, check: &str, error: Option<&anyhow::Error>) {
        let mut failures = self.0.lock();
        let earlier = failures.remove(check).filter(|it| now < it.last + EXPIRY);
        let Some(error) = error.map(|it| format!("{it:#}")) else {
            return;
        };
        if earlier.is_none() {
            tracing::info!("cannot {check}; retrying: {error}");
        }
        let failure = Failure {
            first: earlier.map_or(now, |it| it.first),
            last: now,
            error: error.chars().take(ERROR_CHARS_MAX).collect(),
        };
        failures.insert(check.into(), failure);
    }

    /// The failures that have lasted until `now`.
    pub fn problems(&self, now: Instant) -> Vec<HostProblem> {
        let failures = self.0.lock();
        let lasting = failures
            .iter()
            .filter(|(_, it)| it.last >= it.first + GRACE && now < it.last + EXPIRY);
        let problems = lasting.map(|(check, it)| HostProblem::FailingCheck {
            check: check.clone(),
            error: it.error.clone(),
        });
        problems.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failure_that_lasts_is_a_problem() {
        let (checks, start, error) = (Checks::default(), Instant::now(), anyhow::anyhow!("no"));
        let at = |seconds| start + Duration::from_secs(seconds);
        for (seconds, fails, count) in [
            (0, true, 0),
            (119, true, 0),
            (120, true, 1),
            (121, false, 0),
            (122, true, 0),
            (400, true, 0),
            (580, true, 1),
        ] {
            checks.record_at(at(seconds), "list", fails.then_some(&error));
            assert_eq!(checks.problems(at(seconds)).len(), count, "{seconds}");
        }
        assert_eq!(checks.problems(at(780)), []);
    }
}
