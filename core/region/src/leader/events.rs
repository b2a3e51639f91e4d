//! Dispatches each input to the component whose job it concerns.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::command::Applied;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::request::{Answer, MetaQuery, Refusal, RequestBody};
use polyfs_schema::security::Rights;
use polyfs_schema::txn::{TxnId, TxnReply};

use super::coordinator::Obstacle;
use super::env::NOT_LEADER;
use super::leases::context::LeaseContext;
use super::leases::{fencing, renewal, returns, session_end, tails};
use super::parts::Parts;
use super::pending::{Incoming, Job, Restricted};
use super::port::{Input, Output, Token};
use super::reclaim::Reclaim;
use super::transaction::Stage;
use super::{admission, completion, copy, early_replies, intents, operations, queries, restricted};

pub(super) fn handle(
    reclaim: &mut Reclaim,
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    input: Input,
) -> Result<(), KvError> {
    let incoming = |asker, request, payload| Incoming {
        asker,
        request,
        payload,
    };
    match input {
        Input::Request {
            asker,
            request,
            payload,
        } => on_request(parts, cx, None, incoming(asker, request, payload))?,
        Input::TokenRequest {
            asker,
            rights,
            request,
            payload,
        } => on_request(parts, cx, Some(rights), incoming(asker, request, payload))?,
        Input::Replicated { entries } => {
            early_replies::on_replicated(&mut parts.uncommitted, cx, entries)?;
        }
        Input::Applied { token, applied } => on_applied(parts, cx, token, applied)?,
        Input::Unknown { token } => on_unknown(parts, cx, token),
        Input::ReadReady { token } => on_read_ready(parts, cx, token)?,
        Input::ReadFailed { token } => on_read_failed(cx, token),
        Input::SourceRead { token, bytes } => on_source_read(parts, cx, token, bytes)?,
        Input::TxnAnswer { token, answer } => on_txn_reply(reclaim, parts, cx, token, answer)?,
        Input::QueryAnswer { token, answer } => on_query_reply(parts, cx, token, answer)?,
        Input::Renew {
            asker,
            session,
            renewal,
            assertion,
        } => {
            cx.note_message(session, renewal);
            cx.env.read_index(Job::Renew {
                asker,
                session,
                assertion,
            });
        }
        Input::SessionOver { session } => session_end::on_session_over(cx, session)?,
        Input::Tick => {
            fencing::expire_leases(cx);
            returns::expire_views(cx);
            parts.delegations.expire(cx.env);
            admission::drive_eras(parts, cx)?;
            parts.coordinator.retry(cx, &parts.eras)?;
            reclaim.tick(parts, cx)?;
            parts.followers.tick(cx.env, cx.state)?;
        }
    }
    cx.waiters.send_deferred_recalls(cx.env);
    reclaim.report_deleted(cx.env);
    Ok(())
}

/// Admits a request, on a state with the entries of its session's early replies (P24).
fn on_request(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    rights: Option<Rights>,
    incoming: Incoming,
) -> Result<(), KvError> {
    let header = &incoming.request.header;
    // Its slot's response would pass for a committed one.
    if parts.uncommitted.is_answered(header) {
        cx.env.refuse(incoming.asker, Refusal::Busy);
        return Ok(());
    }
    let is_feed = matches!(
        incoming.request.body,
        RequestBody::MetaQuery(MetaQuery::Feed(_))
    );
    let own = (parts.uncommitted.last_answered().filter(|_| !is_feed))
        .map(|last| (parts.uncommitted).for_session(cx.state, header.session, last));
    let state = own.as_ref().map_or(cx.state, |it| it as &dyn KvRead);
    let cx = &mut cx.with_state(state);
    match rights {
        Some(rights) => restricted::authorize(parts, cx, Restricted { rights, incoming }, false),
        None => admission::admit(parts, cx, incoming),
    }
}

