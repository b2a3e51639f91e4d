//! The service that a cluster gives to a steady load: failures, pauses, rates, and whether status reports them.
//!
//! The simulator and the fault tests on real clusters share this record, and so its rules.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use polyfs_schema::ids::GroupId;
use polyfs_schema::status::Verdict;

/// Status must report calls that have been stuck for this long.
pub const STUCK: Duration = Duration::from_secs(10);
/// The longest that a call waits for a failover. Mounts find a cluster that serves again within it.
pub const PAUSE_MAX: Duration = Duration::from_secs(3);

/// What a worker does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Small synced writes to a file whose lock it holds.
    Fsync,
    /// Synced writes that need the data disk.
    LargeWrite,
    /// Creates empty files.
    Create,
    /// Reads old data, bypassing the mount's caches.
    Read,
    /// Checks that another mount still holds its lock.
    LockCheck,
}

impl Kind {
    /// Every kind.
    pub const ALL: [Self; 5] = [
        Self::Fsync,
        Self::LargeWrite,
        Self::Create,
        Self::Read,
        Self::LockCheck,
    ];

    /// The time for which its worker rests after each round.
    #[must_use]
    pub const fn pause(self) -> Duration {
        Duration::from_millis(match self {
            Self::Fsync | Self::Read => 150,
            Self::Create | Self::LargeWrite | Self::LockCheck => 500,
        })
    }
}

/// A program that makes one call after the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Worker {
    /// The number of its mount.
    pub mount: usize,
    /// What it does.
    pub kind: Kind,
}

/// What a worker must never experience.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// A call returned this error.
    Error(String),
    /// The other mount's lock was free.
    LockLost,
    /// A read returned other bytes than were written.
    WrongData,
}

/// A call in progress.
#[must_use]
pub struct CallId(usize);

struct Call {
    worker: Worker,
    began: Duration,
    /// `Duration::MAX` while it is in progress.
    ended: Duration,
    is_ok: bool,
}

#[derive(Default)]
struct Entries {
    calls: Vec<Call>,
    failures: Vec<(Duration, Worker, Failure)>,
    /// When each status command ran, and its verdict.
    reports: Vec<(Range<Duration>, Verdict)>,
    /// For each group and term, when its leader was first seen, and on which node.
    leaders: BTreeMap<GroupId, BTreeMap<u64, (Duration, usize)>>,
}

/// The changes of a group's leadership.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeaderChanges {
    /// How often the leader moved to another node, by a transfer or an election.
    pub moves: usize,
    /// The number of new terms, which includes the failed elections.
    pub terms: u64,
}

/// Clones are the same record.
#[derive(Clone)]
pub struct Record {
    entries: Arc<Mutex<Entries>>,
    clock: fn() -> Duration,
}

impl Record {
    /// An empty record, whose times come from `clock`.
    #[must_use]
    pub fn new(clock: fn() -> Duration) -> Self {
        let entries = Arc::default();
        Self { entries, clock }
    }

    /// The time by its clock.
    #[must_use]
    pub fn now(&self) -> Duration {
        (self.clock)()
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().expect("no user of the record panics")
    }

    /// Records the start of a call.
    pub fn begin(&self, worker: Worker) -> CallId {
        let calls = &mut self.entries().calls;
        calls.push(Call {
            worker,
            began: self.now(),
            ended: Duration::MAX,
            is_ok: false,
        });
        CallId(calls.len() - 1)
    }

    /// Records the result of a call.
    pub fn end<T, E: Debug>(&self, CallId(index): CallId, result: &Result<T, E>) {
        let worker = {
            let call = &mut self.entries().calls[index];
            (call.ended, call.is_ok) = (self.now(), result.is_ok());
            call.worker
        };
        if let Err(error) = result {
            self.fail(worker, Failure::Error(format!("{error:?}")));
        }
    }

    /// Records a failure that is not the error of a call.
    pub fn fail(&self, worker: Worker, failure: Failure) {
        self.entries().failures.push((self.now(), worker, failure));
    }

