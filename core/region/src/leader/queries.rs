//! Runs a query against the applied state, after its read index (P2). `query` does the reading.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::command::CommandBody;
use polyfs_schema::erasure::ReadReply;
use polyfs_schema::error::FsError;
use polyfs_schema::kv::KvError;
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::request::{
    Answer, DataOp, DataQuery, MetaQuery, MetaReply, Refusal, RequestBody,
};
use polyfs_schema::txn::{TxnReply, TxnRequest};

use super::leases::context::LeaseContext;
use super::parts::Parts;
use super::pending::{Job, Operation, Query, Tentative};
use super::port::Asker;
use super::{absences, feed, intents, operations, prefetch, replies, snapshot_reads};
use crate::query::{self, DataFound, Miss};

/// Runs a query with its session's early replies in effect. If it concerns those to others, it waits for their commit (P24).
pub(super) fn run(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    query: Query,
) -> Result<(), KvError> {
    if matches!(query.request.body, RequestBody::MetaQuery(_))
        && parts.uncommitted.awaits_resends(cx, query.session())
    {
        // It waits for no particular inode.
        cx.waiters.await_grace(Ino(0), query);
        return Ok(());
    }
    let last = parts.uncommitted.last_answered();
    let (RequestBody::MetaQuery(asked), Some(last), false) =
        (&query.request.body, last, query.has_waited)
    else {
        return run_on_state(parts, cx, query);
    };
    let after = if planted!("early_own_query_overtakes") {
        0
    } else {
        query.after
    };
    let own = (parts.uncommitted).for_session(cx.state, query.session(), after);
    // The leader serves prefetches and change logs by itself, and a read past an intent continues on the applied state.
    let reads_more = matches!(
        query::meta(&own, asked, &[], query.session())?,
        Err(Miss::Blocked(_) | Miss::Error(FsError::Invalid))
    );
    if reads_more || own.has_met_watched() && !planted!("early_others_overtake") {
        parts.uncommitted.wait(cx.env, last, query);
        return Ok(());
    }
    run_on_state(parts, &mut cx.with_state(&own), query)
}

fn run_on_state(parts: &mut Parts, cx: &mut LeaseContext<'_>, query: Query) -> Result<(), KvError> {
    if cx.sessions.is_ending(query.session()) {
        // It arrived before the end of its session, which must leave no lease behind.
        cx.env.refuse(query.asker, Refusal::SessionEnded);
        return Ok(());
    }
    match query.request.body.clone() {
        RequestBody::MetaQuery(
            asked @ (MetaQuery::PrefetchFiles { .. }
            | MetaQuery::PrefetchDir { .. }
            | MetaQuery::PrefetchEntries { .. }),
        ) => prefetch::respond(cx, query, &asked),
        RequestBody::AtSnapshot(id, body) => {
            snapshot_reads::respond(cx, query.asker, &query.request.header, id, &body)
        }
        RequestBody::MetaQuery(MetaQuery::Feed(asked)) => {
            feed::respond(&parts.closes, cx, query, &asked)
        }
        RequestBody::MetaQuery(asked) => run_meta(parts, cx, query, &asked),
        RequestBody::DataQuery(asked) => run_data(parts, cx, query, &asked),
        RequestBody::Txn(TxnRequest::Outcome { txn, abort_if_old }) => {
            let decision = parts.coordinator.outcome(cx, txn, abort_if_old)?;
            let reply = decision.map_or(TxnReply::Undecided, TxnReply::Decided);
            cx.env.respond(query.asker, Answer::Txn(reply));
            Ok(())
        }
        body @ (RequestBody::MetaOp(_)
        | RequestBody::DataOp(_)
        | RequestBody::LeaseDone(_)
        | RequestBody::InEra(..)
        | RequestBody::Txn(_)) => panic!("only queries run as queries, not {body:?}"),
    }
}

