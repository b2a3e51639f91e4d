//! Clients don't wait long: 3 s whatever happens to one node, 5 s from when a greater loss is repaired.
//!
//! Owns what a gap is: the time that any one system call took, and the time between two successes of whoever. So a region that
//! does not answer is seen, though others do.

use std::ops::Range;
use std::time::Duration;

use polyfs_schema::limits::{LEASE_TERM, SESSION_TERM};
use polyfs_schema::vfs::Call;

use crate::log::{Fault, Noted, Reach};

/// The longest gap that a fault of this reach may cause.
pub(crate) fn bound(reach: Reach) -> Duration {
    match reach {
        Reach::Node => Duration::from_secs(3),
        Reach::Majority => Duration::from_secs(5),
        Reach::Mount | Reach::MajorityAndMount => SESSION_TERM + LEASE_TERM,
    }
}

/// A time in which somebody waited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Gap {
    /// Nanoseconds since the run began.
    pub(crate) during: Range<u64>,
    /// What it is put down to.
    pub(crate) cause: Reach,
    /// All of it under the fault of a node, else what came after the repair.
    pub(crate) counted: Duration,
}

impl Gap {
    /// A greater fault answers for a wait that it met before that was too long, or that began while the cluster got over it.
    /// `felt` says how far each reaches for the one who waits.
    fn of(during: Range<u64>, faults: &[Fault], felt: fn(Reach) -> Reach) -> Self {
        let at = Duration::from_nanos;
        let (mut since, mut cause) = (at(during.start), Reach::Node);
        for fault in faults
            .iter()
            .filter(|fault| felt(fault.reach) != Reach::Node)
        {
            let due = since + bound(cause);
            let reach = felt(fault.reach);
            let meets = fault.from < during.end && at(fault.from) < due;
            let is_needed = during.start < fault.to || at(during.end) > due;
            if meets && is_needed && at(fault.to) + bound(reach) > due {
                (since, cause) = (at(fault.to), reach);
            }
        }
        let counted = at(during.end).saturating_sub(since);
        Self {
            during,
            cause,
            counted,
        }
    }

    /// For people.
    pub(crate) fn words(&self) -> String {
        let what = match self.cause {
            Reach::Node => "gap",
            Reach::Majority => "gap after a repair",
            Reach::Mount | Reach::MajorityAndMount => "gap after a mount came back",
        };
        format!("{what} {:.2} s", self.counted.as_secs_f64())
    }
}

/// The longest gap of each cause.
pub(crate) fn longest(noted: &Noted) -> Vec<Gap> {
    let mut gaps = all(noted);
    gaps.sort_by_key(|gap| (gap.cause, std::cmp::Reverse(gap.counted)));
    gaps.dedup_by_key(|gap| gap.cause);
    gaps
}

/// Those that are longer than `slack` times what they may be.
pub(crate) fn too_long(noted: &Noted, slack: u32) -> Vec<String> {
    let tell = |gap: Gap| {
        let most = bound(gap.cause) * slack;
        let [from, to] = [gap.during.start, gap.during.end].map(Duration::from_nanos);
        let words = gap.words();
        (gap.counted > most)
            .then(|| format!("{words}, more than {most:?}: a wait from {from:.2?} to {to:.2?}"))
    };
    longest(noted).into_iter().filter_map(tell).collect()
}

fn all(noted: &Noted) -> Vec<Gap> {
    let Noted { timings, work, .. } = noted;
    let good = timings.iter().filter(|timing| timing.errno.is_none());
    let promised = noted.promises.iter().map(|(at, _)| *at);
    let successes = good.filter_map(|timing| timing.returned).chain(promised);
    let mut successes: Vec<u64> = successes.filter(|at| work.contains(at)).collect();
    successes.extend([work.start, work.end]);
    successes.sort_unstable();
    let calls = timings.iter().enumerate();
    let calls = calls.filter(|(_, timing)| work.contains(&timing.invoked));
    let calls = calls.filter_map(|(number, timing)| {
        let whole = (timing.invoked, timing.returned?);
        let (from, to) = timing.slowest.unwrap_or(whole);
        // No call here waits for a lock. But who holds which is known only to the mount that they are delegated to (P8).
        let felt = match noted.history.events().get(number).map(|event| &event.call) {
            Some(Call::SetLock { .. } | Call::TestLock { .. }) => |reach| reach,
            // A dead mount of a deferred volume keeps its directories as long as its locks (P12).
            _ if !noted.history.tail_losses().is_empty() => |reach| reach,
            _ => Reach::without_mount,
        };
        Some(Gap::of(from..to, &noted.faults, felt))
    });
    let between = successes.windows(2).map(|pair| pair[0]..pair[1]);
    calls
        .chain(between.map(|wait| Gap::of(wait, &noted.faults, |reach| reach.min(Reach::Mount))))
        .collect()
}

