//! Ends requests and delivers each response to the part that owns it.

use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{self, Answer, DataReply, MetaOp, MetaQuery, MetaReply, RequestBody};

use super::{batched, gather, locking, runner, sharing};
use crate::content::calls::queue;
use crate::content::leases::{grant, leaders, view_leases};
use crate::content::reads::prefetch;
use crate::content::write_back::commit;
use crate::deferred::driver;
use crate::diagnosis::IoCause;
use crate::ids::RequestId;
use crate::parts::Parts;
use crate::requests::pending::Owner;
use crate::requests::{admission, batching, confirmations, receive, send, troubles, waits};
use crate::routing::Route;

/// Sends every request that is ready.
pub(crate) fn send_ready(parts: &mut Parts) {
    runner::run_deferred(parts);
    while parts.session.is_denied()
        && let Some(id) = parts.requests.oldest()
    {
        finish(parts, id, Answer::Meta(Err(FsError::Access)), None);
    }
    admission::assign_slots(&mut parts.request_context());
    admission::admit_transfers(&mut parts.request_context());
    while let Some(id) = parts.requests.next_ready() {
        if parts
            .requests
            .has_expired(&parts.regions, &mut parts.env, id)
        {
            give_up(parts, id);
        } else if parts.programs.is_call_fenced(parts.requests.call_of(id)) {
            fail(parts, id);
        } else if let Some(region) = parts.requests.lost_region(&parts.regions, id) {
            let cause = IoCause::RegionLost(region);
            waits::record_failure(&mut parts.request_context(), id, cause);
            fail(parts, id);
        } else if confirmations::is_wait_over(&mut parts.requests, id) {
            finish(parts, id, Answer::Meta(Ok(MetaReply::Done)), None);
        } else {
            send::transmit(&mut parts.request_context(), id);
        }
        admission::admit_transfers(&mut parts.request_context());
    }
}

/// Fails a request that has no response. If a call shares it with a write-back, only the call fails.
pub(crate) fn give_up(parts: &mut Parts, id: RequestId) {
    troubles::on_timeout(&mut parts.request_context(), id);
    if let Some(wait) = waits::of_request(&parts.request_context(), id) {
        waits::record_failure(&mut parts.request_context(), id, IoCause::TimedOut(wait));
    }
    fail(parts, id);
}

/// As [`give_up`], for another cause than a timeout.
pub(crate) fn fail(parts: &mut Parts, id: RequestId) {
    if let Some(answer) = parts.requests.failure(id) {
        match batching::detach(&mut parts.request_context(), id) {
            Some(follower) => batched::fail(parts, &follower, &answer),
            None => finish(parts, id, answer, None),
        }
    }
}

/// Ends a file's job after a session loss, by failing its open requests.
pub(crate) fn give_up_job(parts: &mut Parts, ino: Ino) {
    for id in parts.requests.of_job(ino) {
        waits::record_failure(&mut parts.request_context(), id, IoCause::SessionExpired);
        if let Some(answer) = parts.requests.failure(id) {
            finish(parts, id, answer, None);
        }
    }
}

