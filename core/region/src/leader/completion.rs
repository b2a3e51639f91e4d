//! Handles the result of an applied operation: responds, or removes the obstacle that apply reported and tries again.

use alloc::vec::Vec;

use polyfs_schema::command::{Applied, CommandBody};
use polyfs_schema::deferred::DeferredReply;
use polyfs_schema::kv::KvError;
use polyfs_schema::request::{Answer, MetaReply};
use polyfs_schema::txn::TxnReply;

use super::leases::context::LeaseContext;
use super::leases::grants;
use super::parts::Parts;
use super::pending::{Job, Operation, Query, Recipient};
use super::{eras, intents, operations, queries, view_grants};

pub(super) fn on_applied(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    operation: Operation,
    applied: Applied,
) -> Result<(), KvError> {
    let session = operation.header.session;
    let applied = parts
        .directories
        .on_applied(cx, &parts.quota, session, applied)?;
    match (applied, &operation.recipient) {
        (Applied::Answer(answer), _) => match operation.recipient {
            Recipient::Client(asker) if matches!(answer, Answer::Data(Ok(_))) => {
                let (now, bytes) = (cx.env.now.mono, operation.payload.len());
                let delays_commits = parts.commits.on_write(now, session, bytes);
                cx.env.respond_with_pace(asker, answer, delays_commits);
                Ok(())
            }
            Recipient::Client(_) => {
                parts.lock_waiters.on_applied(cx, &operation, &answer)?;
                let answer = with_grants(cx, &operation, answer)?;
                cx.env.respond(operation.asker(), answer);
                Ok(())
            }
            Recipient::Query(query) => continue_query(parts, cx, query, answer),
        },
        (Applied::Seen(inos), _) => operations::propose(parts, cx, operation, inos),
        (Applied::Leased(..), _) => operations::propose(parts, cx, operation, Vec::new()),
        (Applied::Delegated(ino, holder), _) => {
            let job = Job::Operation(operation);
            parts.delegations.wait_for_locks(cx.env, ino, holder, job);
            Ok(())
        }
        (Applied::Blocked(txn), _) => intents::block(parts, cx, txn, Job::Operation(operation)),
        (Applied::Distributed(_), Recipient::Client(_)) => {
            parts.coordinator.begin(cx, &parts.eras, operation)
        }
        (Applied::Txn(reply), &Recipient::Client(asker)) => {
            let conflict = if let TxnReply::Conflict(txn) = &reply {
                Some(*txn)
            } else {
                None
            };
            let reply = eras::vote(cx.env, cx.state, asker, &operation.body, reply)?;
            cx.env.respond(asker, Answer::Txn(reply));
            // The other transaction's coordinator may have failed, and nothing else may ever meet its rename lock.
            match conflict {
                Some(txn) => intents::ensure_resolving(parts, cx, txn),
                None => Ok(()),
            }
        }
        (applied, Recipient::Query(query)) => {
            panic!("the prerequisite of {query:?} yields a response, not {applied:?}")
        }
    }
}

/// Runs a query again after its prerequisite, unless that failed.
fn continue_query(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    query: Query,
    answer: Answer,
) -> Result<(), KvError> {
    if matches!(answer, Answer::Refused(_) | Answer::Data(Err(_))) {
        cx.env.respond(query.asker, answer);
        return Ok(());
    }
    queries::run(parts, cx, query)
}

/// The response to a client, with views of what it changed and the lease that it requested on a new file.
pub(super) fn with_grants(
    cx: &mut LeaseContext<'_>,
    operation: &Operation,
    mut answer: Answer,
) -> Result<Answer, KvError> {
    let Operation {
        header,
        body,
        joined,
        ..
    } = operation;
    if *joined {
        return Ok(answer);
    }
    if let Some(kind) = operations::wanted_lease(body) {
        if let Answer::Meta(Ok(MetaReply::Made {
            attr,
            existed,
            grant,
        })) = &mut answer
        {
            if !*existed {
                cx.inheritance.note_all_known(attr.ino);
            }
            *grant = grants::try_grant(cx, attr.ino, header.session, kind)?;
        } else if let Answer::Meta(Ok(MetaReply::Batch(reply))) = &mut answer
            && let Some(created) = &reply.follow_up
        {
            cx.inheritance.note_all_known(created.ino);
            reply.grant = grants::try_grant(cx, created.ino, header.session, kind)?;
        }
    }
    let views = match (body, &answer) {
        (_, Answer::Meta(Ok(MetaReply::Deferred(DeferredReply::AcquiredAhead(dirs))))) => {
            view_grants::of_acquired(cx, header, dirs)?
        }
        (CommandBody::Meta(op), Answer::Meta(Ok(_))) => view_grants::after_change(cx, header, op)?,
        (_, _) => None,
    };
    Ok(answer.with_views(views))
}
