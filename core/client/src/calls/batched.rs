//! Divides the response to a batch between the write-back and the call that share it.

use bytes::Bytes;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Answer, MetaReply, OpBatchReply, RequestBody};
use polyfs_schema::vfs::Reply;

use super::runner;
use crate::content::calls::replies;
use crate::content::write_back::{commit, follow_up};
use crate::parts::Parts;
use crate::requests::pending::{Follower, Owner};
use crate::requests::receive::Retired;
use crate::requests::{batching, send};
use crate::routing::Route;

/// Handles the response to a job's request, which may be a batch. `route` is `None` if the outcome is unknown.
pub(super) fn on_response(
    parts: &mut Parts,
    ino: Ino,
    retired: Retired,
    answer: Answer,
    route: Option<Route>,
) {
    let (answer, result, grant) = if let Answer::Meta(Ok(MetaReply::Batch(reply))) = answer {
        let OpBatchReply {
            attr,
            runs,
            follow_up,
            grant,
        } = *reply;
        (
            Answer::Meta(Ok(MetaReply::Content { attr, runs })),
            follow_up,
            grant,
        )
    } else {
        (answer, None, None)
    };
    let continue_job = |parts: &mut Parts, answer| {
        commit::on_response(&mut parts.content_context(), ino, None, answer)
    };
    match (retired.follower, result) {
        // The follow-up may be the cause, as below.
        (None, _)
            if retired.had_follower
                && route.is_some()
                && matches!(answer, Answer::Meta(Err(_))) =>
        {
            send::submit(
                &mut parts.request_context(),
                retired.owner,
                retired.body,
                Bytes::new(),
            );
        }
        (None, _) => continue_job(parts, answer),
        (Some(follower), _) if route.is_none() => {
            fail(parts, &follower, &answer);
            continue_job(parts, answer);
        }
        (Some(Follower::SetAttr(call, _)), Some(attr)) => {
            // While the file is dirty, the reply would show its buffered mtime.
            continue_job(parts, answer);
            replies::send(&mut parts.content_context(), call, Ok(Reply::Attr(attr)));
        }
        (Some(Follower::SetAttr(call, set)), None) => {
            follow_up::requeue(&mut parts.files, ino, call, set);
            continue_job(parts, answer);
        }
        (Some(Follower::Create(task, ..)), Some(attr)) => {
            continue_job(parts, answer);
            let made = MetaReply::Made {
                attr,
                existed: false,
                grant,
            };
            runner::on_response(parts, task, Answer::Meta(Ok(made)), route);
        }
        (Some(Follower::Create(task, call, op)), None) => {
            if matches!(answer, Answer::Meta(Err(_))) {
                // The leader checks quotas and rights for the whole batch, so the create may be the cause.
                let mut body = retired.body;
                batching::remove_follow_up(&mut body);
                send::submit(
                    &mut parts.request_context(),
                    retired.owner,
                    body,
                    Bytes::new(),
                );
            } else {
                continue_job(parts, answer);
            }
            let (owner, body) = (Owner::Task(task, Some(call)), RequestBody::MetaOp(*op));
            send::submit(&mut parts.request_context(), owner, body, Bytes::new());
        }
    }
}

/// Fails a call whose follow-up may or may not have been applied.
pub(super) fn fail(parts: &mut Parts, follower: &Follower, failure: &Answer) {
    let error = if let Answer::Meta(Err(error)) = failure {
        *error
    } else {
        FsError::Io
    };
    match follower {
        Follower::SetAttr(call, _) => {
            replies::send(&mut parts.content_context(), *call, Err(error))
        }
        Follower::Create(task, ..) => runner::finish(parts, *task, Err(error)),
    }
}
