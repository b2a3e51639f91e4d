//! Finds the outcome of a transaction whose intent blocks a request, and continues the blocked requests (P7).

use polyfs_schema::command::CommandBody;
use polyfs_schema::kv::KvError;
use polyfs_schema::place::Places;
use polyfs_schema::request::{Refusal, RequestBody};
use polyfs_schema::txn::{Decision, TxnId, TxnReply, TxnRequest};

use super::env::Env;
use super::leases::context::LeaseContext;
use super::parts::Parts;
use super::pending::{Job, Parked, Query};
use super::port::Token;
use super::{replies, transaction};

/// Makes a request wait until the transaction's outcome is known.
pub(super) fn block(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    txn: TxnId,
    job: Job,
) -> Result<(), KvError> {
    if parts.blocked.push(cx.env, txn, job) {
        resolve(parts, cx, txn)?;
    }
    Ok(())
}

/// Calls [`resolve`], unless the coordinator is already being asked or the intents are being removed.
pub(super) fn ensure_resolving(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    txn: TxnId,
) -> Result<(), KvError> {
    let is_resolving = cx.env.jobs().any(|job| {
        matches!(job, Job::Resolve { txn: other } | Job::FinishHere { txn: other } if *other == txn)
    });
    if !is_resolving {
        resolve(parts, cx, txn)?;
    }
    Ok(())
}

/// Asks the transaction's coordinator for its outcome. That may be this region.
pub(super) fn resolve(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    txn: TxnId,
) -> Result<(), KvError> {
    if !cx.env.descriptor.places.contains(txn.place) {
        let places = Places {
            start: txn.place.0,
            end: txn.place.0 + 1,
        };
        let request = TxnRequest::Outcome {
            txn,
            abort_if_old: transaction::is_old(cx.env.now, &txn),
        };
        cx.env
            .send_txn_request(Job::Resolve { txn }, places, request);
        return Ok(());
    }
    match parts.coordinator.outcome(cx, txn, true)? {
        Some(decision) => finish_here(cx.env, txn, decision),
        // All current waiters did their reads before the record was read.
        None => on_undecided(parts, cx, txn, cx.env.next_token())?,
    }
    Ok(())
}

/// Handles the coordinator's response to the job `asked`.
pub(super) fn on_outcome(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    txn: TxnId,
    asked: Token,
    answer: Option<TxnReply>,
) -> Result<(), KvError> {
    match answer {
        Some(TxnReply::Decided(decision)) => finish_here(cx.env, txn, decision),
        Some(TxnReply::Undecided) => on_undecided(parts, cx, txn, asked)?,
        Some(
            TxnReply::Prepared
            | TxnReply::Failed(_)
            | TxnReply::Changed
            | TxnReply::Conflict(_)
            | TxnReply::LaterEra(_)
            | TxnReply::Finished,
        )
        | None => parts.blocked.refuse(cx.env, txn),
    }
    Ok(())
}

/// Applies or discards the transaction's intents in this region.
fn finish_here(env: &mut Env, txn: TxnId, decision: Decision) {
    let body = CommandBody::Finish {
        txn,
        decision,
        places: env.descriptor.places,
    };
    env.propose_own(Job::FinishHere { txn }, body);
}

/// The transaction was undecided when the job `asked` started: readers get the old value, and writers retry later. A request
/// that met the intent after that may have arrived after the decision, so the coordinator is asked again for it.
fn on_undecided(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    txn: TxnId,
    asked: Token,
) -> Result<(), KvError> {
    let released = parts.blocked.take_before(cx.env, txn, asked);
    if parts.blocked.has_waiters(txn) {
        ensure_resolving(parts, cx, txn)?;
    }
    for request in released {
        match request {
            Parked::Operation(operation) => cx.env.refuse(operation.asker(), Refusal::Busy),
            Parked::Query(query) => read_past(parts, cx, query, txn)?,
        }
    }
    Ok(())
}

/// One transaction that a query read past is undecided, so its old values were valid when they were read.
fn read_past(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    mut query: Query,
    txn: TxnId,
) -> Result<(), KvError> {
    let RequestBody::MetaQuery(asked) = query.request.body.clone() else {
        panic!("only queries of metadata regions meet intents")
    };
    let Some(mut tentative) = query.tentative.take() else {
        cx.env.schedule_query(query);
        return Ok(());
    };
    tentative.unchecked.retain(|other| *other != txn);
    match tentative.unchecked.first().copied() {
        None => replies::conclude(parts, cx, query, &asked, tentative.reply, false),
        Some(next) => {
            query.tentative = Some(tentative);
            block(parts, cx, next, Job::Query(query))
        }
    }
}
