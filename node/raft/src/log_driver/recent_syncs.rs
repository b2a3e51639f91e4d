//! What the latest syncs of the log took, for `polyfs doctor`.

use std::collections::VecDeque;
use std::time::Duration;

use polyfs_collections::CompactSort as _;
use polyfs_net::runtime::Runtime;
use polyfs_schema::time::Instant;

use super::SharedLog;

const SAMPLES_MAX: usize = 15;
/// Older samples count only on an idle disk, which has fewer than [`SAMPLES_MIN`] newer ones.
const RECENT: Duration = Duration::from_secs(10);
const SAMPLES_MIN: usize = 3;
/// A sync that has taken this long so far is shown at once, as are two such syncs in a row.
const SLOW: Duration = Duration::from_millis(500);

/// The end and duration of each, newest first.
#[derive(Default)]
pub(super) struct RecentSyncs(VecDeque<(Instant, Duration)>);

impl RecentSyncs {
    pub(super) fn record(&mut self, now: Instant, took: Duration) {
        self.0.truncate(SAMPLES_MAX - 1);
        self.0.push_front((now, took));
    }

    /// The median, unless the disk has just become slow. `running` is the age of the sync in progress.
    fn typical(&self, now: Instant, running: Duration) -> Duration {
        let recent = self.0.iter().filter(|(end, _)| now.since(*end) < RECENT);
        let samples = self.0.iter().take(recent.count().max(SAMPLES_MIN));
        let mut times = Vec::from_iter(samples.map(|(_, took)| *took));
        let last_two = times.first_chunk().map(|[one, other]| *one.min(other));
        times.compact_sort();
        let median = times.get(times.len() / 2).copied().unwrap_or_default();
        let latest = last_two.into_iter().chain([running]);
        latest.filter(|it| *it >= SLOW).fold(median, Duration::max)
    }
}

impl<R: Runtime> SharedLog<R> {
    /// How long it currently takes to write and sync a batch.
    pub fn recent_sync_time(&self) -> Duration {
        let now = self.inner.runtime.now().mono;
        let log_state = self.log_state();
        let running = now.since(log_state.writing_since.unwrap_or(now));
        log_state.recent_syncs.typical(now, running)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The result in milliseconds, after 100 syncs of 1 ms and then these.
    fn after(millis: &[u64], running: u64) -> u128 {
        let (mut syncs, mut now) = (RecentSyncs::default(), Instant::default());
        for took in [1; 100].iter().chain(millis) {
            now = now + Duration::from_millis(*took);
            syncs.record(now, Duration::from_millis(*took));
        }
        let running = Duration::from_millis(running);
        syncs.typical(now + running, running).as_millis()
    }

    #[test]
    fn slow_syncs_show_at_their_full_length_and_a_single_one_does_not_last() {
        assert_eq!(after(&[], 100), 1);
        assert_eq!(after(&[], 60_000), 60_000);
        assert_eq!(after(&[2000, 2000], 0), 2000);
        assert_eq!(after(&[80; 8], 0), 80);
        assert_eq!(after(&[2000, 1], 0), 1);
        assert_eq!(after(&[[2000; 20], [1; 20]].concat(), 0), 1);
    }
}