#[cfg(test)]
mod tests {
    use polyfs_model::history::ClientId;
    use polyfs_schema::place::Ino;
    use polyfs_schema::vfs::{LockKind, LockOwner, LockRange};

    use super::*;
    use crate::log::Timing;

    const SECOND: u64 = 1_000_000_000;

    /// A minute in which somebody succeeds every second, and one call takes these seconds.
    fn run(call: Range<u64>, faults: &[(Reach, u64, u64)]) -> Noted {
        let fault = |(reach, from, to): &(Reach, u64, u64)| Fault {
            what: String::new(),
            reach: *reach,
            from: from * SECOND,
            to: to * SECOND,
        };
        Noted {
            timings: vec![Timing {
                invoked: call.start * SECOND,
                returned: Some(call.end * SECOND),
                ..Timing::default()
            }],
            work: 0..60 * SECOND,
            faults: faults.iter().map(fault).collect(),
            promises: (0..60).map(|at| (at * SECOND, String::new())).collect(),
            ..Noted::default()
        }
    }

    fn holds(call: Range<u64>, faults: &[(Reach, u64, u64)]) -> bool {
        too_long(&run(call, faults), 1).is_empty()
    }

    #[test]
    fn one_slow_call_is_a_gap_though_others_succeed() {
        assert!(holds(10..13, &[(Reach::Node, 10, 18)]));
        assert!(!holds(10..14, &[(Reach::Node, 10, 18)]));
    }

    #[test]
    fn a_lost_majority_counts_from_its_repair() {
        let lost = [(Reach::Majority, 10, 18)];
        assert!(holds(9..23, &lost));
        assert!(!holds(9..24, &lost));
        assert!(holds(19..23, &lost) && !holds(19..24, &lost));
        assert!(!holds(10..14, &[(Reach::Mount, 10, 18)]));
        assert!(!holds(10..24, &[(Reach::MajorityAndMount, 10, 18)]));
        assert!(!holds(6..18, &lost), "too long before it was lost");
        assert!(!holds(21..25, &lost), "long after it was back");
    }

    #[test]
    fn a_listing_is_judged_by_its_slowest_system_call() {
        let mut noted = run(10..20, &[]);
        noted.timings[0].slowest = Some((11 * SECOND, 14 * SECOND));
        assert!(too_long(&noted, 1).is_empty());
        noted.timings[0].slowest = Some((11 * SECOND, 15 * SECOND));
        assert_eq!(too_long(&noted, 1).len(), 1);
    }

    #[test]
    fn a_lock_call_waits_for_a_killed_mount_and_for_nothing_else() {
        let holds = |reach| {
            let mut noted = run(10..15, &[(reach, 10, 18)]);
            let lock = Call::SetLock {
                ino: Ino(1),
                owner: LockOwner(1),
                lock: LockRange {
                    kind: LockKind::Exclusive,
                    start: 0,
                    end: 1,
                    pid: 0,
                },
                wait: false,
            };
            noted.history.invoke(ClientId(1), lock);
            too_long(&noted, 1).is_empty()
        };
        assert!(holds(Reach::Mount) && !holds(Reach::Node));
    }

    #[test]
    fn silence_until_the_end_is_a_gap() {
        let mut noted = run(0..1, &[]);
        noted.promises.truncate(55);
        assert_eq!(too_long(&noted, 1).len(), 1);
        assert!(too_long(&noted, 2).is_empty());
    }
}
