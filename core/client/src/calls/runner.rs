//! Runs the state machines of operations: feeds them events and carries out their next steps.

use alloc::boxed::Box;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::request::{Answer, MetaOp, MetaQuery, MetaReply, RequestBody};
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{Outcome, Reply};

use super::{gather, locking};
use crate::content::calls::{barrier, handles, replies};
use crate::content::leases::{grant, leaders};
use crate::content::reads::prefetch;
use crate::content::state::cache::Barrier;
use crate::content::write_back::follow_up;
use crate::deferred::gate;
use crate::diagnosis::IoCause;
use crate::ids::TaskId;
use crate::ops::machine::{Next, Op, OpContext, OpEvent, event_of};
use crate::ops::single::Single;
use crate::parts::{Parts, Unmount};
use crate::port::CallId;
use crate::requests::send;
use crate::routing::Route;
use crate::tasks::{AttrQuery, Continuation};
use crate::timers::Wake;

/// Retries of an attribute query that keeps racing with local writes.
const LOOKS_MAX: u32 = 8;

/// Adds a task and takes its first step.
pub(super) fn start(parts: &mut Parts, then: Continuation, op: impl Op + 'static) {
    let id = parts.tasks.insert(then, op);
    step(parts, id, OpEvent::Start, None);
}

pub(super) fn start_call(parts: &mut Parts, id: CallId, op: impl Op + 'static) {
    start(parts, Continuation::Reply(id), op);
}

/// Passes a region's response to its task.
pub(super) fn on_response(parts: &mut Parts, id: TaskId, answer: Answer, route: Option<Route>) {
    // Without a route the query was given up, and its failure is that of the change.
    if let Some(change) = parts.tasks.get_mut(id).and_then(|task| task.unsent.take())
        && route.is_some()
    {
        return submit(parts, id, RequestBody::MetaOp(*change));
    }
    if let Some(route) = &route {
        install_found(parts, id, &answer, route);
    }
    let Some(answer) = retry_if_raced(parts, id, answer, route.as_ref()) else {
        return;
    };
    let Some(task) = parts.tasks.get_mut(id) else {
        return;
    };
    let mut event = event_of(answer);
    if task.salt.take().is_some() {
        event = match event {
            OpEvent::Meta(Ok(MetaReply::Inode { attr, .. })) => {
                if attr.kind != FileKind::Directory {
                    return finish(parts, id, Err(FsError::NotDirectory));
                }
                OpEvent::Start
            }
            OpEvent::Meta(Err(error)) => return finish(parts, id, Err(error)),
            other @ (OpEvent::Start
            | OpEvent::Meta(Ok(_))
            | OpEvent::Changed
            | OpEvent::Stats(_)
            | OpEvent::Woken) => other,
        };
    }
    step(parts, id, event, route);
}

fn wake_task_at(parts: &mut Parts, id: TaskId, at: Instant) {
    if let Some(task) = parts.tasks.get_mut(id) {
        task.sleeping = true;
        // The last pause may have ended early.
        parts
            .env
            .timers
            .unset(core::mem::replace(&mut task.wake, at), Wake::Task(id));
        parts.env.timers.set(at, Wake::Task(id));
    }
}

/// Makes the calls that wait for a lock on this file retry now.
pub(crate) fn wake_lock_waiters(parts: &mut Parts, ino: Ino) {
    for call in parts.locks.lock_calls(|of| of == ino) {
        if let Some((id, task)) = parts.tasks.replying_to(call)
            && task.op.on_lock_freed()
        {
            step_waiting(parts, id, OpEvent::Woken);
        }
    }
}

/// Cancels a call whose caller has died or was interrupted.
pub(crate) fn cancel(parts: &mut Parts, call: CallId) {
    if locking::cancel_waiting_lock(parts, call) {
        return;
    }
    let Some((id, task)) = parts.tasks.replying_to(call) else {
        return;
    };
    if let Some(next) = task.op.cancel(task.sleeping) {
        perform(parts, id, next, None);
    }
}

/// Makes a lock call fail with `error` rather than wait for the lock's holder.
pub(crate) fn stop_lock_wait(parts: &mut Parts, call: CallId, error: FsError) {
    if let Some((id, task)) = parts.tasks.replying_to(call)
        && let Some(next) = task.op.stop_lock_wait(error)
    {
        perform(parts, id, next, None);
    }
}

pub(crate) fn step(parts: &mut Parts, id: TaskId, event: OpEvent, route: Option<Route>) {
    let Some(task) = parts.tasks.get_mut(id) else {
        return;
    };
    let mut cx = OpContext {
        root: parts.session.live().map(|live| live.root),
        hints: &mut parts.metadata.hints,
        rng: &mut parts.env.rng,
        regions: &parts.regions,
        delegations: &mut parts.locks.delegations,
        now: parts.env.now.mono,
        deadlines: &parts.env.deadlines,
        is_reclaiming: parts.locks.reclaim.is_some(),
        session_valid: parts.session.is_valid(parts.env.now.mono),
        answered: route.as_ref().map(|route| route.places),
    };
    let next = task.op.next(&mut cx, event);
    perform(parts, id, next, route);
}

