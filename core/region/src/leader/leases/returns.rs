//! Handles leases and views that are returned or expire, and continues the work that waited for them.

use polyfs_schema::ids::SessionId;
use polyfs_schema::limits::PROGRESS_ROUND;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{LeaseDone, LeaseKind};

use super::context::LeaseContext;
use super::fencing;
use crate::leader::views::ViewKey;

/// Handles a client's report on a lease or view.
pub(crate) fn on_lease_done(cx: &mut LeaseContext<'_>, session: SessionId, done: LeaseDone) {
    let (ino, serial) = (done.ino(), done.serial());
    match done {
        LeaseDone::ForgotAll(_, _, generation) => {
            for view in cx.views.on_all_invalidated(session, generation) {
                on_view_gone(cx, view);
            }
        }
        LeaseDone::Forgot(..) => {
            let view = (ino, session);
            if serial.term == cx.env.config.term && cx.views.on_invalidated(view, serial) {
                on_view_gone(cx, view);
            }
        }
        LeaseDone::Closed(..) => {}
        // A lease that is being taken over is released when the takeover is applied.
        _ if !cx.leases.is_current(ino, session, serial)
            || cx.takeovers.is_running(ino, session) => {}
        LeaseDone::Abandoned(..) => {
            cx.takeovers.abandon(ino, session);
            fencing::take_over(cx, ino, session);
        }
        LeaseDone::Released(..) => release(cx, ino, session, None),
        LeaseDone::Downgraded(..) => release(cx, ino, session, Some(LeaseKind::Shared)),
        LeaseDone::Flushed(_, _, PROGRESS_ROUND) => cx.leases.note_progress(ino),
        LeaseDone::Flushed(_, _, round) => on_flushed(cx, ino, session, round),
    }
}

/// Releases a lease, or downgrades it to `keeps`.
pub(super) fn release(
    cx: &mut LeaseContext<'_>,
    ino: Ino,
    session: SessionId,
    keeps: Option<LeaseKind>,
) {
    on_flushed(cx, ino, session, u64::MAX);
    cx.leases.released(ino, session, keeps);
    cx.advance_queue(ino);
}

fn on_flushed(cx: &mut LeaseContext<'_>, ino: Ino, session: SessionId, round: u64) {
    for ticket in cx.leases.flushed(ino, session, round) {
        cx.waiters.resume(cx.env, ticket);
    }
}

/// Drops the recalled views whose holder's term is over, and the views that are too old to be used.
pub(crate) fn expire_views(cx: &mut LeaseContext<'_>) {
    let now = cx.env.now.mono;
    for view in cx.views.expire(now) {
        on_view_gone(cx, view);
    }
    cx.views.age(now);
}

/// Continues the changes, and the requests for an exclusive lease, that waited for this view.
fn on_view_gone(cx: &mut LeaseContext<'_>, view @ (ino, _): ViewKey) {
    let inherited = cx.inheritance.has_views();
    cx.changes.on_view_gone(cx.env, inherited, view);
    cx.advance_queue(ino);
}
