//! Keeps a writing mark in the change feed for each exclusive lease, and retires the marks of leases that have ended.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::command::CommandBody;
use polyfs_schema::feed::{FeedOp, Writer};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::records::key;
use polyfs_schema::request::{LeaseKind, LeaseSerial, MetaOp};
use polyfs_schema::time::{Instant, Timestamp};

use super::inheritance::Inheritance;
use crate::feed::marks;
use crate::leader::env::Env;
use crate::leader::pending::{Job, Operation, Query};
use crate::{dir_lease, record};
use polyfs_leases::LeaseTable;

/// How long a mark outlives a released lease. The region must not become quiescent first.
const RELEASED_MARK_LIFE: Duration = Duration::from_secs(3);
/// How long it outlives an abandoned one, whose writes may still be in flight.
const ABANDONED_MARK_LIFE: Duration = Duration::from_secs(60);
/// Marks in one review or entry.
const MARKS_MAX: usize = 2048;

/// What this leader has observed of a mark since it was written at `time`.
#[derive(Debug, Default)]
struct Observed {
    time: Timestamp,
    unleased_since: Option<Instant>,
    /// Its lease was reasserted to this leader, which therefore sees how it ends.
    is_reasserted: bool,
    /// Its deletion was proposed, so it no longer permits a grant.
    is_clearing: bool,
}

/// The leader's knowledge of the region's writing marks.
#[derive(Debug)]
pub(crate) struct Marks {
    /// Marks up to this time belong to the leases of earlier leaders.
    inherited_until: Timestamp,
    observed: SortedMap<Writer, Observed>,
    /// Where the next review continues.
    next: Option<Writer>,
}

impl Marks {
    pub(super) fn new(state: &dyn KvRead) -> Result<Self, KvError> {
        Ok(Self {
            inherited_until: record::read(state, "clock", &key::clock())?.unwrap_or_default(),
            observed: SortedMap::new(),
            next: None,
        })
    }

    /// Whether the writer needs a mark and has no usable one.
    pub(super) fn is_missing(&self, state: &dyn KvRead, writer: Writer) -> Result<bool, KvError> {
        let clearing = self.observed.get(&writer).filter(|it| it.is_clearing);
        Ok(marks::is_required(state, writer.ino)?
            && marks::get(state, writer)?
                .is_none_or(|mark| clearing.is_some_and(|it| it.time == mark.time)))
    }

    /// The exclusive holders that lack a mark, as many as fit into one entry.
    pub(crate) fn unmarked(
        &self,
        state: &dyn KvRead,
        table: &LeaseTable,
    ) -> Result<Vec<Writer>, KvError> {
        let mut unmarked = Vec::new();
        for (ino, session) in table.exclusive_holders() {
            let writer = Writer { ino, session };
            if unmarked.len() < MARKS_MAX && self.is_missing(state, writer)? {
                unmarked.push(writer);
            }
        }
        Ok(unmarked)
    }

    /// Reviews the next page of marks, and retires those whose lease has ended.
    pub(crate) fn review(
        &mut self,
        env: &mut Env,
        state: &dyn KvRead,
        table: &LeaseTable,
        inheritance: &Inheritance,
    ) -> Result<(), KvError> {
        let (first, now) = (self.next, env.now.mono);
        let mut page = marks::list(state, first, MARKS_MAX + 1)?;
        let next = page.get(MARKS_MAX).map(|(writer, _)| *writer);
        page.truncate(MARKS_MAX);
        self.next = next;
        let in_page = |it: &Writer, _: &mut Observed| {
            first <= Some(*it) && next.is_none_or(|next| *it < next)
        };
        let mut earlier: SortedMap<_, _> = self.observed.remove_if(.., in_page).collect();
        let (mut abandoned, mut expired) = (Vec::new(), Vec::new());
        for (writer @ Writer { ino, session }, mark) in page {
            let mut observed = earlier
                .remove(&writer)
                .filter(|it| it.time == mark.time)
                .unwrap_or_default();
            observed.time = mark.time;
            if table.holds(ino, session, LeaseKind::Exclusive)
                || inheritance.awaits(session)
                || dir_lease::created_by(state, session, ino)?
            {
                observed.unleased_since = None;
                observed.is_reasserted |=
                    table.is_current(ino, session, LeaseSerial::taken_up(env.config.term));
            } else if mark.time <= self.inherited_until
                && !observed.is_reasserted
                && !mark.is_abandoned
            {
                abandoned.push(writer);
            } else {
                let life = if mark.is_abandoned {
                    ABANDONED_MARK_LIFE
                } else {
                    RELEASED_MARK_LIFE
                };
                if *observed.unleased_since.get_or_insert(now) + life <= now {
                    observed.is_clearing = true;
                    expired.push((writer, mark.time));
                }
            }
            self.observed.insert(writer, observed);
        }
        if !abandoned.is_empty() {
            propose(env, FeedOp::Abandon(abandoned), None);
        }
        if !expired.is_empty() {
            propose(env, FeedOp::Unmark(expired), None);
        }
        Ok(())
    }
}

/// Proposes a change of the feed. Once it is applied, the query `then` runs again.
pub(crate) fn propose(env: &mut Env, op: FeedOp, then: Option<Query>) {
    let body = CommandBody::Meta(MetaOp::Feed(op));
    let job = then.map_or(Job::Unawaited, |query| {
        Job::Operation(Operation::for_query(query, body.clone()))
    });
    env.propose_own(job, body);
}