fn perform(parts: &mut Parts, id: TaskId, next: Next, route: Option<Route>) {
    match next {
        Next::Request(RequestBody::MetaOp(op)) if may_meet_ended_session(parts, id, &op) => {
            confirm_session(parts, id, op)
        }
        Next::Request(body) => submit(parts, id, body),
        Next::RequestAt(place, body) => {
            if let RequestBody::MetaQuery(MetaQuery::ReadDir { dir, cookie, .. }) = body
                && cookie == Cookie::DOT_DOT
            {
                parts
                    .metadata
                    .index_listing(&parts.regions, &parts.env, dir);
                prefetch::on_open(&mut parts.content_context(), dir);
            }
            match parts
                .metadata
                .cached_response(&parts.regions, &parts.session, &parts.env, &body)
            {
                Some(answer) => on_response(parts, id, answer, None),
                None => {
                    let owner = parts.tasks.owner(id);
                    send::submit_at(
                        &mut parts.request_context(),
                        owner,
                        place,
                        body,
                        Bytes::new(),
                    );
                }
            }
        }
        Next::Salt(dir) => {
            if let Some(task) = parts.tasks.get_mut(id) {
                task.salt = Some(dir);
            }
            let query = MetaQuery::GetAttr { ino: dir };
            submit(parts, id, RequestBody::MetaQuery(query));
        }
        Next::Sleep(pause) => wake_task_at(parts, id, parts.env.now.mono + pause),
        Next::AwaitLocks(ino) => await_locks(parts, id, ino),
        Next::ReturnLocks(ino) => {
            await_locks(parts, id, ino);
            locking::return_delegation(parts, ino);
        }
        Next::RefuseLocks(ino, grant) => {
            await_locks(parts, id, ino);
            locking::refuse_delegation(parts, ino, grant);
        }
        Next::Barrier(files, purpose) => {
            let barrier = barrier::start(&mut parts.content_context(), files, purpose);
            step_barrier(parts, id, barrier);
        }
        Next::Stats => {
            // The session wakes the task if the master is unreachable.
            if let Some(task) = parts.tasks.get_mut(id) {
                task.sleeping = true;
            }
            parts.session.request_stats(&mut parts.env, id);
        }
        Next::Done(Ok(Reply::Attr(attr))) if parts.regions.is_partial(&attr) => {
            gather::start(parts, id, attr)
        }
        Next::Done(outcome) => finish(parts, id, outcome),
        Next::GiveUp(cause) => {
            record_cause(parts, id, cause);
            finish(parts, id, Err(FsError::Io));
        }
        Next::Opened {
            attr,
            grant,
            created,
        } => {
            let Some(task) = parts.tasks.remove(id) else {
                return;
            };
            if let Continuation::Open(call, opening) = task.then {
                let granted = grant.zip(route);
                handles::finish_open(
                    &mut parts.content_context(),
                    call,
                    opening,
                    attr,
                    granted,
                    created,
                );
            }
            report_orphans(parts);
        }
    }
}

/// Records why a task's call is about to fail with EIO.
pub(super) fn record_cause(parts: &mut Parts, id: TaskId, cause: IoCause) {
    if let Some(call) = parts.tasks.call(id) {
        parts.env.causes.set(call, cause);
    }
}

fn await_locks(parts: &mut Parts, id: TaskId, ino: Ino) {
    if let Some(task) = parts.tasks.get_mut(id) {
        task.sleeping = true;
        parts.locks.delegations.wait(ino, id);
    }
}

/// Resumes a task if it is still waiting.
pub(crate) fn step_waiting(parts: &mut Parts, id: TaskId, event: OpEvent) {
    if let Some(task) = parts.tasks.get_mut(id)
        && core::mem::take(&mut task.sleeping)
    {
        step(parts, id, event, None);
    }
}

/// Whether it is a call's change, and the session may have ended. Lock calls start over by themselves.
fn may_meet_ended_session(parts: &Parts, id: TaskId, op: &MetaOp) -> bool {
    let is_about_locks = matches!(
        op,
        MetaOp::SetLock { .. } | MetaOp::Unlock { .. } | MetaOp::ReturnLocks { .. }
    );
    !is_about_locks && parts.tasks.call(id).is_some() && !parts.session.is_valid(parts.env.now.mono)
}