    /// Records the verdict of a status command that has just ended.
    pub fn note_status(&self, began: Duration, verdict: Verdict) {
        self.entries().reports.push((began..self.now(), verdict));
    }

    /// Records that a node leads a group.
    pub fn note_leader(&self, group: GroupId, term: u64, node: usize) {
        let leaders = &mut self.entries().leaders;
        let terms = leaders.entry(group).or_default();
        terms.entry(term).or_insert((self.now(), node));
    }

    /// The node that was last seen to lead each group.
    #[must_use]
    pub fn leaders(&self) -> BTreeMap<GroupId, usize> {
        let leaders = &self.entries().leaders;
        (leaders.iter())
            .filter_map(|(group, terms)| Some((*group, terms.last_key_value()?.1.1)))
            .collect()
    }

    /// The most changes that any group has had since then.
    #[must_use]
    pub fn leader_changes(&self, since: Duration) -> LeaderChanges {
        let mut most = LeaderChanges::default();
        for terms in self.entries().leaders.values() {
            let terms = Vec::from_iter(terms);
            let first = terms.iter().rposition(|(_, (at, _))| *at <= since);
            let terms = &terms[first.unwrap_or(0)..];
            let moves = terms.windows(2).filter(|pair| pair[0].1.1 != pair[1].1.1);
            most.moves = most.moves.max(moves.count());
            most.terms = most.terms.max(terms[terms.len() - 1].0 - terms[0].0);
        }
        most
    }

    /// The first failure of each worker of these kinds.
    #[must_use]
    pub fn failures(&self, kinds: &[Kind]) -> Vec<(Duration, Worker, Failure)> {
        let (mut failures, mut seen) = (self.entries().failures.clone(), BTreeSet::new());
        failures.retain(|(_, worker, _)| kinds.contains(&worker.kind) && seen.insert(*worker));
        failures
    }

    /// The longest that a call of these kinds has waited since then.
    ///
    /// # Panics
    /// If no such call was recorded.
    #[must_use]
    pub fn longest_pause(&self, kinds: &[Kind], since: Duration) -> (Duration, Worker) {
        let (now, calls) = (self.now(), &self.entries().calls);
        (calls.iter().filter(|it| kinds.contains(&it.worker.kind)))
            .map(|it| {
                (
                    it.ended.min(now).saturating_sub(it.began.max(since)),
                    it.worker,
                )
            })
            .max()
            .expect("the load has begun")
    }

    /// Each worker's successful calls per second, of those that ran within `span`.
    fn rates(&self, span: &Range<Duration>) -> BTreeMap<Worker, f64> {
        let (mut rates, seconds) = (BTreeMap::new(), (span.end - span.start).as_secs_f64());
        for call in &self.entries().calls {
            let counts = call.is_ok && span.start <= call.began && call.ended <= span.end;
            *rates.entry(call.worker).or_default() += f64::from(counts) / seconds;
        }
        rates
    }

    /// The lowest rate of any worker within `span`, as a percentage of its rate within `former`.
    ///
    /// # Panics
    /// If no call was recorded.
    #[must_use]
    pub fn lowest_rate_percent(
        &self,
        former: &Range<Duration>,
        span: &Range<Duration>,
    ) -> (f64, Worker) {
        let (former, rates) = (self.rates(former), self.rates(span));
        (former.into_iter())
            .map(|(worker, rate)| (100.0 * rates[&worker] / rate, worker))
            .min_by(|one, other| one.0.total_cmp(&other.0))
            .expect("the load has begun")
    }

    /// The workers that have not completed a call which began since then.
    #[must_use]
    pub fn idle_workers(&self, since: Duration) -> Vec<Worker> {
        let rates = self.rates(&(since..self.now())).into_iter();
        rates.filter(|it| it.1 <= 0.0).map(|it| it.0).collect()
    }

