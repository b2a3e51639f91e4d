//! GETATTR and SETATTR requests.

use std::cmp::Ordering;
use std::sync::Arc;

use fuser::{Errno, INodeNo, ReplyAttr, TimeOrNow};
use polyfs_client::kernel_cache::{AttrReply, AttrRequest};
use polyfs_page_cache::{self as cache, Access, Event, Report, Rollback};
use polyfs_schema::attr::{Attr, FileKind, SetAttr, without_set_id};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Handle, Reply};

use crate::context::Context;
use crate::handlers::{export, root_attr};
use crate::process::caller::Caller;
use crate::process::{privileges, proc_files, signals};
use crate::protocol::convert::{self, UNCACHED};
use crate::protocol::errno::failure;

const CHOWNS: &[libc::c_long] = &[
    libc::SYS_fchown,
    libc::SYS_fchownat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_chown,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_lchown,
];

/// System calls that write, and never truncate.
const WRITES: &[libc::c_long] = &[
    libc::SYS_io_submit,
    libc::SYS_write,
    libc::SYS_writev,
    libc::SYS_pwrite64,
    libc::SYS_pwritev,
    libc::SYS_pwritev2,
    libc::SYS_splice,
    libc::SYS_sendfile,
    libc::SYS_copy_file_range,
];

/// The kernel names a handle only before a cached read and for SEEK_END, but not for fstat(2).
pub(crate) fn get(
    cx: &Arc<Context>,
    caller: Caller,
    number: INodeNo,
    handle: Option<Handle>,
    reply: ReplyAttr,
) {
    let (this, ino, tid) = (Arc::clone(cx), cx.numbers.ino(number), caller.tid);
    cx.known.named(number);
    cx.acls.forgotten(number);
    cx.dirs.names.confirm(tid);
    if number == INodeNo::ROOT && handle.is_none() {
        return root_attr::get(cx, caller, reply);
    }
    let (call, purpose, report): (_, _, fn(u64) -> Report) = match handle {
        None => (Call::GetAttr { ino }, AttrRequest::Stat, Report::Stat),
        Some(handle) => (
            Call::Revalidate { ino, handle },
            AttrRequest::Read,
            Report::Read,
        ),
    };
    let is_refresh = cx.pages.is_own_thread(tid);
    let done = move |outcome| match outcome {
        _ if export::opens_deleted(&outcome, &this.pages, ino, tid) => reply.error(Errno::ESTALE),
        Ok(Reply::Attr(attr)) if attr.kind == FileKind::Directory => {
            Arc::clone(&this.dirs).reply(attr, tid, reply);
        }
        Ok(Reply::Attr(attr)) => {
            let pages = Arc::clone(&this.pages);
            let seeks = handle.is_some()
                && pages.needs_inode_lock(ino, attr.size)
                && signals::waits_in(tid, &[libc::SYS_lseek]);
            let report = if seeks { Report::End } else { report };
            let reply = move |mut attr, is_cacheable: bool| {
                let is_hidden = !is_refresh && hide_own_writes(&this, purpose, &mut attr);
                let timeout = match is_cacheable && !is_hidden {
                    true => this.client.keep_attr(&attr),
                    false => UNCACHED,
                };
                reply.attr(&timeout, &this.numbers.attr(&attr));
            };
            pages.report_attr(caller.through(handle), report, attr, reply);
        }
        other => reply.error(failure(other)),
    };
    // A refresh must not query the leader, whose recall may be waiting for it.
    match is_refresh.then(|| cx.client.file_version(ino)).flatten() {
        Some(version) => done(Ok(Reply::Attr(version.attr))),
        None => cx.call(caller, call, done),
    }
}

/// Prepares a reply so that the kernel keeps its pages across the mount's own writes. If so, the reply must have no timeout.
pub(crate) fn hide_own_writes(cx: &Context, request: AttrRequest, attr: &mut Attr) -> bool {
    if attr.kind != FileKind::Regular {
        return false;
    }
    let reply = cx.client.attr_reply(request, attr);
    if let AttrReply::WithMtime(mtime) = reply {
        attr.mtime = mtime;
    }
    reply != AttrReply::Current
}

pub(crate) fn set(
    cx: &Arc<Context>,
    caller: Caller,
    (ino, handle): (Ino, Option<Handle>),
    set: SetAttr,
    size: Option<u64>,
    reply: ReplyAttr,
) {
    let sets_others = set != SetAttr::default();
    let call = Call::SetAttr {
        ino,
        set,
        size,
        handle,
    };
    match size {
        None if sets_others => change(cx, caller, handle, call, reply),
        None => set_nothing(cx, caller, ino, reply),
        Some(size) if sets_others => truncate(cx, caller, (ino, handle), size, call, reply),
        Some(size) => match rollback(cx, ino, caller.through(handle), size) {
            Rollback::Likely => change(cx, caller, handle, Call::GetAttr { ino }, reply),
            Rollback::Possible => truncate_in_doubt(cx, caller, (ino, handle), size, call, reply),
            Rollback::Unlikely | Rollback::No => {
                truncate(cx, caller, (ino, handle), size, call, reply);
            }
        },
    }
}