fn on_applied(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    token: Token,
    applied: Applied,
) -> Result<(), KvError> {
    parts.quota.release(token);
    cx.views.applied(token);
    parts.uncommitted.on_ended(token);
    parts.followers.on_applied(cx.env.now.mono);
    match cx.env.take_job(token) {
        Some(Job::Operation(operation)) => completion::on_applied(parts, cx, operation, applied)?,
        Some(Job::Answered(operation, answer)) => {
            debug_assert!(
                matches!(&applied, Applied::Answer(result) if *result == answer),
                "an early reply is the entry's result (P24): {answer:?}, {applied:?}"
            );
            parts.lock_waiters.on_applied(cx, &operation, &answer)?;
        }
        Some(Job::SkipNumbers) => {
            let waiting = parts.uncommitted.on_skipped(true);
            admit_all(parts, cx, waiting)?;
        }
        Some(Job::Coordinate { txn, stage }) => on_stage_applied(parts, cx, txn, stage, applied)?,
        Some(Job::FinishHere { txn }) => {
            let unblocked = parts.blocked.take(cx.env, txn);
            operations::resume(parts, cx, unblocked)?;
        }
        Some(Job::Admit { session }) => {
            cx.holders
                .on_applied(cx.env, cx.sessions, session, &applied);
        }
        Some(Job::Takeover { ino, dead }) => session_end::on_taken_over(cx, ino, dead)?,
        Some(Job::RecoverTail(recovery)) => tails::on_applied(cx, recovery, &applied)?,
        Some(Job::Settle { ino }) => cx.inheritance.on_settled(cx.env, ino),
        Some(Job::RaiseEra(volume)) => {
            let waiting = parts.eras.on_applied(cx.env, volume, &applied);
            admit_all(parts, cx, waiting)?;
        }
        Some(Job::Unseal(chunk, _)) => {
            let waiting = parts.unseals.on_applied(cx.env, chunk, &applied);
            admit_all(parts, cx, waiting)?;
        }
        Some(Job::End { session }) => {
            cx.inheritance.on_session_ended(cx.state, session)?;
            parts.lock_waiters.on_session_ended(cx)?;
        }
        Some(Job::Unawaited) | None => {}
        Some(
            job @ (Job::Query(_)
            | Job::Unleased(_)
            | Job::Authorize(_)
            | Job::VerifyFence(..)
            | Job::Copy(..)
            | Job::Renew { .. }
            | Job::Resolve { .. }
            | Job::Reclaim { .. }),
        ) => panic!("an applied entry answers a proposal, not {job:?}"),
    }
    // Any entry may have returned a delegation.
    for delegated in parts.delegations.returned(cx.state)? {
        let waiting = parts.delegations.take(cx.env, delegated);
        operations::resume(parts, cx, waiting)?;
    }
    Ok(())
}

fn admit_all(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    requests: Vec<Incoming>,
) -> Result<(), KvError> {
    for incoming in requests {
        admission::admit(parts, cx, incoming)?;
    }
    Ok(())
}

fn on_stage_applied(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    txn: TxnId,
    stage: Stage,
    applied: Applied,
) -> Result<(), KvError> {
    match parts
        .coordinator
        .on_applied(cx, &parts.eras, txn, stage, applied)?
    {
        None => return Ok(()),
        // Its coordinator may have failed, in which case it would block this one forever.
        Some(Obstacle::Transaction(other)) => intents::resolve(parts, cx, other)?,
        Some(Obstacle::DirectoryLease(dir, holder)) => {
            parts.directories.recall(cx.env, dir, holder)
        }
    }
    parts.coordinator.back_off(cx.env, txn);
    Ok(())
}

/// Leadership was lost, or Raft gave up on the proposal. It may still be committed.
fn on_unknown(parts: &mut Parts, cx: &mut LeaseContext<'_>, token: Token) {
    parts.quota.release(token);
    cx.views.unknown(token, cx.env.last_token());
    parts.uncommitted.on_ended(token);
    match cx.env.take_job(token) {
        Some(Job::Operation(operation)) => cx.env.refuse(operation.asker(), NOT_LEADER),
        Some(Job::Coordinate { txn, .. }) => parts.coordinator.on_unknown(cx.env, txn),
        Some(Job::FinishHere { txn }) => parts.blocked.refuse(cx.env, txn),
        Some(Job::Admit { session }) => cx.holders.fail(cx.env, session, &NOT_LEADER),
        Some(Job::Takeover { ino, dead }) => cx.takeovers.fail(cx.env.now.mono, ino, dead),
        Some(Job::Settle { ino }) => cx.inheritance.on_settling_failed(cx.env, ino),
        Some(Job::RecoverTail(recovery)) => tails::fail(cx.env, recovery),
        Some(Job::Unseal(chunk, _)) => parts.unseals.fail(cx.env, chunk),
        Some(Job::RaiseEra(volume)) => parts.eras.fail(cx.env, volume, &Refusal::Busy),
        Some(Job::SkipNumbers) => {
            for incoming in parts.uncommitted.on_skipped(false) {
                cx.env.refuse(incoming.asker, NOT_LEADER);
            }
        }
        Some(Job::Query(_) | Job::Unleased(_) | Job::Renew { .. } | Job::Resolve { .. })
        | Some(Job::Authorize(_) | Job::VerifyFence(..) | Job::Copy(..) | Job::Answered(..))
        | Some(Job::Reclaim { .. } | Job::End { .. } | Job::Unawaited)
        | None => {}
    }
}

