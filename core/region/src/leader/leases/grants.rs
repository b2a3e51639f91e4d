//! Grants content leases, or makes a query wait for one.

use alloc::vec;
use alloc::vec::Vec;

use polyfs_schema::feed::{FeedOp, Writer};
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::KvError;
use polyfs_schema::limits::LEASE_TERM;
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::request::{Claim, Grant, LeaseKind, MetaQuery, RequestBody};

use super::context::LeaseContext;
use super::{fencing, marks, tails};
use crate::leader::pending::Query;
use crate::leader::port::Asker;
use crate::{dir_lease, inode};

/// The result of a query's request for a lease.
pub(crate) enum LeaseOutcome {
    /// The caller responds with this grant.
    Granted(Asker, Grant),
    /// The lease is not free, and the caller responds without it.
    Denied(Query),
    /// The query waits and will run again.
    Waiting,
}

/// Grants a lease if the session is admitted and nothing conflicts. Never waits.
pub(crate) fn try_grant(
    cx: &mut LeaseContext<'_>,
    ino: Ino,
    session: SessionId,
    kind: LeaseKind,
) -> Result<Option<Grant>, KvError> {
    if !cx.holders.is_admitted(session)
        || cx.inheritance.awaits_others(session)
        || cx.inheritance.needs_fence(cx.state, ino, session)?
        || dir_lease::foreign(cx.state, session, [ino])?.is_some()
        || needs_mark(cx, ino, session, kind)?
        || tails::abandoned(cx, ino, session)?.is_some()
        // A holder that is being fenced gets no new grant until that is done.
        || cx.takeovers.is_pending(ino, session)
    {
        return Ok(None);
    }
    let now = cx.env.now.mono;
    // An exclusive holder may change attributes that other clients have cached.
    if !cx.leases.holds(ino, session, kind)
        && kind == LeaseKind::Exclusive
        && cx.views.is_cached_elsewhere(now, ino, session)
    {
        return Ok(None);
    }
    let Some((held, serial, recalls)) = cx.leases.try_take(ino, session, kind) else {
        return Ok(None);
    };
    cx.waiters.defer_recalls(recalls);
    if held == LeaseKind::Exclusive {
        cx.inheritance.note_all_known(ino);
    }
    // The client counts its term from when it sent the request, which was earlier.
    cx.leases.extend_term(session, now + LEASE_TERM);
    crate::query::grant(cx.state, ino, held, serial)
}

/// Whether a grant must wait for a writing mark. A session that holds the exclusive lease gets it whatever it requests.
fn needs_mark(
    cx: &LeaseContext<'_>,
    ino: Ino,
    session: SessionId,
    kind: LeaseKind,
) -> Result<bool, KvError> {
    let is_exclusive =
        kind == LeaseKind::Exclusive || cx.leases.holds(ino, session, LeaseKind::Exclusive);
    Ok(is_exclusive
        && !planted!("feed_grant_unmarked")
        && cx.marks.is_missing(cx.state, Writer { ino, session })?)
}

/// Requests a lease for a query's response. Only a `patient` query waits for other holders.
pub(crate) fn request(
    cx: &mut LeaseContext<'_>,
    ino: Ino,
    kind: LeaseKind,
    patient: bool,
    query: Query,
) -> Result<LeaseOutcome, KvError> {
    let session = query.session();
    if !cx.holders.is_admitted(session) {
        cx.holders.admit_for(cx.env, query);
        return Ok(LeaseOutcome::Waiting);
    }
    if let Some(tail) = tails::abandoned(cx, ino, session)? {
        tails::recover(cx, tail, Some(query))?;
        return Ok(LeaseOutcome::Waiting);
    }
    if cx.inheritance.needs_fence(cx.state, ino, session)? && !cx.inheritance.awaits_others(session)
    {
        // If the session never returned the lease and the fence is unchanged, no other session has held it since.
        let fence = inode::get(cx.state, ino)?.map(|inode| inode.fence);
        let claim = earlier_claim(&query, cx.env.config.term);
        let is_last_holder = claim.is_some_and(|claim| Some(claim.fence) == fence);
        if !is_last_holder || cx.inheritance.is_settling(ino) {
            fencing::settle(cx, ino, Some(query));
            return Ok(LeaseOutcome::Waiting);
        }
        cx.inheritance.mark_settled(ino);
    }
    if let Some(grant) = try_grant(cx, ino, session, kind)? {
        return Ok(LeaseOutcome::Granted(query.asker, grant));
    }
    if needs_mark(cx, ino, session, kind)? {
        let mark = FeedOp::Mark(vec![Writer { ino, session }]);
        marks::propose(cx.env, mark, Some(query));
    } else if !patient {
        return Ok(LeaseOutcome::Denied(query));
    } else if cx.inheritance.awaits_others(session) {
        cx.waiters.await_grace(ino, query);
    } else {
        cx.waiters.await_lease(cx.env, cx.leases, ino, kind, query);
        cx.recall_views_for_writer(ino);
    }
    Ok(LeaseOutcome::Waiting)
}

/// The lease from an earlier leader that the query's session claims to hold on the file that it opens.
fn earlier_claim(query: &Query, term: u64) -> Option<Claim> {
    let RequestBody::MetaQuery(MetaQuery::Open { held, .. }) = &query.request.body else {
        return None;
    };
    held.filter(|claim| claim.serial.term < term)
}

/// Returns the query if it may report the attributes of `inos`. If an unknown holder may have changed one, the query waits
/// until that lease has expired and is fenced, so that those changes never arrive.
pub(crate) fn require_settled(
    cx: &mut LeaseContext<'_>,
    inos: &[Ino],
    query: Query,
) -> Option<Query> {
    let session = query.session();
    let is_unsettled = |ino: &Ino| cx.inheritance.is_unsettled(*ino, session);
    let unsettled: Vec<Ino> = inos.iter().copied().filter(is_unsettled).collect();
    let Some((first, rest)) = unsettled.split_first() else {
        return Some(query);
    };
    if cx.inheritance.awaits_others(session) {
        cx.waiters.await_grace(*first, query);
        return None;
    }
    for ino in rest {
        fencing::settle(cx, *ino, None);
    }
    fencing::settle(cx, *first, Some(query));
    None
}