/// Ends a request, updates the caches from its response, and passes that to its owner.
pub(crate) fn finish(
    parts: &mut Parts,
    id: RequestId,
    answer: Answer,
    received: Option<(Route, Option<request::Views>)>,
) {
    let (route, views) = received.unzip();
    if let Some(route) = &route {
        troubles::on_response(&mut parts.request_context(), id, route.group, &answer);
    }
    if let (Answer::Meta(Err(FsError::Io)) | Answer::Data(Err(FsError::Io)), Some(route)) =
        (&answer, &route)
    {
        let cause = match matches!(answer, Answer::Data(_)) {
            true => IoCause::Unreadable(route.group, route.node),
            false => IoCause::Rejected(route.group, route.node),
        };
        waits::record_failure(&mut parts.request_context(), id, cause);
    }
    let Some(retired) = receive::retire(&mut parts.request_context(), id, &answer, route.as_ref())
    else {
        return;
    };
    parts.metadata.views.end_mutation(&retired.affected);
    driver::admit_views(&mut parts.deferral, &mut parts.metadata.views, &answer);
    let last = parts.env.last_message();
    if let (Some(route), Some(mut views)) = (&route, views.flatten()) {
        if let (Owner::Prefetch(_), RequestBody::MetaQuery(MetaQuery::ReadDir { .. })) =
            (retired.owner, &retired.body)
        {
            // A filter needs only the directory's view. Its names would evict those in use.
            views.names.truncate(1);
        }
        view_leases::on_grant(&mut parts.content_context(), route, views);
    }
    if !retired.is_settled && !retired.affected.is_empty() {
        parts.metadata.views.invalidate_all(last);
        if route.is_none() && matches!(retired.owner, Owner::Task(..)) {
            parts.deferral.pause(parts.env.now.mono);
        }
    }
    parts.metadata.views.changed(&retired.affected, last);
    if let Answer::Meta(Ok(reply)) = &answer {
        if let Some(route) = &route {
            parts.regions.note_inline_budget(route);
        }
        parts.metadata.hints.learn_reply(reply);
        sharing::on_response(parts, &retired.body, retired.submitted, reply);
        if let MetaReply::Inode { attr, .. } = reply
            && parts.session.live().is_some_and(|it| it.root == attr.ino)
        {
            parts.env.volume = Some(attr.volume);
        }
    }
    if let RequestBody::MetaQuery(
        MetaQuery::ReadDir { dir, .. }
        | MetaQuery::PrefetchDir { dir }
        | MetaQuery::PrefetchEntries { dir, .. },
    ) = retired.body
        && let Answer::Meta(Ok(MetaReply::Entries { end: true, .. })) = answer
    {
        parts
            .metadata
            .index_listing(&parts.regions, &parts.env, dir);
    }
    if let RequestBody::MetaQuery(MetaQuery::Lookup {
        dir, lease: None, ..
    }) = retired.body
        && let (Owner::Task(..), Answer::Meta(Ok(MetaReply::Inode { attr, .. }))) =
            (retired.owner, &answer)
        && attr.kind != FileKind::Directory
    {
        prefetch::on_stat_miss(&mut parts.content_context(), dir);
    }
    if let RequestBody::MetaQuery(MetaQuery::Lookup {
        dir, salt, name, ..
    }) = &retired.body
        && let (Answer::Meta(Err(FsError::NotFound)), Some(route)) = (&answer, &route)
    {
        prefetch::on_absent_name(&mut parts.content_context(), (*dir, *salt, name), route);
    }
    if let RequestBody::MetaOp(
        MetaOp::SetLock { ino, delegate, .. } | MetaOp::ReclaimLocks { ino, delegate, .. },
    ) = retired.body
        && let Some(number) = delegate
    {
        locking::on_delegation_response(parts, ino, number, &answer);
    }
    if let (RequestBody::DataOp(op), Owner::Job(ino, _) | Owner::Batch(ino, _)) =
        (&retired.body, retired.owner)
    {
        parts
            .files
            .note_data_write(ino, (op, retired.payload_len), route.as_ref(), last);
    }
    if let (Answer::Data(Ok(DataReply::Confirmed(at))), Some(route)) = (&answer, &route) {
        parts.files.positions.confirm(route.message, *at);
    }
    deliver(parts, retired, answer, route);
    confirmations::drive(&mut parts.request_context());
}

fn deliver(parts: &mut Parts, retired: receive::Retired, answer: Answer, route: Option<Route>) {
    match retired.owner {
        Owner::Task(id, _) => runner::on_response(parts, id, answer, route),
        Owner::Part(id, cells, _) => gather::on_response(parts, id, cells, &answer, route.as_ref()),
        Owner::Acquire(ino) => grant::on_response(&mut parts.content_context(), ino, answer, route),
        Owner::Bases(ino) => grant::on_bases(&mut parts.content_context(), ino, answer),
        Owner::Map(ino) => grant::on_map(&mut parts.content_context(), ino, answer),
        Owner::Job(ino, _) => batched::on_response(parts, ino, retired, answer, route),
        Owner::Batch(ino, batch) => {
            if matches!(answer, Answer::Data(Ok(_))) {
                let (pacer, now) = (&mut parts.files.copy_pacer, parts.env.now.mono);
                if let Some((_, true)) = route.as_ref().and_then(Route::write_receipt) {
                    pacer.note_remote_commits(now);
                }
                pacer.completed(now, retired.submitted, retired.payload_len);
            }
            commit::on_response(&mut parts.content_context(), ino, Some(batch), answer)
        }
        Owner::Prefetch(id) => {
            prefetch::on_response(&mut parts.content_context(), id, answer, route)
        }
        Owner::Read { id, part, .. } => {
            queue::on_read_response(&mut parts.content_context(), id, part, answer, route)
        }
        Owner::Deferred(grant) => {
            let (layer, mut cx) = parts.deferred_context();
            driver::on_response(layer, &mut cx, grant, retired.body, answer);
        }
        Owner::Reclaim(ino) => locking::on_reclaim_response(parts, ino, &answer),
        Owner::Check(probe) => {
            if let Some(check) = &mut parts.programs.check {
                check.responses.push((probe, answer, route));
            }
        }
        Owner::Uncommitted(entry) => {
            confirmations::on_response(&mut parts.request_context(), entry, &retired.body, &answer);
            leaders::resume_reassertion(&mut parts.files, &mut parts.env);
        }
        Owner::Detached => {}
    }
    runner::run_deferred(parts);
}
