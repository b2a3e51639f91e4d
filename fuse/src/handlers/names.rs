//! Requests that create, remove and move names.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::Arc;

use fuser::{Generation, INodeNo, ReplyEmpty, ReplyEntry, Request};
use polyfs_page_cache::Report;
use polyfs_schema::attr::{FileKind, NewInode};
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Outcome, RenameMode, Reply};

use crate::caches::dentries::Place;
use crate::caches::page_cache::PageCache;
use crate::context::Context;
use crate::process::caller::Caller;
use crate::protocol::convert::{Numbers, UNCACHED};
use crate::protocol::errno::{errno, failure};

pub(crate) fn make(
    cx: &Context,
    caller: Caller,
    dir: INodeNo,
    name: &OsStr,
    new: NewInode,
    reply: ReplyEntry,
) {
    let call = Call::Make {
        dir: cx.numbers.ino(dir),
        name: name.as_bytes().to_vec(),
        new,
    };
    let (pages, numbers) = (Arc::clone(&cx.pages), cx.numbers);
    let (dentries, name) = (Arc::clone(&cx.dentries), name.to_owned());
    let events = Arc::clone(&cx.events);
    cx.call(caller, call, move |outcome| {
        if let Ok(Reply::Attr(attr)) = &outcome
            && attr.kind == FileKind::Directory
        {
            dentries.found(numbers.number(attr.ino), dir, &name);
            events.tell(numbers.number(attr.ino), attr, dir, name.as_bytes());
        }
        send_entry(&pages, numbers, caller, outcome, reply);
    });
}

pub(crate) fn link(cx: &Context, caller: Caller, call: Call, reply: ReplyEntry) {
    let (pages, numbers) = (Arc::clone(&cx.pages), cx.numbers);
    cx.call(caller, call, move |outcome| {
        send_entry(&pages, numbers, caller, outcome, reply)
    });
}

fn send_entry(
    pages: &Arc<PageCache>,
    numbers: Numbers,
    caller: Caller,
    outcome: Outcome,
    reply: ReplyEntry,
) {
    let Ok(Reply::Attr(attr)) = outcome else {
        return reply.error(failure(outcome));
    };
    let reply = move |attr, _| reply.entry(&UNCACHED, &numbers.attr(&attr), Generation(0));
    pages.report_attr(caller.through(None), Report::Set, attr, reply);
}

/// RMDIR. The kernel marks as dead the directory that it last found at that name. If another machine has replaced it since,
/// the wrong one would be removed, and the other would accept no new entries here. After ESTALE the kernel repeats the lookup.
pub(crate) fn remove_dir(cx: &Context, request: &Request, at: Place, reply: ReplyEmpty) {
    let (tid, entry) = (
        request.pid(),
        (cx.numbers.ino(at.0), at.1.as_bytes().to_vec()),
    );
    // Without a LOOKUP of its own, the thread has used a cached name.
    let victim = cx
        .dentries
        .looked_up(tid, &at)
        .map(|number| cx.numbers.ino(number))
        .or_else(|| cx.dirs.names.last_granted(&entry).filter(|_| tid != 0))
        .or_else(|| victim(cx, tid, &at));
    let (dir, name) = entry;
    let call = Call::RemoveDir { dir, name, victim };
    let dentries = Arc::clone(&cx.dentries);
    change_name(cx, request, call, move |outcome| {
        if matches!(outcome, Ok(_) | Err(FsError::Stale)) {
            dentries.none_at(at);
        }
        match outcome {
            Ok(_) => reply.ok(),
            Err(error) => reply.error(errno(error)),
        }
    });
}

/// A call that removes or moves names which the kernel may cache.
fn change_name(
    cx: &Context,
    request: &Request,
    call: Call,
    done: impl FnOnce(Outcome) + Send + 'static,
) {
    let end = cx.dirs.names.begin_change(request.pid(), &call);
    cx.call(request, call, move |outcome| {
        end(&outcome);
        done(outcome);
    });
}

/// The directory that the kernel takes to be there.
fn victim(cx: &Context, tid: u32, at: &Place) -> Option<Ino> {
    let directory = cx.dentries.meant(tid, at)?;
    Some(cx.numbers.ino(directory))
}

/// RENAME2. A directory that is replaced the kernel gives up as in RMDIR.
pub(crate) fn rename(
    cx: &Context,
    request: &Request,
    from: Place,
    to: Place,
    mode: RenameMode,
    reply: ReplyEmpty,
) {
    let replaces = mode.for_target() == RenameMode::Replace;
    let victim = victim(cx, request.pid(), &to).filter(|_| replaces);
    // The kernel asks only if it has found two inodes there, one after the other: it would give up the second, which stays.
    if from == to && victim.is_some() {
        return reply.error(errno(FsError::Stale));
    }
    let call = Call::Rename {
        dir: cx.numbers.ino(from.0),
        name: from.1.as_bytes().to_vec(),
        to_dir: cx.numbers.ino(to.0),
        to_name: to.1.as_bytes().to_vec(),
        mode,
        victim,
    };
    let (dentries, events) = (Arc::clone(&cx.dentries), Arc::clone(&cx.events));
    let recent_lookups = Arc::clone(&cx.recent_lookups);
    change_name(cx, request, call, move |outcome| match outcome {
        Ok(_) => {
            recent_lookups.renamed(&from);
            events.told.forget_all();
            dentries.renamed(from, to, mode == RenameMode::Exchange);
            reply.ok();
        }
        Err(error) => {
            if error == FsError::Stale {
                dentries.none_at(to);
            }
            reply.error(errno(error));
        }
    });
}