/// Sends a query to the change's region first. The end of a session fails the changes in flight, since their outcome is
/// unknown, but a query is repeated under the next session. The master may be unavailable, so it is not asked.
fn confirm_session(parts: &mut Parts, id: TaskId, change: MetaOp) {
    let place = change.first_place();
    if let Some(task) = parts.tasks.get_mut(id) {
        task.unsent = Some(Box::new(change));
    }
    // No inode has this number, so the query waits for no lease.
    let ino = Ino::new(place, 0);
    let query = RequestBody::MetaQuery(MetaQuery::ListXattr { ino });
    let owner = parts.tasks.owner(id);
    send::submit(&mut parts.request_context(), owner, query, Bytes::new());
}

/// Submits a task's request, unless the metadata cache can serve it.
fn submit(parts: &mut Parts, id: TaskId, body: RequestBody) {
    match parts
        .metadata
        .cached_response(&parts.regions, &parts.session, &parts.env, &body)
        .or_else(|| attr_during_write_back(parts, &body))
    {
        Some(answer) => {
            // Update the hints too, or a task that needs one would loop.
            if let Answer::Meta(Ok(reply)) = &answer {
                parts.metadata.hints.learn_reply(reply);
            }
            on_response(parts, id, answer, None);
        }
        None => {
            record_attr_query(parts, id, &body);
            if let RequestBody::MetaOp(op) = &body {
                follow_up::offer_mtime(&mut parts.content_context(), op);
            }
            let owner = parts.tasks.owner(id);
            send::submit(&mut parts.request_context(), owner, body, Bytes::new());
        }
    }
}

/// Serves a stat while the file's write-back waits for its region. That commits only what the reply merges in anyway.
fn attr_during_write_back(parts: &Parts, body: &RequestBody) -> Option<Answer> {
    let RequestBody::MetaQuery(MetaQuery::GetAttr { ino }) = *body else {
        return None;
    };
    let now = parts.env.now.mono;
    let before = parts.metadata.views.attr_before_write_back(ino, now)?;
    // A lookup may have shown the result already.
    let later = parts
        .files
        .cached_attr(ino)
        .filter(|it| it.change > before.change);
    let attr = later.unwrap_or(before).clone();
    (parts.session.is_valid(now) && parts.files.is_sole_writer(ino, now))
        .then_some(Answer::Meta(Ok(MetaReply::Inode { attr, grant: None })))
}

fn record_attr_query(parts: &mut Parts, id: TaskId, body: &RequestBody) {
    let writes = parts.files.write_count();
    let Some(task) = parts.tasks.get_mut(id) else {
        return;
    };
    let tries = task
        .attr_query
        .take()
        .map_or(0, |attr_query| attr_query.tries);
    let attr_query = matches!(
        body,
        RequestBody::MetaQuery(MetaQuery::GetAttr { .. } | MetaQuery::Lookup { .. })
    );
    task.attr_query = attr_query.then(|| AttrQuery {
        body: body.clone(),
        writes,
        tries,
    });
}

/// Installs a lease that came with a lookup.
fn install_found(parts: &mut Parts, id: TaskId, answer: &Answer, route: &Route) {
    let task = parts.tasks.get(id);
    let attr_query = task.and_then(|task| task.attr_query.as_ref());
    let looks_up = attr_query.is_some_and(|attr_query| {
        matches!(
            attr_query.body,
            RequestBody::MetaQuery(MetaQuery::Lookup { lease: Some(_), .. })
        )
    });
    if let Answer::Meta(Ok(MetaReply::Inode { attr, grant })) = answer
        && let Some(grant) = grant.clone().filter(|_| looks_up)
    {
        grant::on_lookup(&mut parts.content_context(), attr.ino, grant, route);
    }
}

/// A region's attributes are merged with local writes. A write made after the query may follow remote changes that the
/// response lacks, so the cached view is used instead, or the query is repeated (`None`).
fn retry_if_raced(
    parts: &mut Parts,
    id: TaskId,
    answer: Answer,
    route: Option<&Route>,
) -> Option<Answer> {
    let (Answer::Meta(Ok(MetaReply::Inode { attr, .. })), Some(_)) = (&answer, route) else {
        return Some(answer);
    };
    let task = parts.tasks.get(id)?;
    let Some(attr_query) = &task.attr_query else {
        return Some(answer);
    };
    if !parts
        .files
        .raced_with_write(&parts.env, attr, attr_query.writes)
        || attr_query.tries >= LOOKS_MAX
    {
        return Some(answer);
    }
    let body = attr_query.body.clone();
    if let Some(shown) =
        parts
            .metadata
            .cached_response(&parts.regions, &parts.session, &parts.env, &body)
    {
        return Some(shown);
    }
    parts.tasks.get_mut(id)?.attr_query.as_mut()?.tries += 1;
    record_attr_query(parts, id, &body);
    let owner = parts.tasks.owner(id);
    send::submit(&mut parts.request_context(), owner, body, Bytes::new());
    None
}

