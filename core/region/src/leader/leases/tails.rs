//! Recovers the size of a file whose writer has left its tail open (P17).
//!
//! ```text
//!  entry Takeover ─▶ the last chunk commits that fence, and reports its end ─▶ entry RecoverTail
//! ```
//!
//! The state shows which step is next, so any leader can continue. Until the last one, the file's size is not reported.

use alloc::vec;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::command::{Applied, CommandBody};
use polyfs_schema::ids::{Fence, SessionId};
use polyfs_schema::kv::KvError;
use polyfs_schema::open_tail::TailEnd;
use polyfs_schema::place::Ino;
use polyfs_schema::records::OpenTail;
use polyfs_schema::request::{Answer, Aside, DataQuery, LeaseKind, MetaOp, Refusal};
use polyfs_schema::stored::Stored as _;

use super::context::LeaseContext;
use crate::leader::changes::Change;
use crate::leader::env::Env;
use crate::leader::pending::{Job, Query, TailRecovery};
use crate::{inode, open_tail};

/// The file's open tail, if it must be recovered before `session` gets the file's size or a lease.
///
/// That is not so while its writer can close it: the writer itself knows the size, and other sessions recall its lease.
pub(crate) fn abandoned(
    cx: &LeaseContext<'_>,
    ino: Ino,
    session: SessionId,
) -> Result<Option<OpenTail>, KvError> {
    let Some(tail) = open_tail::get(cx.state, ino)? else {
        return Ok(None);
    };
    let is_recovery = |job: &Job| matches!(job, Job::RecoverTail(it) if it.tail.chunk.ino == ino);
    let has_writer = (tail.session == session
        || cx.leases.holds(ino, tail.session, LeaseKind::Exclusive))
        && raised_fence(cx, &tail)?.is_none()
        && !cx.env.jobs().any(is_recovery);
    Ok((!has_writer).then_some(tail))
}

/// The file's fence, if the tail's writer has been fenced.
fn raised_fence(cx: &LeaseContext<'_>, tail: &OpenTail) -> Result<Option<Fence>, KvError> {
    let fence = inode::get(cx.state, tail.chunk.ino)?.map(|it| it.fence);
    Ok(fence.filter(|it| *it > tail.id.fence))
}

/// Recovers an abandoned tail, and then runs the query again. A writer that may still reassert its lease is awaited first.
pub(crate) fn recover(
    cx: &mut LeaseContext<'_>,
    tail: OpenTail,
    query: Option<Query>,
) -> Result<(), KvError> {
    let ino = tail.chunk.ino;
    for job in cx.env.jobs_mut() {
        if let Job::RecoverTail(running) = job
            && running.tail.chunk.ino == ino
        {
            running.waiting.extend(query);
            return Ok(());
        }
    }
    if cx.inheritance.awaits(tail.session) && raised_fence(cx, &tail)?.is_none() {
        if let Some(query) = query {
            cx.waiters.await_grace(ino, query);
        }
        return Ok(());
    }
    let waiting = Vec::from_iter(query);
    advance(cx, TailRecovery { tail, waiting })
}

/// Recovers the tails of an ended session, apart from those whose lease has yet to expire.
pub(super) fn recover_all_of(cx: &mut LeaseContext<'_>, session: SessionId) -> Result<(), KvError> {
    for tail in open_tail::list(cx.state)? {
        if tail.session == session && abandoned(cx, tail.chunk.ino, SessionId::CLUSTER)?.is_some() {
            recover(cx, tail, None)?;
        }
    }
    Ok(())
}

fn advance(cx: &mut LeaseContext<'_>, recovery: TailRecovery) -> Result<(), KvError> {
    let tail @ OpenTail { chunk, .. } = recovery.tail;
    if open_tail::get(cx.state, chunk.ino)? != Some(tail) {
        for query in recovery.waiting {
            cx.env.schedule_query(query);
        }
    } else if let Some(fence) = raised_fence(cx, &tail)? {
        let read = DataQuery::TailEnd { chunk, fence };
        cx.env.read_source(Job::RecoverTail(recovery), read);
    } else {
        let (ino, dead) = (chunk.ino, tail.session);
        propose(cx, recovery, MetaOp::Takeover { ino, dead });
    }
    Ok(())
}

fn propose(cx: &mut LeaseContext<'_>, recovery: TailRecovery, op: MetaOp) {
    cx.propose_change(Change {
        inos: vec![recovery.tail.chunk.ino],
        job: Job::RecoverTail(recovery),
        command: cx.env.own_command(CommandBody::Meta(op)),
        payload: Bytes::new(),
        aside: &Aside::default(),
    });
}

/// One of the recovery's two entries was applied.
pub(crate) fn on_applied(
    cx: &mut LeaseContext<'_>,
    recovery: TailRecovery,
    applied: &Applied,
) -> Result<(), KvError> {
    if matches!(applied, Applied::Answer(Answer::Meta(Ok(_)))) {
        return advance(cx, recovery);
    }
    fail(cx.env, recovery);
    Ok(())
}

/// The data region has responded, unless `stored` is `None`.
pub(crate) fn on_end_read(
    cx: &mut LeaseContext<'_>,
    recovery: TailRecovery,
    stored: Option<&[u8]>,
) {
    let end = match stored.map(|it| (it.is_empty(), TailEnd::from_stored(it))) {
        Some((true, _)) => None,
        Some((false, Ok(end))) => Some(end),
        Some((false, Err(_))) | None => return fail(cx.env, recovery),
    };
    let (ino, tail) = (recovery.tail.chunk.ino, recovery.tail.id);
    propose(cx, recovery, MetaOp::RecoverTail { ino, tail, end });
}

/// The retry of a query, or the master's next notice of the writer's end, starts it again.
pub(crate) fn fail(env: &mut Env, recovery: TailRecovery) {
    for query in recovery.waiting {
        env.refuse(query.asker, Refusal::Busy);
    }
}
