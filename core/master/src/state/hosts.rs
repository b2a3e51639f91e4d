//! The reports of hosts. They are replicated, so that a host keeps its name in the status while it is down.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{CompactSort as _, SortedMap};
use polyfs_schema::codec;
use polyfs_schema::host::{HostRecord, HostReport, Reporter};
use polyfs_schema::ids::NodeId;
use polyfs_schema::time::Timestamp;

use super::{MasterState, Node, RecordId};
use crate::entry::{Entry, Reply};

/// An agent's unchanged report is stored again after this time.
const REFRESH_AFTER: Duration = Duration::from_secs(300);
/// An agent's report is dropped this long after it was stored.
const EXPIRE_AFTER: Duration = Duration::from_secs(900);
const REPORT_BYTES_MAX: usize = 64 << 10;
/// The list of all reports must fit into the header of one frame.
const TABLE_BYTES_MAX: usize = 1 << 20;

pub(super) type HostTable = SortedMap<Reporter, HostRecord>;

/// The master's next step for a report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The stored report is current.
    Unchanged,
    /// Refuse it.
    TooLarge,
    /// Commit this entry.
    Propose(Entry),
}

/// The current reports, oldest first.
#[must_use]
pub fn list(state: &MasterState, now: Timestamp) -> Vec<(Reporter, HostReport)> {
    let mut all: Vec<_> = current(state, now).collect();
    all.compact_sort_by_key(|(_, record)| record.stored);
    all.into_iter()
        .map(|(reporter, record)| (reporter.clone(), record.report.clone()))
        .collect()
}

/// Decides whether a report needs a log entry.
#[must_use]
pub fn decide(
    state: &MasterState,
    now: Timestamp,
    reporter: Reporter,
    mut report: HostReport,
) -> Decision {
    report.limit_to(state.level);
    let is_stored = |old: &HostRecord| old.report == report && age(old, now) < REFRESH_AFTER;
    if state.hosts.get(&reporter).is_some_and(is_stored) {
        return Decision::Unchanged;
    }
    let stored = now;
    let record = HostRecord { report, stored };
    match fits(state, &reporter, &record) {
        true => Decision::Propose(Entry::Host(reporter, record)),
        false => Decision::TooLarge,
    }
}

/// Stores a record, and drops those that have expired or whose node is gone.
pub(super) fn apply(state: &mut MasterState, reporter: Reporter, record: HostRecord) -> Reply {
    if !fits(state, &reporter, &record) {
        return Reply::TooLarge;
    }
    let now = record.stored;
    state.will_change(RecordId::Host(reporter.clone()));
    state.hosts.insert(reporter, record);
    let outdated = (state.hosts.iter())
        .filter(|(reporter, record)| !is_current(&state.nodes, reporter, record, now));
    for reporter in Vec::from_iter(outdated.map(|(reporter, _)| reporter.clone())) {
        state.will_change(RecordId::Host(reporter.clone()));
        state.hosts.remove(&reporter);
    }
    Reply::Done
}

fn current(state: &MasterState, now: Timestamp) -> impl Iterator<Item = (&Reporter, &HostRecord)> {
    let all = state.hosts.iter();
    all.filter(move |(reporter, record)| is_current(&state.nodes, reporter, record, now))
}

fn is_current(
    nodes: &BTreeMap<NodeId, Node>,
    reporter: &Reporter,
    record: &HostRecord,
    now: Timestamp,
) -> bool {
    match reporter {
        Reporter::Node(id) => nodes.contains_key(id),
        Reporter::Agent(_) => age(record, now) < EXPIRE_AFTER,
    }
}

/// A record from the future ages too, or a master with a wrong clock would make it permanent.
const fn age(record: &HostRecord, now: Timestamp) -> Duration {
    Duration::from_secs(now.seconds.abs_diff(record.stored.seconds))
}