pub(super) fn finish(parts: &mut Parts, id: TaskId, outcome: Outcome) {
    let Some(task) = parts.tasks.remove(id) else {
        return;
    };
    match task.then {
        Continuation::Reply(call) => {
            if let Some(outcome) = gate::review(&mut parts.deferral, call, outcome) {
                replies::send(&mut parts.content_context(), call, outcome);
            }
        }
        Continuation::Open(call, _) => {
            replies::send(&mut parts.content_context(), call, outcome);
            report_orphans(parts);
        }
        Continuation::Freed(call, ino, owner) => {
            // After a timeout the release continues in the background.
            let failed = outcome == Err(FsError::Io);
            if let Some((call, outcome)) = call {
                replies::send(
                    &mut parts.content_context(),
                    call,
                    if failed { Err(FsError::Io) } else { outcome },
                );
            }
            locking::on_released(parts, ino, owner, failed);
        }
        Continuation::Returned(ino, grant, op) => {
            locking::on_returned(parts, ino, grant, op, &outcome)
        }
        Continuation::OrphansReported(inos) => {
            parts.files.orphans_reported(&inos);
            handles::resume_opens(&mut parts.content_context(), &inos, outcome.is_ok());
        }
    }
}

/// Does the work that the content cache and the delegations have queued for the call layer.
pub(crate) fn run_deferred(parts: &mut Parts) {
    loop {
        if let Some(id) = parts.tasks.next_spawned() {
            step(parts, id, OpEvent::Start, None);
        } else if let Some(close) = parts.files.next_close() {
            locking::release_on_close(parts, close.id, close.ino, Some(close.owner), close.outcome);
        } else if let Some(ino) = parts.locks.delegations.next_freed() {
            wake_lock_waiters(parts, ino);
        } else {
            return;
        }
    }
}

/// Resumes the tasks whose barriers have completed or timed out.
pub(crate) fn drive_barriers(parts: &mut Parts) {
    for (task, barrier) in parts.files.take_barriers() {
        step_barrier(parts, task, barrier);
    }
    run_deferred(parts);
}

fn step_barrier(parts: &mut Parts, task: TaskId, barrier: Barrier) {
    if let Some(result) = barrier::poll(&mut parts.content_context(), task, barrier) {
        step(parts, task, OpEvent::Meta(result), None);
    }
}

/// A leader asks which unlinked inodes are closed here. Running creates may open any of them, and must finish first.
pub(crate) fn on_orphan_query(parts: &mut Parts, inos: Vec<Ino>) {
    parts.tasks.add_orphan_query(inos);
    report_orphans(parts);
}

/// Names the volume of an exclusive writer, or of a mount without a timeout, to its regions. While its session is retained (P21),
/// they would otherwise keep the deleted files of all volumes, or demand its end.
pub(crate) fn report_volume(parts: &mut Parts) {
    if let Some(volume) = parts.env.volume
        && (parts.session.is_sole_writer(&parts.env) == Some(true) || parts.session.is_patient())
        && parts.unmount == Unmount::No
    {
        for place in leaders::take_uninformed(&mut parts.files) {
            // It only routes the request: no file has the number 0.
            let inos = Vec::from([Ino::new(place, 0)]);
            let report = Single::op(MetaOp::NotOpenIn { inos, volume });
            start(parts, Continuation::OrphansReported(Vec::new()), report);
        }
    }
}

/// Reports the queried unlinked inodes that are closed, once no running create can open them.
fn report_orphans(parts: &mut Parts) {
    let Some(inos) = parts.tasks.take_orphan_query() else {
        return;
    };
    let inos: Vec<Ino> = inos
        .into_iter()
        .filter(|ino| {
            !parts.files.is_open(&parts.tasks, *ino) && !parts.files.is_being_reported(*ino)
        })
        .collect();
    if !inos.is_empty() {
        handles::forget_orphans(&mut parts.content_context(), &inos);
        let told = Continuation::OrphansReported(inos.clone());
        let report = match parts.env.volume {
            Some(volume) => MetaOp::NotOpenIn { inos, volume },
            None => MetaOp::NotOpen { inos },
        };
        start(parts, told, Single::op(report));
    }
}

/// Locks were lost. A rename that they guarded must not go ahead later and replace the next holder's file.
pub(crate) fn fail_barriers(
    parts: &mut Parts,
    is_guarded: &dyn Fn(&Parts, Option<CallId>) -> bool,
) {
    for (task, barrier) in parts.files.take_barriers() {
        if !is_guarded(parts, parts.tasks.call(task)) {
            step_barrier(parts, task, barrier);
            continue;
        }
        record_cause(parts, task, IoCause::LocksLost);
        step(parts, task, OpEvent::Meta(Err(FsError::Io)), None);
    }
}