fn on_read_ready(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    token: Token,
) -> Result<(), KvError> {
    cx.takeovers.on_confirmed(cx.leases, cx.env.now.mono);
    match cx.env.take_job(token) {
        Some(Job::Query(query)) => queries::run(parts, cx, query),
        Some(Job::Authorize(request)) => restricted::authorize(parts, cx, request, true),
        Some(Job::Unleased(operation)) => operations::propose_if_leased(parts, cx, operation, true),
        Some(Job::Renew {
            asker,
            session,
            assertion,
        }) => {
            let renewed = renewal::renew(cx, session, assertion)?;
            cx.env.emit(Output::Renewed { asker, renewed });
            Ok(())
        }
        None => Ok(()),
        Some(job) => panic!("a read index answers a query, not {job:?}"),
    }
}

fn on_read_failed(cx: &mut LeaseContext<'_>, token: Token) {
    match cx.env.take_job(token) {
        Some(Job::Query(query)) => cx.env.refuse(query.asker, NOT_LEADER),
        Some(Job::Authorize(request)) => cx.env.refuse(request.incoming.asker, NOT_LEADER),
        Some(Job::Unleased(operation)) => cx.env.refuse(operation.asker(), NOT_LEADER),
        Some(Job::Renew { asker, .. }) => {
            let renewed = None;
            cx.env.emit(Output::Renewed { asker, renewed });
        }
        None => {}
        Some(job) => panic!("a read index answers a query, not {job:?}"),
    }
}

fn on_source_read(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    token: Token,
    bytes: Option<Bytes>,
) -> Result<(), KvError> {
    match cx.env.take_job(token) {
        Some(Job::Unseal(chunk, attempt)) => {
            parts.unseals.on_block_read(cx.env, chunk, attempt, bytes);
        }
        Some(Job::RecoverTail(recovery)) => tails::on_end_read(cx, recovery, bytes.as_deref()),
        Some(Job::Copy(asker, request)) => {
            match copy::on_source_read(cx.env, asker, request, bytes) {
                copy::Next::Admit(write) => admission::admit(parts, cx, write)?,
                copy::Next::LogFailure(failed) => operations::start(parts, cx, failed)?,
                copy::Next::Done => {}
            }
        }
        Some(_) | None => {}
    }
    Ok(())
}

fn on_txn_reply(
    reclaim: &mut Reclaim,
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    token: Token,
    answer: Option<TxnReply>,
) -> Result<(), KvError> {
    match cx.env.take_job(token) {
        Some(Job::Resolve { txn }) => intents::on_outcome(parts, cx, txn, token, answer)?,
        Some(Job::Coordinate { txn, stage }) => {
            parts
                .coordinator
                .on_participant_reply(cx.env, &mut parts.eras, txn, stage, answer);
        }
        Some(Job::Reclaim { chunks }) => reclaim.on_deleted(cx.env, chunks, answer),
        None => {}
        Some(job) => panic!("a region's answer concerns a transaction, not {job:?}"),
    }
    Ok(())
}

fn on_query_reply(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    token: Token,
    answer: Option<Answer>,
) -> Result<(), KvError> {
    match cx.env.take_job(token) {
        Some(Job::VerifyFence(request, claimed)) => {
            restricted::verify_fence(parts, cx, request, claimed, answer)?;
        }
        Some(Job::Coordinate { txn, .. }) => parts.coordinator.on_ancestor(cx.env, txn, answer),
        Some(_) | None => {}
    }
    Ok(())
}
