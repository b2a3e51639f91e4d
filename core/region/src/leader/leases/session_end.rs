//! Ends a session in this region, once it can no longer use any lease or view (P8).

use polyfs_schema::command::CommandBody;
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::KvError;
use polyfs_schema::place::Ino;
use polyfs_schema::request::MetaOp;

use super::context::LeaseContext;
use super::{fencing, returns, tails};
use crate::leader::pending::Job;
use crate::session;

/// The master has declared a session over. Its client may not know yet, and may use its leases and views until its term
/// expires; then they are fenced. The end is logged only when nothing is left, because later leaders neither wait for an ended
/// session nor know what it held. The master repeats its notice until then, and until the session's tails are recovered.
/// Those do not delay the entry, which releases locks: their data regions may be unavailable.
pub(crate) fn on_session_over(
    cx: &mut LeaseContext<'_>,
    session: SessionId,
) -> Result<(), KvError> {
    tails::recover_all_of(cx, session)?;
    if session::is_over(cx.state, session)? && !session::may_forget(cx.state, session)? {
        return Ok(());
    }
    cx.sessions.mark_ending(session);
    let is_in_use = cx.inheritance.awaits(session)
        || cx.takeovers.any_abandoned(session)
        || cx.leases.has_leases(session)
        || cx.views.is_used_by(session, cx.env.now.mono);
    revoke_all(cx, session);
    if !is_in_use {
        // This entry releases the session's locks, and makes apply refuse its earlier proposals.
        let unheard = cx.inheritance.is_unasserted(session);
        let body = CommandBody::Meta(MetaOp::EndSession { session, unheard });
        cx.env.propose_own(Job::End { session }, body);
    }
    Ok(())
}

/// A takeover was applied. It may have been the last obstacle to the end of its session.
pub(crate) fn on_taken_over(
    cx: &mut LeaseContext<'_>,
    ino: Ino,
    dead: SessionId,
) -> Result<(), KvError> {
    cx.takeovers.finish(ino, dead);
    returns::release(cx, ino, dead, None);
    if cx.sessions.is_ending(dead) && !cx.takeovers.any_running(dead) {
        on_session_over(cx, dead)?;
    }
    Ok(())
}

/// The session's leases are fenced before other sessions get them, because its writes may still be in flight.
fn revoke_all(cx: &mut LeaseContext<'_>, session: SessionId) {
    cx.holders.remove(session);
    for ino in cx.leases.of_session(session) {
        cx.waiters.cancel(cx.env, cx.leases, ino, session);
        cx.advance_queue(ino);
    }
    cx.leases.revoke_all(session);
    if !cx.views.is_used_by(session, cx.env.now.mono) {
        cx.views.end(session);
    }
    returns::expire_views(cx);
    fencing::expire_leases(cx);
}