    /// The verdicts of the status commands since then, each with the time at which it first appeared.
    #[must_use]
    pub fn verdicts(&self, since: Duration) -> Vec<(Duration, Verdict)> {
        let reports = &self.entries().reports;
        let mut verdicts: Vec<_> = (reports.iter())
            .filter_map(|(span, verdict)| Some((span.end.checked_sub(since)?, *verdict)))
            .collect();
        verdicts.dedup_by_key(|it| it.1);
        verdicts
    }

    /// The first status that was `ok` although a call was stuck, and the first that was not `unavailable` although no
    /// mount could read. Each condition must have held from [`STUCK`] before the command until its end. A cluster that has
    /// just recovered is rightly only `degraded` until its mounts have reconnected, so reads count for [`PAUSE_MAX`] longer.
    /// If no link to the master works well, the mounts' reports of an outage may take `report_delay` more.
    #[must_use]
    pub fn untrue_reports(&self, report_delay: Duration) -> Vec<String> {
        let Entries { calls, reports, .. } = &*self.entries();
        let load_began = calls.first().map_or(Duration::MAX, |it| it.began);
        let windows = reports.iter().filter_map(|(span, verdict)| {
            let from = span
                .start
                .checked_sub(STUCK)
                .filter(|it| *it > load_began)?;
            Some((from, span.end, *verdict))
        });
        let mut healthy = windows.clone().filter(|it| it.2 == Verdict::Ok);
        let stuck = healthy.find_map(|(from, to, _)| {
            let call = calls.iter().find(|it| it.began <= from && to < it.ended)?;
            let (worker, waited) = (call.worker, to - call.began);
            Some(format!(
                "status is ok at {to:.1?}, when {worker:?} has waited for {waited:.1?}"
            ))
        });
        let mut available = windows.filter(|it| it.2 != Verdict::Unavailable);
        let unreadable = available.find_map(|(from, to, verdict)| {
            let from = from.checked_sub(report_delay)?;
            let end = to + PAUSE_MAX * u32::from(verdict == Verdict::Degraded);
            let mut reads = calls.iter().filter(|it| it.worker.kind == Kind::Read);
            (!reads.any(|it| it.is_ok && (from..end).contains(&it.ended))).then(|| {
                format!(
                    "status is {verdict:?} at {to:.1?}, when no mount has read since {from:.1?}"
                )
            })
        });
        stuck.into_iter().chain(unreadable).collect()
    }
}

#[test]
fn a_status_is_untrue_only_if_calls_were_stuck_throughout() {
    let at = Duration::from_secs;
    let untrue = |kind, ended, verdict| {
        let call = |kind, began, ended| Call {
            worker: Worker { mount: 0, kind },
            began: at(began),
            ended: at(ended),
            is_ok: true,
        };
        let mut calls = vec![call(Kind::Read, 0, 1), call(kind, 5, ended)];
        calls.extend((kind != Kind::Read).then(|| call(Kind::Read, 12, 13)));
        let entries = Entries {
            calls,
            reports: vec![(at(16)..at(17), verdict)],
            ..Entries::default()
        };
        let record = Record::new(Duration::default);
        *record.entries() = entries;
        record.untrue_reports(Duration::ZERO).len()
    };
    assert_eq!(untrue(Kind::Fsync, 20, Verdict::Ok), 1);
    assert_eq!(untrue(Kind::Fsync, 20, Verdict::Degraded), 0);
    assert_eq!(untrue(Kind::Fsync, 16, Verdict::Ok), 0);
    assert_eq!(untrue(Kind::Read, 20, Verdict::Ok), 2);
    assert_eq!(untrue(Kind::Read, 20, Verdict::Degraded), 1);
    assert_eq!(untrue(Kind::Read, 20, Verdict::Unavailable), 0);
    assert_eq!(untrue(Kind::Read, 19, Verdict::Degraded), 0);
    assert_eq!(untrue(Kind::Read, 19, Verdict::Ok), 2);
}