/// Replies to a SETATTR with the current attributes.
pub(crate) fn set_unchanged(cx: &Context, caller: Caller, ino: Ino, reply: ReplyAttr) {
    change(cx, caller, None, Call::GetAttr { ino }, reply);
}

/// Whether the kernel itself truncates the file, after a failed write. The caller's system call decides if it is visible.
fn rollback(cx: &Context, ino: Ino, caller: cache::Caller, size: u64) -> Rollback {
    match cx.pages.rollback(ino, caller, size) {
        Rollback::No => Rollback::No,
        _ if signals::waits_in(caller.thread, &[libc::SYS_ftruncate]) => Rollback::No,
        _ if signals::waits_in(caller.thread, WRITES) => Rollback::Likely,
        // io_uring can both write and truncate, so only the stack tells.
        _ if proc_files::is_inside(caller.thread, "fuse_direct_IO") => Rollback::Likely,
        Rollback::Possible if proc_files::is_inside(caller.thread, "io_ftruncate") => Rollback::No,
        guess => guess,
    }
}

/// A truncation to the kernel's size, by a program or by the kernel. It fails if it would remove another mount's bytes. The
/// kernel ignores that, and a program's repetition finds the size raised.
fn truncate_in_doubt(
    cx: &Arc<Context>,
    caller: Caller,
    (ino, handle): (Ino, Option<Handle>),
    size: u64,
    call: Call,
    reply: ReplyAttr,
) {
    let this = Arc::clone(cx);
    cx.call(caller, Call::GetAttr { ino }, move |outcome| {
        let Ok(Reply::Attr(attr)) = outcome else {
            return reply.error(failure(outcome));
        };
        match attr.size.cmp(&size) {
            Ordering::Less => truncate(&this, caller, (ino, handle), size, call, reply),
            Ordering::Equal => {
                let set = SetAttr {
                    mtime: Some(convert::set_time(TimeOrNow::Now)),
                    ..SetAttr::default()
                };
                let touch = Call::SetAttr {
                    ino,
                    set,
                    size: None,
                    handle,
                };
                change(&this, caller, handle, touch, reply);
            }
            Ordering::Greater => {
                this.pages.handle(ino, Event::Synced);
                reply.error(Errno::EINTR);
            }
        }
    });
}

/// Makes a call that changes no content. The kernel still takes the size from its reply.
fn change(cx: &Context, caller: Caller, handle: Option<Handle>, call: Call, reply: ReplyAttr) {
    let (pages, numbers) = (Arc::clone(&cx.pages), cx.numbers);
    cx.call(caller, call, move |outcome| match outcome {
        Ok(Reply::Attr(attr)) => {
            let reply = move |attr, _| reply.attr(&UNCACHED, &numbers.attr(&attr));
            pages.report_attr(caller.through(handle), Report::Set, attr, reply);
        }
        other => reply.error(failure(other)),
    });
}

fn truncate(
    cx: &Arc<Context>,
    caller: Caller,
    file: (Ino, Option<Handle>),
    size: u64,
    call: Call,
    reply: ReplyAttr,
) {
    let (this, numbers, access) = (Arc::clone(cx), cx.numbers, Access::Truncate(size));
    cx.pages.begin(caller, file, access, move |running, _| {
        this.call(caller, call, move |outcome| match outcome {
            Ok(Reply::Attr(mut attr)) => running.finish(cache::Outcome::Done(0), move |permit| {
                attr.size = permit.size.unwrap_or(size);
                reply.attr(&UNCACHED, &numbers.attr(&attr));
            }),
            other => running.finish(cache::Outcome::Failed, |_| reply.error(failure(other))),
        });
    });
}

/// A SETATTR that sets nothing. The kernel sends one for `chown(path, -1, -1)`, which clears set-ID bits, and one before
/// a write to a file with privileges, which is left to that write.
fn set_nothing(cx: &Arc<Context>, caller: Caller, ino: Ino, reply: ReplyAttr) {
    let this = Arc::clone(cx);
    let is_chown = signals::waits_in(caller.tid, CHOWNS);
    cx.call(caller, Call::GetAttr { ino }, move |outcome| {
        let Ok(Reply::Attr(attr)) = outcome else {
            return reply.error(failure(outcome));
        };
        let like_chown = is_chown && without_set_id(attr.kind, attr.mode) != attr.mode;
        let clear_sgid = is_chown && privileges::loses_sgid(caller, &attr);
        if (like_chown || clear_sgid) && ![Some(0), Some(attr.uid)].contains(&caller.uid()) {
            return reply.error(Errno::EPERM);
        }
        let call = privileges::clear(ino, like_chown, clear_sgid);
        change(&this, caller, None, call, reply);
    });
}
