//! Installs granted leases and fetches the rest of their chunk maps (P8).

use bytes::Bytes;
use polyfs_schema::clone::CloneReply;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::request::{
    Answer, CONTENT_RESERVED, Grant, LeaseDone, LeaseKind, LeaseSerial, MetaQuery, MetaReply,
    RequestBody,
};

use super::lease_state::{Contention, Held, RecallStage};
use super::{leaders, lease, outage, pages};
use crate::content::calls::{queue, replies, timeouts};
use crate::content::reads::positions::ReadPositions;
use crate::content::state::context::ContentContext;
use crate::content::state::file::FileState;
use crate::content::state::inode::{Content, Reservation};
use crate::content::state::map::ChunkMap;
use crate::content::write_back::commit;
use crate::requests::pending::Owner;
use crate::requests::send;
use crate::routing::{Route, term_end};

pub(crate) fn on_response(
    cx: &mut ContentContext<'_>,
    ino: Ino,
    answer: Answer,
    route: Option<Route>,
) {
    cx.files.file(ino).lease.acquiring = None;
    if route.is_none() && !cx.session.is_denied() {
        return on_not_granted(cx, ino);
    }
    match answer {
        Answer::Meta(Ok(
            MetaReply::Granted(grant)
            | MetaReply::Inode {
                grant: Some(grant), ..
            },
        )) => {
            if let Some(route) = route {
                install(cx, ino, grant, &route);
                if term_end(route.sent) <= cx.env.now.mono {
                    timeouts::note_late_response(cx, ino);
                }
            }
            queue::advance(cx, ino);
        }
        Answer::Meta(Ok(_))
        | Answer::Data(_)
        | Answer::Txn(_)
        | Answer::Refused(_)
        | Answer::Viewed(..) => {
            on_refused(cx, ino, FsError::Io);
        }
        Answer::Meta(Err(error)) => {
            let gone = error == FsError::NotFound;
            let error = if gone { FsError::Stale } else { error };
            on_refused(cx, ino, error);
        }
    }
}

/// The leader refused the lease: queued calls fail and dirty data is lost.
fn on_refused(cx: &mut ContentContext<'_>, ino: Ino, error: FsError) {
    for call in core::mem::take(&mut cx.files.file(ino).queue) {
        replies::fail_waiting(cx, &call, error);
    }
    outage::lose_dirty(cx, ino, error);
    on_not_granted(cx, ino);
}

/// The request failed. Dirty data requests the lease again, and each waiting call has its own deadline.
fn on_not_granted(cx: &mut ContentContext<'_>, ino: Ino) {
    let recall = &mut cx.files.file(ino).lease.recall;
    if let Some(recall) = recall
        && recall.stage == RecallStage::Regaining
    {
        recall.stage = RecallStage::Draining;
        pages::mark_stale(cx.files, ino);
    }
    queue::advance(cx, ino);
}

