//! The leader's side of the change feed: starts, serves and trims logs.

use core::time::Duration;

use polyfs_schema::feed::{FeedOp, FeedQuery, FeedQueryKind, FeedReply};
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::KvError;
use polyfs_schema::level::Level;
use polyfs_schema::request::{Answer, MetaReply, Refusal, Space};

use super::closes::Closes;
use super::leases::context::LeaseContext;
use super::leases::marks;
use super::pending::Query;
use crate::feed::{self, log};

/// Reading a log renews it at most this often.
const RENEWAL: Duration = Duration::from_secs(600);

/// Responds to `request`, which is the body of `query`. A read index has been confirmed.
pub(super) fn respond(
    closes: &Closes,
    cx: &mut LeaseContext<'_>,
    query: Query,
    request: &FeedQuery,
) -> Result<(), KvError> {
    let is_mount_log = request.volume.is_mount_log();
    let needs_marks = request.kind == FeedQueryKind::Start && !is_mount_log;
    if cx.env.descriptor.space != Space::Meta {
        cx.env.refuse(query.asker, Refusal::NoRegion);
    } else if is_mount_log && cx.env.level < Level::MOUNT_LOGS
        || needs_marks && cx.inheritance.awaits_others(SessionId::CLUSTER)
    {
        cx.env.refuse(query.asker, Refusal::Busy);
    } else if let FeedQueryKind::Closed(questions) = &request.kind {
        let closed = closes.ask(cx, request.volume.logged_volume(), questions)?;
        let reply = MetaReply::Feed(FeedReply::Closed(closed));
        cx.env.respond(query.asker, Answer::Meta(Ok(reply)));
    } else if let Some(op) = prerequisite(cx, request)? {
        marks::propose(cx.env, op, Some(query));
    } else {
        let reply = feed::query(cx.state, cx.env.descriptor.places, request)?;
        cx.env
            .respond(query.asker, Answer::Meta(Ok(MetaReply::Feed(reply))));
    }
    Ok(())
}

/// The entry that must be applied before a request gets its response.
fn prerequisite(cx: &LeaseContext<'_>, request: &FeedQuery) -> Result<Option<FeedOp>, KvError> {
    let starts = request.kind == FeedQueryKind::Start;
    let head = log::active(cx.state, request.volume)?;
    if head.map_or(starts, |head| head.renewed + RENEWAL < cx.env.now.wall) {
        return Ok(Some(FeedOp::Start(request.volume)));
    }
    if !starts || request.volume.is_mount_log() {
        return Ok(None);
    }
    let unmarked = cx.marks.unmarked(cx.state, cx.leases)?;
    Ok((!unmarked.is_empty()).then_some(FeedOp::Mark(unmarked)))
}

/// Periodic work: trims logs, and retires the marks of leases that have ended.
pub(super) fn review(cx: &mut LeaseContext<'_>, is_clock_steady: bool) -> Result<(), KvError> {
    for volume in log::volumes(cx.state, usize::MAX)? {
        let head = log::active(cx.state, volume)?;
        if head.is_some() && !is_clock_steady {
            continue;
        }
        if head.is_some_and(|it| it.renewed.is_far_after(cx.env.now.wall)) {
            marks::propose(cx.env, FeedOp::Start(volume), None);
        } else if log::needs_trim(cx.state, volume, cx.env.now.wall)? {
            marks::propose(cx.env, FeedOp::Trim(volume), None);
        }
    }
    cx.marks.review(cx.env, cx.state, cx.leases, cx.inheritance)
}
