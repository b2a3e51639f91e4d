//! OPEN, CREATE and OPENDIR requests.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::Arc;

use fuser::{FileHandle, FopenFlags, Generation, ReplyCreate, ReplyOpen, Request};
use polyfs_page_cache::{self as cache, Access, Event, OpenMode, Report};
use polyfs_schema::attr::NewInode;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Handle, OpenFlags, Outcome, Reply};

use crate::calls::syncfs;
use crate::context::Context;
use crate::process::caller::Caller;
use crate::protocol::convert::{self, UNCACHED};
use crate::protocol::errno::failure;

/// Registers a new handle, and returns the flags for the reply.
fn register(
    cx: &Context,
    ino: Ino,
    handle: Handle,
    flags: OpenFlags,
    keeps_pages: bool,
) -> FopenFlags {
    let maps_direct_files = cx.features().maps_direct_files;
    let is_direct = OpenMode::is_direct(flags, maps_direct_files);
    let event = Event::Opened {
        handle,
        mode: OpenMode::new(flags, maps_direct_files),
        keeps_pages: keeps_pages && !flags.truncate,
    };
    cx.pages.handle(ino, event);
    let mut reply = FopenFlags::empty();
    reply.set(FopenFlags::FOPEN_DIRECT_IO, is_direct);
    // Each O_DIRECT write waits for its commit, which parallel ones share.
    let is_parallel = flags.direct && flags.write && cx.features().has_parallel_writes;
    reply.set(FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES, is_parallel);
    reply.set(FopenFlags::FOPEN_KEEP_CACHE, keeps_pages);
    reply
}

/// Reports a handle that writes. The later, the less often its own open needs the inode's lock.
fn report_writable(cx: &Context, ino: Ino, handle: Handle, flags: OpenFlags) {
    if flags.write {
        cx.pages.handle(ino, Event::Writable(handle));
    }
}

/// Makes the call of an open, after a sync if its caller is `sync -f`.
fn call(
    cx: &Context,
    request: &Request,
    flags: i32,
    call: Call,
    done: impl FnOnce(Outcome) + Send + 'static,
) {
    if syncfs::precedes_syncfs(request.pid(), flags) {
        cx.mount_sync.before(request, call, done);
    } else {
        cx.call(request, call, done);
    }
}

pub(crate) fn open(
    cx: &Arc<Context>,
    request: &Request,
    ino: Ino,
    raw_flags: i32,
    unprivileged: bool,
    reply: ReplyOpen,
) {
    let (flags, this) = (convert::open_flags(raw_flags), Arc::clone(cx));
    let caller = cx.writer(request, unprivileged);
    if flags.truncate {
        return open_and_truncate(this, caller, ino, flags, reply);
    }
    let done = move |outcome| {
        let Ok(Reply::Opened(handle)) = outcome else {
            return reply.error(failure(outcome));
        };
        let granted = register(&this, ino, handle, flags, this.client.keeps_pages(handle));
        let pages = Arc::clone(&this.pages);
        let reply = move |_| {
            report_writable(&this, ino, handle, flags);
            reply.opened(FileHandle(handle.0), granted);
        };
        pages.report(ino, caller.through(None), Report::Opened, reply);
    };
    call(cx, request, raw_flags, Call::Open { ino, flags }, done);
}

/// Only on a connection with `FUSE_ATOMIC_O_TRUNC`. Otherwise the kernel removes the flag, and sends a SETATTR.
fn open_and_truncate(
    cx: Arc<Context>,
    caller: Caller,
    ino: Ino,
    flags: OpenFlags,
    reply: ReplyOpen,
) {
    let pages = Arc::clone(&cx.pages);
    pages.begin(
        caller,
        (ino, None),
        Access::Truncate(0),
        move |running, _| {
            Arc::clone(&cx).call(caller, Call::Open { ino, flags }, move |outcome| {
                let Ok(Reply::Opened(handle)) = outcome else {
                    return running
                        .finish(cache::Outcome::Failed, |_| reply.error(failure(outcome)));
                };
                let granted = register(&cx, ino, handle, flags, false);
                report_writable(&cx, ino, handle, flags);
                let reply = move |_| reply.opened(FileHandle(handle.0), granted);
                running.finish(cache::Outcome::Opened(handle), reply);
            });
        },
    );
}

/// An empty name makes a temporary file.
pub(crate) fn create(
    cx: &Arc<Context>,
    mut caller: Caller,
    (dir, name): (Ino, &OsStr),
    new: NewInode,
    flags: OpenFlags,
    reply: ReplyCreate,
) {
    caller.context.temporary = name.is_empty();
    let call = Call::Create {
        dir,
        name: name.as_bytes().to_vec(),
        new,
        flags,
    };
    let (this, numbers) = (Arc::clone(cx), cx.numbers);
    cx.call(caller, call, move |outcome| {
        let Ok(Reply::Created(attr, handle)) = outcome else {
            return reply.error(failure(outcome));
        };
        let granted = register(&this, attr.ino, handle, flags, false);
        report_writable(&this, attr.ino, handle, flags);
        let reply = move |attr, _| {
            let (attr, fh) = (numbers.attr(&attr), FileHandle(handle.0));
            reply.created(&UNCACHED, &attr, Generation(0), fh, granted);
        };
        this.pages
            .report_attr(caller.through(Some(handle)), Report::Created, attr, reply);
    });
}

pub(crate) fn open_dir(cx: &Context, request: &Request, ino: Ino, flags: i32, reply: ReplyOpen) {
    let (listings, tid) = (Arc::clone(&cx.dirs.listings), request.pid());
    let done = move |outcome| match outcome {
        Ok(Reply::Opened(opened)) => listings.open(ino, opened, tid, reply),
        other => reply.error(failure(other)),
    };
    call(cx, request, flags, Call::OpenDir { ino }, done);
}
