//! Replies to calls, with attributes that include buffered writes, and reports lost writes.

use alloc::vec::Vec;

use polyfs_schema::attr::Attr;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::request::MetaQuery;
use polyfs_schema::vfs::{Outcome, Reply};

use super::queued::ContentCall;
use crate::content::state::cache::{Close, ContentCache};
use crate::content::state::context::ContentContext;
use crate::content::state::file::SyncWaiter;
use crate::diagnosis::IoCause;
use crate::env::Env;
use crate::metadata::cache::MetadataCache;
use crate::notices::{LossCause, Notice};
use crate::ops::await_commits::AwaitCommits;
use crate::ops::single::Single;
use crate::port::{CallId, Output};
use crate::requests::uncommitted::Ending;
use crate::tasks::Continuation;
use crate::timers::Wake;

/// Bounds the queue for a driver that never polls it.
const NOTICES_MAX: usize = 1 << 20;

/// Fails a queued call, and closes a handle that the kernel will now never receive.
pub(in crate::content) fn fail_waiting(
    cx: &mut ContentContext<'_>,
    call: &ContentCall,
    error: FsError,
) {
    if let ContentCall::SetSize { reply, .. } = call
        && let Some(Reply::Opened(handle) | Reply::Created(_, handle)) = reply
        && let Some(opened) = cx.files.handles.remove(*handle)
    {
        cx.files.file(opened.ino).closed(opened.flags);
    }
    send(cx, call.id(), Err(error));
}

/// The attributes to return, including local writes. Observing an mtime can make its commit due.
fn visible_attr(files: &mut ContentCache, env: &mut Env, attr: Attr) -> Attr {
    let attr = files.with_dirty(env, attr);
    if let Some(file) = files.by_ino.get_mut(&attr.ino) {
        file.content.seen = file.content.seen.max(attr.mtime);
        if file.owes_time() {
            file.back.want_all();
            env.timers.set(env.now.mono, Wake::File(attr.ino));
        }
    }
    attr
}

/// Ends the waits for writes that are now committed or lost.
pub(in crate::content) fn complete_syncs(
    cx: &mut ContentContext<'_>,
    ino: Ino,
    error: Option<FsError>,
) {
    let file = cx.files.file(ino);
    let committed = file.back.committed;
    let (over, rest) = core::mem::take(&mut file.back.syncs)
        .into_iter()
        .partition(|waiter| waiter.target <= committed);
    file.back.syncs = rest;
    let over: Vec<SyncWaiter> = over;
    for waiter in over {
        match error {
            None => end_wait(cx, ino, &waiter, Ok(waiter.reply.clone())),
            Some(error) => fail_sync(cx, ino, &waiter, error),
        }
    }
}

/// Reports a loss to a waiting call.
pub(in crate::content) fn fail_sync(
    cx: &mut ContentContext<'_>,
    ino: Ino,
    waiter: &SyncWaiter,
    error: FsError,
) {
    if waiter.closes.is_some() {
        waiter.by.and_then(|by| cx.files.take_error_at_close(by));
    } else if !waiter.is_mapped {
        cx.files.take_error(ino, waiter.by);
    }
    end_wait(cx, ino, waiter, Err(error));
}

/// After a loss, fails the calls that wait for all earlier writes, even if later ones are pending.
pub(in crate::content) fn fail_syncs(cx: &mut ContentContext<'_>, ino: Ino, error: FsError) {
    let waiting = core::mem::take(&mut cx.files.file(ino).back.syncs);
    let (failed, rest): (Vec<_>, Vec<_>) = waiting.into_iter().partition(|sync| sync.of_all);
    cx.files.file(ino).back.syncs = rest;
    for sync in failed {
        fail_sync(cx, ino, &sync, error);
    }
}

/// Ends a call that waited for write-back.
pub(super) fn end_wait(
    cx: &mut ContentContext<'_>,
    ino: Ino,
    waiter: &SyncWaiter,
    outcome: Outcome,
) {
    let id = waiter.id;
    match waiter.closes {
        Some(owner) => cx.files.closes.push_back(Close {
            id,
            ino,
            owner,
            outcome,
        }),
        None => send(cx, id, outcome),
    }
}

pub(in crate::content) fn report_loss(
    metadata: &MetadataCache,
    env: &mut Env,
    ino: Ino,
    cause: LossCause,
) {
    if cause != LossCause::IncompleteCall {
        env.causes.set_for_file(ino, IoCause::WritesLost(cause));
    }
    env.out.push_back(Output::Lost { ino });
    notify(metadata, env, ino, Some(cause));
}

pub(in crate::content) fn report_late(metadata: &MetadataCache, env: &mut Env, ino: Ino) {
    notify(metadata, env, ino, None);
}

fn notify(metadata: &MetadataCache, env: &mut Env, ino: Ino, loss: Option<LossCause>) {
    if env.notices.len() < NOTICES_MAX {
        let path = metadata.hints.paths.of(ino);
        env.notices.push_back(Notice { ino, path, loss });
    }
}

/// Replies to a call. Attributes include uncommitted writes.
pub(crate) fn send(cx: &mut ContentContext<'_>, id: CallId, mut outcome: Outcome) {
    match cx.requests.uncommitted.end_call(id, outcome.is_ok()) {
        Ending::Reply => {}
        Ending::Await(query) => {
            cx.env.deadlines.extend(cx.env.now.mono, id);
            let wait = AwaitCommits { query, outcome };
            return cx.tasks.spawn(Continuation::Reply(id), wait);
        }
        Ending::Read(ino) => {
            cx.env.deadlines.extend(cx.env.now.mono, id);
            let read = Single::query(MetaQuery::GetAttr { ino });
            return cx.tasks.spawn(Continuation::Reply(id), read);
        }
        Ending::WasRead => {
            if matches!(outcome, Ok(_) | Err(FsError::NotFound | FsError::Stale)) {
                outcome = Ok(Reply::Done);
            }
        }
        Ending::Fail => {
            let cause = IoCause::WritesLost(LossCause::NotCommitted);
            cx.env.causes.set(id, cause);
            outcome = Err(FsError::Io);
        }
    }
    cx.env.deadlines.ended(id);
    cx.env.contexts.remove(&id);
    if let Some(ino) = cx.files.capabilities.remove(&id) {
        cx.files
            .note_capability(ino, outcome == Err(FsError::NoData));
    }
    let outcome = cx.locks.finish_call(id, outcome);
    let Some(outcome) = cx.interrupts.finish(id, outcome) else {
        return;
    };
    let outcome = outcome.map(|reply| match reply {
        Reply::Attr(attr) => {
            cx.files.note_shown(&attr);
            Reply::Attr(visible_attr(cx.files, cx.env, attr))
        }
        Reply::Created(attr, handle) => {
            Reply::Created(visible_attr(cx.files, cx.env, attr), handle)
        }
        Reply::Entries(mut entries) => {
            for entry in &mut entries {
                // Omit the partial attributes of a directory that spans regions.
                let whole = entry
                    .attr
                    .take()
                    .filter(|attr| !cx.regions.is_partial(attr));
                entry.attr = whole.map(|attr| visible_attr(cx.files, cx.env, attr));
            }
            Reply::Entries(entries)
        }
        other @ (Reply::Done
        | Reply::Opened(_)
        | Reply::Data(_)
        | Reply::Written(_)
        | Reply::Names(_)
        | Reply::Lock(_)
        | Reply::Offset(_)
        | Reply::Stats(_)) => other,
    });
    cx.env.out.push_back(Output::Reply { id, outcome });
}