/// Installs a grant, unless it is obsolete.
fn install(cx: &mut ContentContext<'_>, ino: Ino, mut grant: Grant, route: &Route) {
    let is_reserved = grant.content == CONTENT_RESERVED;
    grant.content = grant.content.max(1);
    let now = cx.env.now.mono;
    debug_assert!(
        route.sent <= now,
        "a lease's term counts from its request (P8)"
    );
    if !leaders::accept_grant(cx, route, grant.serial.term) {
        return;
    }
    let file = cx.files.file(ino);
    let old = file.lease.held.map(|held| held.serial).unwrap_or_default();
    if grant.serial <= file.lease.revoked || grant.serial < old {
        return;
    }
    let is_fenced = file.content.attr.as_ref().map(|attr| attr.fence) != Some(grant.attr.fence);
    let is_stranded = file.lease.stranded.is_some();
    let must_write = file.has_bytes() || file.tail.is_open() && !is_fenced;
    if must_write && grant.kind == LeaseKind::Shared {
        // Under a shared lease the data or the size could not be written back when it is recalled.
        return;
    }
    if is_stranded && !is_fenced && file.is_dirty() && !planted!("stranded_unfenced") {
        // Abandoning the lease raises the fence.
        file.lease.revoked = grant.serial;
        return lease::send_return(cx, ino, grant.serial);
    }
    let before = file.lease.lapsed.take();
    file.lease.held = file.lease.held.or(before);
    if file.lease.held.is_some_and(|held| now < held.until) {
        if !is_reserved
            && file.job.is_none()
            && core::mem::take(&mut file.content.reservation) == Reservation::Unclaimed
        {
            file.content.map = ChunkMap::of(&grant.map);
        }
        // The lease never expired, so the content is unchanged.
        return extend(cx, ino, &grant, route);
    }
    // A running job depends on the old content, and requests the lease again when it ends. Hold the grant unused until
    // then: another mount must not get it while the job's requests are in flight. The same applies to a grant that
    // predates a local change.
    if file.job.is_some() || (grant.content < file.content.number && !is_stranded) {
        return hold_unused(cx, ino, &grant, route);
    }
    let changed_elsewhere = file.changed_elsewhere(&grant);
    file.lease.contention = match changed_elsewhere && file.content.attr.is_some() {
        true => Contention::TakingTurns(file.back.writes),
        false => file.lease.contention.min(Contention::Recalled),
    };
    file.lease.stranded = None;
    file.lease.failed &= !is_fenced;
    if let (Some(end), Some(attr)) = (file.tail.on_grant(grant.attr.fence), &mut file.content.attr)
    {
        // Other mounts may have read up to there.
        attr.size = end.size;
    }
    if changed_elsewhere || is_fenced {
        outage::resolve_takeover(cx, ino, changed_elsewhere);
        // A fence alone changes no content, so mapped pages can still be saved.
        match changed_elsewhere {
            false => pages::mark_stale(cx.files, ino),
            true => pages::mark_conflict(cx.files, ino),
        }
        commit::fail_partial_call(cx, ino);
    }
    let keeps_pages = pages::revive(cx.files, ino, &grant);
    let file = cx.files.file(ino);
    file.pages.proven |= keeps_pages;
    file.lease.held = Some(Held {
        kind: grant.kind,
        serial: grant.serial,
        node: route.node,
        since: now,
        until: term_end(route.sent),
    });
    file.own_writes.on_new_lease();
    let (serial, map_complete) = (grant.serial, grant.map_complete);
    replace_content(file, grant, is_reserved, is_fenced);
    file.content.positions = ReadPositions::granted(cx.env.last_message());
    file.lease.mapping = !map_complete;
    supersede_recall(cx, ino, serial);
    if !map_complete {
        request_map(cx, ino);
    }
    leaders::renew_grant(cx, route);
}

/// Takes a file's content from a grant, apart from the size and the mtime of what this mount has not committed.
fn replace_content(file: &mut FileState, grant: Grant, is_reserved: bool, is_fenced: bool) {
    debug_assert!(
        file.job.is_none(),
        "a job keeps the fence and the chunk map that it began with (P8)"
    );
    let (mut size, mut mtime) = (grant.attr.size, grant.attr.mtime);
    size = size.max(file.tail.end().map_or(0, |end| end.size));
    let is_emptied = file.has_bytes() && file.content.is_emptied;
    if is_emptied && !planted!("truncation_forgotten_at_grant") {
        size = file.content.size;
    } else if file.has_bytes() {
        size = size.max(file.content.size);
    }
    if file.is_dirty() {
        mtime = mtime.max(file.content.mtime);
    }
    let had_first_chunk = file.content.map.find(0).is_some();
    file.content = Content {
        attr: Some(grant.attr),
        number: grant.content,
        inline: grant.inline,
        map: ChunkMap::of(&grant.map),
        reservation: if is_reserved {
            Reservation::Unused
        } else {
            Reservation::None
        },
        cut: grant.cut,
        is_emptied,
        size,
        mtime,
        // The previous holder may have observed it.
        seen: mtime,
        fence_is_new: is_fenced || file.content.fence_is_new,
        ..Content::default()
    };
    file.content.hide_emptied();
    if had_first_chunk {
        file.content.use_reservation();
    }
}