fn fits(state: &MasterState, reporter: &Reporter, record: &HostRecord) -> bool {
    let size = |entry: (&Reporter, &HostRecord)| codec::encode(&entry).len();
    let others = current(state, record.stored).filter(|(other, _)| *other != reporter);
    let own = size((reporter, record));
    own <= REPORT_BYTES_MAX && own + others.map(size).sum::<usize>() <= TABLE_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use std::string::{String, ToString as _};

    use polyfs_schema::host::HostProblem;
    use polyfs_schema::level::Level;

    use super::*;
    use crate::state::tests::bootstrapped;

    fn at(seconds: i64) -> Timestamp {
        Timestamp { seconds, nanos: 0 }
    }

    /// Returns the result of the entry, if one was needed.
    fn report(state: &mut MasterState, time: i64, from: &Reporter, name: &str) -> Option<Reply> {
        let report = HostReport {
            name: name.into(),
            ..HostReport::default()
        };
        match decide(state, at(time), from.clone(), report) {
            Decision::Unchanged => None,
            Decision::TooLarge => Some(Reply::TooLarge),
            Decision::Propose(entry) => Some(state.apply(entry)),
        }
    }

    fn names(state: &MasterState, time: i64) -> Vec<String> {
        let all = list(state, at(time)).into_iter();
        all.map(|(_, report)| report.name).collect()
    }

    #[test]
    fn a_name_lasts_as_long_as_its_node_and_an_agents_report_expires() {
        let mut state = bootstrapped();
        let agent = Reporter::Agent("a".into());
        report(&mut state, 0, &agent, "agent");
        report(&mut state, 1, &Reporter::Node(NodeId(1)), "member");
        report(&mut state, 2, &Reporter::Node(NodeId(2)), "stranger");
        let mut state = MasterState::from_pieces(state.pieces()).unwrap();
        assert_eq!(names(&state, 899), ["agent", "member"]);
        for time in [900, -900] {
            assert_eq!(names(&state, time), ["member"]);
        }
        state.nodes.clear();
        report(&mut state, 900, &Reporter::Agent("b".into()), "other");
        assert_eq!(state.hosts.len(), 1);
    }

    #[test]
    fn a_repeated_report_is_logged_only_to_keep_it_from_expiring() {
        let (mut state, agent) = (bootstrapped(), Reporter::Agent("a".into()));
        assert_eq!(report(&mut state, 0, &agent, "x"), Some(Reply::Done));
        assert_eq!(report(&mut state, 299, &agent, "x"), None);
        assert_eq!(report(&mut state, 300, &agent, "x"), Some(Reply::Done));
        assert_eq!(report(&mut state, 301, &agent, "y"), Some(Reply::Done));
        assert_eq!(names(&state, 1200), ["y"]);
    }

    #[test]
    fn a_problem_is_logged_only_from_its_level() {
        let mut state = bootstrapped();
        let all = [
            HostProblem::StaleSecret,
            HostProblem::FailingCheck {
                check: "c".into(),
                error: "e".into(),
            },
        ];
        for (level, count) in [(Level::BASE, 1), (Level::FAILING_CHECKS, 2)] {
            state.level = level;
            let report = HostReport {
                problems: all.to_vec(),
                ..HostReport::default()
            };
            let decision = decide(&state, at(0), Reporter::Agent("a".into()), report);
            let Decision::Propose(Entry::Host(_, record)) = decision else {
                panic!("{decision:?}");
            };
            assert_eq!(record.report.problems, all[..count]);
        }
    }

    #[test]
    fn reports_and_their_table_are_bounded() {
        let mut state = bootstrapped();
        let mut send = |number: usize, time, bytes| {
            let agent = Reporter::Agent(number.to_string());
            report(&mut state, time, &agent, &"x".repeat(bytes))
        };
        assert_eq!(send(0, 0, REPORT_BYTES_MAX), Some(Reply::TooLarge));
        let accepted = (0..20).filter(|number| send(*number, 0, 63 << 10) == Some(Reply::Done));
        assert_eq!(accepted.count(), 16);
        assert_eq!(send(0, 1, 62 << 10), Some(Reply::Done));
        assert_eq!(send(19, 900, 63 << 10), Some(Reply::Done));
    }
}
