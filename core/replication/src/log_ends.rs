//! Proves until when a replica has every committed entry, from the ends of its voters' logs (P20).
//!
//! A committed entry stays in the logs of a quorum. So if a quorum was asked after some time, and had nothing beyond the
//! applied entry, nothing more was committed by then. This holds for any delay of messages, and needs no leader.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::ids::ReplicaId;
use polyfs_schema::stale::AppliedPosition;

/// The reports kept of each voter: the latest, and the oldest, which a replica that always lags reaches first.
const REPORTS_MAX: usize = 8;

#[derive(Debug)]
struct Report {
    voter: ReplicaId,
    asked: Duration,
    end: u64,
}

/// The voters' reports that may still raise one replica's horizon.
#[derive(Debug, Default)]
pub struct LogEnds(Vec<Report>);

impl LogEnds {
    /// Records a voter's last index. `asked` is when the request was sent.
    pub fn record(&mut self, voter: ReplicaId, asked: Duration, end: u64) {
        let report = Report { voter, asked, end };
        match self
            .0
            .iter_mut()
            .filter(|it| it.voter == voter)
            .nth(REPORTS_MAX - 1)
        {
            Some(latest) => *latest = report,
            None => self.0.push(report),
        }
    }

    /// A time before which only applied entries were committed.
    pub fn horizon(&mut self, applied: &AppliedPosition) -> Option<Duration> {
        let is_applied = |it: &Report| it.end <= applied.index;
        let confirmed = |voter: ReplicaId| {
            let reports = self
                .0
                .iter()
                .filter(|it| it.voter == voter && is_applied(it));
            reports.map(|it| it.asked).max()
        };
        let horizon = applied.quorum(confirmed)?;
        self.0.retain(|it| it.asked >= horizon);
        Some(horizon)
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    /// Entry N commits at second N on voters 1 and 2. Voter 3 is a deposed leader, which gets none.
    #[test]
    fn a_horizon_advances_but_never_passes_a_missed_commit() {
        for (delay, lag) in [(0, 0), (0, 3), (0, 40), (5, 0), (5, 9), (40, 45)] {
            let (mut ends, mut horizon) = (LogEnds::default(), None);
            for now in 50..500_u64 {
                for (voter, asked, end) in
                    [(1, now, now), (2, now - delay, now - delay), (3, now, 0)]
                {
                    ends.record(ReplicaId(voter), Duration::from_secs(asked), end);
                }
                let (index, voters) = (now - lag, vec![[1, 2, 3].map(ReplicaId).to_vec()]);
                horizon = horizon.max(ends.horizon(&AppliedPosition { index, voters }));
                assert!(
                    horizon <= Some(Duration::from_secs(index)),
                    "a horizon covers a missed commit"
                );
                assert!(ends.0.len() <= 3 * REPORTS_MAX);
            }
            assert!(
                horizon >= Some(Duration::from_secs(498 - 2 * lag)),
                "{delay}, {lag}: {horizon:?}"
            );
        }
    }
}