/// Applies a new grant of a lease that is still held.
fn extend(cx: &mut ContentContext<'_>, ino: Ino, grant: &Grant, route: &Route) {
    let now = cx.env.now.mono;
    let file = cx.files.file(ino);
    if let Some(held) = &mut file.lease.held {
        debug_assert!(now < held.until, "an expired lease is never extended (P8)");
        *held = Held {
            kind: held.kind.max(grant.kind),
            serial: grant.serial,
            node: route.node,
            since: now,
            until: held.until.max(term_end(route.sent)),
        };
    }
    let fence = file.content.attr.as_ref().map(|attr| attr.fence);
    let known = file.content.attr.as_ref().map(|attr| attr.change);
    if known < Some(grant.attr.change) {
        file.content.attr = Some(grant.attr.clone());
    } else if let Some(attr) = &mut file.content.attr {
        attr.fence = attr.fence.max(grant.attr.fence);
    }
    // Another shared holder may have observed it.
    file.content.seen = file.content.seen.max(grant.attr.mtime);
    // Fencing another holder removes chunks beyond the end and records a pending truncation.
    let raised = fence < Some(grant.attr.fence);
    file.content.fence_is_new |= raised;
    if raised
        && file.job.is_some()
        && let (Some(attr), Some(fence)) = (&mut file.content.attr, fence)
    {
        // The job uses the old chunk map, so it must keep the old fence.
        attr.fence = fence;
    }
    debug_assert!(
        file.content.attr.as_ref().map(|attr| attr.fence) >= fence,
        "the fence of a held lease only rises (P8)"
    );
    if file.job.is_none() {
        file.tail.on_grant(grant.attr.fence);
    }
    let others = raised && file.job.is_none() && !file.lease.mapping;
    if others {
        file.content.map = ChunkMap::of(&grant.map);
        file.content.cut = grant.cut;
        file.content.hide_emptied();
        file.lease.mapping = !grant.map_complete;
    }
    supersede_recall(cx, ino, grant.serial);
    if others && !grant.map_complete {
        request_map(cx, ino);
    }
    leaders::renew_grant(cx, route);
}

/// Holds a lease without using it, so that it is recalled and returned as usual.
fn hold_unused(cx: &mut ContentContext<'_>, ino: Ino, grant: &Grant, route: &Route) {
    let now = cx.env.now.mono;
    cx.files.file(ino).lease.held = Some(Held {
        kind: grant.kind,
        serial: grant.serial,
        node: route.node,
        since: now,
        until: now,
    });
    supersede_recall(cx, ino, grant.serial);
}

/// A later grant makes the recall of an earlier one obsolete.
fn supersede_recall(cx: &mut ContentContext<'_>, ino: Ino, serial: LeaseSerial) {
    let recall = &mut cx.files.file(ino).lease.recall;
    if let Some(recall) = recall.take_if(|recall| recall.serial < serial) {
        send::report_lease(
            &mut cx.request_context(),
            LeaseDone::Released(ino, recall.serial),
        );
    }
}

fn request_map(cx: &mut ContentContext<'_>, ino: Ino) {
    let from = cx.files.file(ino).content.map.end();
    let query = MetaQuery::Map { ino, from };
    send::submit(
        &mut cx.request_context(),
        Owner::Map(ino),
        RequestBody::MetaQuery(query),
        Bytes::new(),
    );
}

pub(crate) fn on_map(cx: &mut ContentContext<'_>, ino: Ino, answer: Answer) {
    let file = cx.files.file(ino);
    if let Answer::Meta(Ok(MetaReply::Map { runs, complete })) = answer {
        for run in &runs {
            file.content.map.set(*run);
        }
        if !complete && !runs.is_empty() && !file.content.is_emptied {
            return request_map(cx, ino);
        }
    } else {
        file.lease.held = None;
    }
    file.content.hide_emptied();
    file.lease.mapping = false;
    queue::advance(cx, ino);
}

pub(crate) fn on_bases(cx: &mut ContentContext<'_>, ino: Ino, answer: Answer) {
    let file = cx.files.file(ino);
    file.bases.is_requested = false;
    if let Answer::Meta(Ok(MetaReply::Clone(CloneReply::Bases(page, is_last)))) = answer {
        file.bases.extend(page, is_last);
    } else {
        // The next grant repeats the request.
        file.lease.lapsed = file.lease.held.take().or(file.lease.lapsed);
    }
    queue::advance(cx, ino);
}

/// Installs a grant that came with another response, unless a stronger lease is held.
pub(in crate::content) fn install_if_better(
    cx: &mut ContentContext<'_>,
    ino: Ino,
    grant: Grant,
    route: &Route,
) {
    let held = cx.files.file(ino).lease.held;
    if held.is_none_or(|held| held.kind <= grant.kind) {
        install(cx, ino, grant, route);
    }
}

/// Installs a lease that came with a lookup. It is returned if it stays idle.
pub(crate) fn on_lookup(cx: &mut ContentContext<'_>, ino: Ino, grant: Grant, route: &Route) {
    if cx.files.reporting_orphans.contains(&ino)
        || cx.files.deferred_commits.may_follow(ino, route.message)
    {
        return;
    }
    install_if_better(cx, ino, grant, route);
    let now = cx.env.now.mono;
    let file = cx.files.file(ino);
    file.idle_since = file.idle_since.max(now);
    queue::advance(cx, ino);
}
