//! The leader's side of the change feed: starts and trims logs, and keeps a writing mark for each exclusive lease.

use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_schema::command::CommandBody;
use polyfs_schema::feed::{FeedOp, FeedQuery, FeedQueryKind, Writer};
use polyfs_schema::ids::SessionId;
use polyfs_schema::key;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::level::Level;
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::request::{Answer, LeaseKind, LeaseSerial, MetaOp, MetaReply, Refusal, Space};
use polyfs_schema::time::{Instant, Now, Timestamp};

use super::pending::{Operation, Query, Waiting};
use super::{Job, Leader};
use crate::feed::{self, log, marks};
use crate::{dir_lease, record};

/// Reading a log renews it at most this often.
const RENEWAL: Duration = Duration::from_secs(600);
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
pub(super) struct Writers {
    /// Marks up to this time belong to the leases of earlier leaders.
    inherited_until: Timestamp,
    observed: BTreeMap<Writer, Observed>,
    /// Where the next review continues.
    next: Option<Writer>,
}

impl Writers {
    pub(super) fn new(state: &dyn KvRead) -> Result<Self, KvError> {
        Ok(Self {
            inherited_until: record::read(state, "clock", &key::clock())?.unwrap_or_default(),
            observed: BTreeMap::new(),
            next: None,
        })
    }

    fn lacks_mark(&self, state: &dyn KvRead, writer: Writer) -> Result<bool, KvError> {
        let clearing = self
            .observed
            .get(&writer)
            .filter(|it| it.is_clearing && !planted!("feed_cleared_mark_trusted"));
        Ok(marks::is_required(state, writer.ino)?
            && marks::get(state, writer)?
                .is_none_or(|mark| clearing.is_some_and(|it| it.time == mark.time)))
    }
}

/// Whether a grant must wait for a mark. A session that holds the exclusive lease gets it whatever it requests.
pub(super) fn grant_needs_mark(
    leader: &Leader,
    state: &dyn KvRead,
    ino: Ino,
    session: SessionId,
    kind: LeaseKind,
) -> Result<bool, KvError> {
    let is_exclusive = kind == LeaseKind::Exclusive
        || leader
            .leases
            .table
            .holds(ino, session, LeaseKind::Exclusive);
    Ok(is_exclusive
        && !planted!("feed_grant_unmarked")
        && leader.writers.lacks_mark(state, Writer { ino, session })?)
}

/// Commits the mark for a query's lease, then runs the query again.
pub(super) fn mark_for(leader: &mut Leader, now: Now, ino: Ino, query: Query) {
    let session = query.request.header.session;
    propose(
        leader,
        now,
        FeedOp::Mark(vec![Writer { ino, session }]),
        Some(query),
    );
}

fn propose(leader: &mut Leader, now: Now, op: FeedOp, then: Option<Query>) {
    let command = leader.own_command(now, None, CommandBody::Meta(MetaOp::Feed(op)));
    let job = then.map_or(Job::Unawaited, |query| {
        Job::Operation(Operation {
            header: query.request.header.clone(),
            waiting: Waiting::Query(query),
            body: command.body.clone(),
            payload: Bytes::new(),
            joined: false,
        })
    });
    leader.propose(job, command, Bytes::new());
}

/// Responds to `request`, which is the body of `query`. A read index has been confirmed.
pub(super) fn respond(
    leader: &mut Leader,
    now: Now,
    state: &dyn KvRead,
    query: Query,
    request: &FeedQuery,
) -> Result<(), KvError> {
    let starts = request.kind == FeedQueryKind::Start;
    if leader.descriptor.space != Space::Meta {
        leader.refuse(query.asker, Refusal::NoRegion);
    } else if leader.level < Level::SNAPSHOTS
        || starts && leader.leases.inherited(SessionId::CLUSTER)
    {
        leader.refuse(query.asker, Refusal::Busy);
    } else if let Some(op) = prerequisite(leader, now, state, request)? {
        propose(leader, now, op, Some(query));
    } else {
        let reply = feed::query(state, leader.descriptor.places, request)?;
        leader.answer(query.asker, Answer::Meta(Ok(MetaReply::Feed(reply))));
    }
    Ok(())
}

/// The entry that must be applied before a request gets its response.
fn prerequisite(
    leader: &Leader,
    now: Now,
    state: &dyn KvRead,
    request: &FeedQuery,
) -> Result<Option<FeedOp>, KvError> {
    let starts = request.kind == FeedQueryKind::Start;
    if log::active(state, request.volume)?.map_or(starts, |head| head.renewed + RENEWAL < now.wall)
    {
        return Ok(Some(FeedOp::Start(request.volume)));
    }
    let mut unmarked = Vec::new();
    if starts && !planted!("feed_start_ignores_leases") {
        for (ino, session) in leader.leases.table.exclusive_holders() {
            let writer = Writer { ino, session };
            if unmarked.len() < MARKS_MAX && leader.writers.lacks_mark(state, writer)? {
                unmarked.push(writer);
            }
        }
    }
    Ok((!unmarked.is_empty()).then_some(FeedOp::Mark(unmarked)))
}

/// Periodic work: trims logs, and retires the marks of leases that have ended.
pub(super) fn review(leader: &mut Leader, now: Now, state: &dyn KvRead) -> Result<(), KvError> {
    for volume in log::volumes(state, usize::MAX)? {
        if log::needs_trim(state, volume, now.wall)? {
            propose(leader, now, FeedOp::Trim(volume), None);
        }
    }
    let (writers, leases) = (&mut leader.writers, &leader.leases);
    let first = writers.next;
    let mut page = marks::list(state, first, MARKS_MAX + 1)?;
    let next = page.get(MARKS_MAX).map(|(writer, _)| *writer);
    page.truncate(MARKS_MAX);
    writers.next = next;
    let in_page =
        |it: &Writer, _: &mut Observed| first <= Some(*it) && next.is_none_or(|next| *it < next);
    let mut earlier: BTreeMap<_, _> = writers.observed.extract_if(.., in_page).collect();
    let (mut abandoned, mut expired) = (Vec::new(), Vec::new());
    for (writer @ Writer { ino, session }, mark) in page {
        let mut observed = earlier
            .remove(&writer)
            .filter(|it| it.time == mark.time)
            .unwrap_or_default();
        observed.time = mark.time;
        if leases.table.holds(ino, session, LeaseKind::Exclusive)
            || leases.awaits(session)
            || dir_lease::created_by(state, session, ino)?
        {
            observed.unleased_since = None;
            observed.is_reasserted |=
                leases
                    .table
                    .is_current(ino, session, LeaseSerial::taken_up(leases.term));
        } else if mark.time <= writers.inherited_until
            && !observed.is_reasserted
            && !mark.is_abandoned
            && !planted!("feed_failover_drops_marks")
        {
            abandoned.push(writer);
        } else {
            let life = if mark.is_abandoned {
                ABANDONED_MARK_LIFE
            } else {
                RELEASED_MARK_LIFE
            };
            if *observed.unleased_since.get_or_insert(now.mono) + life <= now.mono {
                observed.is_clearing = true;
                expired.push((writer, mark.time));
            }
        }
        writers.observed.insert(writer, observed);
    }
    if !abandoned.is_empty() {
        propose(leader, now, FeedOp::Abandon(abandoned), None);
    }
    if !expired.is_empty() {
        propose(leader, now, FeedOp::Unmark(expired), None);
    }
    Ok(())
}
