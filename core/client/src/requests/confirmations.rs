//! Finds out whether the operations with early replies are committed, and resends in order those that may not be (P24).
//!
//! Each region has one such request open, for as long as it has such operations.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::request::{
    Answer, LogPosition, MetaOp, MetaQuery, MetaReply, RequestBody, SlotUse,
};

use super::context::RequestContext;
use super::pending::Owner;
use super::table::Requests;
use super::{admission, send};
use crate::ids::RequestId;

/// Submits the confirmations and resends that are due.
pub(crate) fn drive(cx: &mut RequestContext<'_>) {
    loop {
        let all = &mut cx.requests.uncommitted;
        let mut entries = all.changes.keys().copied();
        let Some(first) = entries.find(|it| !all.asking.contains(&it.group)) else {
            return;
        };
        let last = all.last_of_term(first);
        let change = all.changes.get_mut(&first).expect("found above");
        if !change.is_in_doubt {
            let body = RequestBody::MetaQuery(change.confirmation(last));
            all.asking.insert(first.group);
            send::submit(cx, Owner::Uncommitted(last), body, Bytes::new());
        } else if let (Some(slot), Some(op)) = (change.slot.take(), change.op.clone()) {
            all.asking.insert(first.group);
            send::submit_again(cx, Owner::Uncommitted(first), op, slot);
        } else {
            lose(cx, first);
        }
    }
}

/// Handles the result of a confirmation, or of a resend, that ends with `entry`.
pub(crate) fn on_response(
    cx: &mut RequestContext<'_>,
    entry: LogPosition,
    body: &RequestBody,
    answer: &Answer,
) {
    let all = &mut cx.requests.uncommitted;
    all.asking.remove(&entry.group);
    let is_covered = |it: &LogPosition| (it.group, it.term) == (entry.group, entry.term);
    match (body, answer) {
        (RequestBody::MetaOp(op), Answer::Meta(Ok(reply))) if is_repeated(op, reply) => {
            all.changes.remove(&entry);
        }
        (RequestBody::MetaOp(_), _) => lose(cx, entry),
        (_, Answer::Meta(Ok(_))) => {
            let committed = all.changes.remove_if(..=entry, |it, _| is_covered(it));
            let slots = committed.filter_map(|(_, change)| change.slot).collect();
            release(cx, slots);
        }
        (_, _) => {
            let doubted = all.changes.iter_mut().filter(|(it, _)| is_covered(it));
            doubted.for_each(|(_, change)| change.is_in_doubt = true);
        }
    }
    cx.requests.try_parked();
}

/// Whether a resend had its whole effect. The operation names all that it relies on, and fails without it.
fn is_repeated(op: &MetaOp, reply: &MetaReply) -> bool {
    match (op, reply) {
        (MetaOp::Batch(batch), MetaReply::Batch(reply)) => {
            batch.follow_up.is_some() == reply.follow_up.is_some()
        }
        (_, reply) => !matches!(reply, MetaReply::LocksAreYours { .. }),
    }
}

/// Gives up a change, and those after it: they may rely on it.
fn lose(cx: &mut RequestContext<'_>, entry: LogPosition) {
    let slots = cx.requests.uncommitted.lose(entry.group);
    release(cx, slots);
}

fn release(cx: &mut RequestContext<'_>, slots: Vec<SlotUse>) {
    for used in slots {
        admission::release_slot(cx, used.slot, true);
    }
}

/// The session has ended. Its changes can still be confirmed, but only its slots made a resend safe.
pub(crate) fn on_session_loss(cx: &mut RequestContext<'_>) {
    let changes = cx.requests.uncommitted.changes.values_mut();
    let slots = changes.filter_map(|change| change.slot.take()).collect();
    release(cx, slots);
}

/// Whether the request stands for a sync's wait, and that is over.
pub(crate) fn is_wait_over(requests: &mut Requests, id: RequestId) -> bool {
    requests.open.get_mut(&id).is_some_and(|pending| {
        matches!(pending.owner, Owner::Task(..))
            && matches!(
                pending.body,
                RequestBody::MetaQuery(MetaQuery::Committed { .. })
            )
            && !requests.uncommitted.delays(pending)
    })
}
