//! Decides whether the last request of a write-back carries a change of attributes, waits for a follow-up, or is sent alone.

use polyfs_schema::attr::SetAttr;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{LeaseKind, MetaOp};

use super::job::Finish;
use crate::content::calls::queue;
use crate::content::calls::queued::ContentCall;
use crate::content::state::cache::ContentCache;
use crate::content::state::context::ContentContext;
use crate::content::state::file::FileState;
use crate::port::CallId;
use crate::requests::batching;

/// The file's job has just submitted a metadata operation.
pub(super) fn on_submitted(cx: &mut ContentContext<'_>, ino: Ino) {
    let file = cx.files.file(ino);
    let may_be_joined =
        is_unawaited(file) || matches!(file.queue.front(), Some(ContentCall::SetAttr { .. }));
    // A full disk refuses a batch as a whole.
    if may_be_joined && is_last_step(file) && !cx.session.is_low_on_space() {
        batching::linger(cx.requests, cx.env, ino, cx.regions.spans_regions(ino));
        advance(cx, ino);
    }
}

/// A call is about to submit `op`. If that is a create near the last file that was closed with a deferred mtime, the commit of
/// that mtime starts now and lingers, so that both share an entry. SQLite's journals would otherwise cost one each.
pub(crate) fn offer_mtime(cx: &mut ContentContext<'_>, op: &MetaOp) {
    let can_follow = |ino: &mut Ino| batching::can_follow(cx.regions, *ino, op);
    if let Some(ino) = cx.files.closed_with_mtime.take_if(can_follow)
        && let Some(file) = cx.files.by_ino.get_mut(&ino)
        && file.is_dirty()
        && file.opens == 0
        && !file.has_bytes()
        && !file.tail.is_open()
        && file.allows(LeaseKind::Exclusive, cx.env.now.mono)
    {
        file.back.wanted = file.back.writes;
        file.back.closed = Some(file.back.writes);
        queue::advance(cx, ino);
    }
}

/// Sends the file's lingering request once anything waits for it.
pub(in crate::content) fn advance(cx: &mut ContentContext<'_>, ino: Ino) {
    if !cx.requests.is_lingering(ino) {
        return;
    }
    let file = cx.files.file(ino);
    if is_last_step(file)
        && file.lease.recall.is_none()
        && file.allows(LeaseKind::Exclusive, cx.env.now.mono)
    {
        if is_unawaited(file) {
            return;
        }
        if let Some((call, set)) = joinable_set_attr(file)
            && batching::join_set_attr(&mut cx.request_context(), ino, call, &set)
        {
            let file = cx.files.file(ino);
            file.queue.pop_front();
            if let Some(job) = &mut file.job {
                job.sets_attr = true;
            }
        }
    }
    batching::release(cx.requests, cx.env, ino);
}

/// A batch did not apply this call, so it waits for write-back again.
pub(crate) fn requeue(files: &mut ContentCache, ino: Ino, id: CallId, set: SetAttr) {
    files
        .file(ino)
        .queue
        .push_front(ContentCall::SetAttr { id, set });
}

/// Whether the job's only open request leaves the file clean.
fn is_last_step(file: &FileState) -> bool {
    file.job.as_ref().is_some_and(|job| {
        matches!(job.finish, Finish::WriteBack(writes) if writes == file.back.writes)
            && job.outstanding == 1
            && job.failed.is_none()
            // A follow-up could make a quota refuse it.
            && !file.tail.is_open()
            && job.plan.is_empty()
            && job.pieces.is_empty()
            && job.pipeline.is_empty()
    })
}

/// Whether close(2) started the write-back, and nothing has needed it since.
fn is_unawaited(file: &FileState) -> bool {
    let back = &file.back;
    back.closed == Some(back.writes)
        && back.exact <= back.committed
        && back.syncs.is_empty()
        && file.queue.is_empty()
}

fn joinable_set_attr(file: &FileState) -> Option<(CallId, SetAttr)> {
    let ContentCall::SetAttr { id, set } = file.queue.front()? else {
        return None;
    };
    let op = file.job.as_ref()?.op.as_ref()?;
    // If the session ends, the mount must be able to tell its own write from another mount's.
    let is_recognisable = set.mtime.is_none() || file.content.is_evident_without_mtime(op);
    (is_recognisable && file.reads == 0).then(|| (*id, set.clone()))
}