fn run_meta(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    query: Query,
    asked: &MetaQuery,
) -> Result<(), KvError> {
    if let MetaQuery::TestLock { ino, owner, lock } = asked {
        let holders = absences::conflicting(cx.state, *ino, (query.session(), *owner), *lock)?;
        if cx.env.demand_all(&holders) {
            cx.env.refuse(query.asker, Refusal::Busy);
            return Ok(());
        }
    }
    let mut unchecked = Vec::new();
    let mut reply = loop {
        match query::meta(cx.state, asked, &unchecked, query.session())? {
            Err(Miss::Blocked(txn)) => unchecked.push(txn),
            reply => break reply,
        }
    };
    let Some(first) = unchecked.first().copied() else {
        if query.request.header.aside.is_passive()
            && let Some(result) = committed(&reply)
        {
            cx.env.respond(query.asker, Answer::Meta(result));
            return Ok(());
        }
        return replies::conclude(parts, cx, query, asked, reply, true);
    };
    // Tails, writers and directory leases are checked now, because each may be gone when the held reply is sent.
    let query = match &mut reply {
        Ok(reply) => replies::require_recovered(cx, query, reply)?
            .and_then(|query| replies::require_flushed(cx, query, reply)),
        Err(_) => Some(query),
    };
    let Some(query) = query else {
        return Ok(());
    };
    let Some(mut query) =
        parts
            .directories
            .admit_query(cx, &mut parts.delegations, query, &reply)?
    else {
        return Ok(());
    };
    query.tentative = Some(Tentative { reply, unchecked });
    intents::block(parts, cx, first, Job::Query(query))
}

/// The response to a passive query, which leaves other mounts their leases and their uncommitted changes.
fn committed(reply: &Result<MetaReply, Miss>) -> Option<Result<MetaReply, FsError>> {
    match reply {
        Ok(reply) => Some(Ok(reply.clone())),
        Err(Miss::Error(error)) => Some(Err(*error)),
        Err(Miss::Blocked(_) | Miss::Delegated(..) | Miss::Refused(_)) => None,
    }
}

/// A read has met damaged file data. The client retries during the repair, and must not if there can be none.
pub(super) fn respond_to_damage(cx: &mut LeaseContext<'_>, asker: Asker) {
    match cx.state.is_beyond_repair() {
        true => cx.env.respond(asker, Answer::Data(Err(FsError::Io))),
        false => cx.env.refuse(asker, Refusal::Busy),
    }
}

fn run_data(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    query: Query,
    asked: &DataQuery,
) -> Result<(), KvError> {
    let found = query::data(cx.state, asked);
    if cx.state.request_repair() {
        respond_to_damage(cx, query.asker);
        return Ok(());
    }
    match found? {
        DataFound::Reply(reply, payload) => {
            let term = cx.env.config.term;
            // A client probes with this. The position lets it repeat a slow read at a follower.
            let payload = match (asked, cx.env.position) {
                (DataQuery::Verify { chunks }, Some(position)) if chunks.is_empty() => {
                    polyfs_schema::codec::encode(&position).into()
                }
                _ => payload,
            };
            let reply = match (asked, cx.env.position) {
                (DataQuery::ReadAt { .. }, Some(position)) => {
                    ReadReply::Confirmed(position).replacing(reply)
                }
                (DataQuery::Read { .. } | DataQuery::ReadAt { .. }, _) => {
                    ReadReply::Read { term }.replacing(reply)
                }
                (_, _) => reply,
            };
            let answer = Answer::Data(Ok(reply));
            cx.env.respond_with_payload(query.asker, answer, payload);
        }
        DataFound::Error(error) => {
            let answer = Answer::Data(Err(error));
            cx.env
                .respond_with_payload(query.asker, answer, Bytes::new());
        }
        DataFound::Refused(refusal) => cx.env.refuse(query.asker, refusal),
        DataFound::RaiseFence { chunk, fence } => {
            let body = CommandBody::Data(DataOp::RaiseFence { chunk, fence });
            operations::propose(parts, cx, Operation::for_query(query, body), Vec::new())?;
        }
    }
    Ok(())
}
