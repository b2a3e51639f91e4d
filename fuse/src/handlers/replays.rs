//! The requests of the thread that repeats other mounts' changes. Only lookups and attributes reach the client,
//! as passive calls.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::Arc;

use fuser::{
    Errno, FileAttr, FopenFlags, Generation, INodeNo, ReplyAttr, ReplyEmpty, ReplyEntry, ReplyOpen,
    Request,
};
use polyfs_page_cache::Report;
use polyfs_schema::attr::{Attr, FileKind};
use polyfs_schema::error::FsError;
use polyfs_schema::limits::NAME_BYTES_MAX;
use polyfs_schema::vfs::{Call, Outcome, Reply};

use crate::context::Context;
use crate::events::script::{self, Found, Lookup};
use crate::handlers::{attributes, lookup};
use crate::process::caller::Caller;
use crate::protocol::convert::UNCACHED;

/// After any other error of a LOOKUP, the kernel gives up the name that it holds.
pub(crate) const UNAVAILABLE: Errno = Errno::ENOMEM;
const REFUSED: Errno = Errno::EBUSY;

/// LOOKUP of a scripted name. The kernel has locked the directory, so it gets no other name in it meanwhile.
pub(crate) fn lookup(cx: &Arc<Context>, caller: Caller, lookup: Lookup, reply: ReplyEntry) {
    let is_hidden = script::dummy_kind(lookup.dir).is_some() || lookup.name.len() > NAME_BYTES_MAX;
    let call = match lookup.found {
        Found::Alias { number, .. } => Call::GetAttr {
            ino: cx.numbers.ino(number),
        },
        Found::Moved(_) => match cx.events.script.destination() {
            Some(Lookup { dir, name, .. }) => Call::Lookup {
                dir: cx.numbers.ino(dir),
                name,
            },
            None => return reply.error(UNAVAILABLE),
        },
        Found::Nothing | Found::Dummy(_) if is_hidden => return send(cx, &lookup, reply),
        Found::Nothing | Found::Dummy(_) | Found::StandIn => Call::Lookup {
            dir: cx.numbers.ino(lookup.dir),
            name: lookup.name.clone(),
        },
    };
    let this = Arc::clone(cx);
    cx.requests.call(caller, call, move |outcome: Outcome| {
        let attr = match outcome {
            Ok(Reply::Attr(attr)) => Some(attr),
            Err(FsError::NotFound | FsError::Stale) => None,
            _ => return reply.error(UNAVAILABLE),
        };
        decide(&this, caller, &lookup, attr, reply);
    });
}

/// `attr` is that of the name's current inode, of an alias's inode, or of the inode at a moved directory's new name.
fn decide(
    cx: &Arc<Context>,
    caller: Caller,
    lookup: &Lookup,
    attr: Option<Attr>,
    reply: ReplyEntry,
) {
    let told = |number| cx.events.told.is_at(number, lookup.dir, &lookup.name);
    match (lookup.found, attr) {
        (
            Found::Alias {
                number,
                kind,
                is_unlinked,
            },
            attr,
        ) => {
            return alias(cx, caller, lookup, (number, kind, is_unlinked), attr, reply);
        }
        (Found::Moved(number), Some(attr))
            if cx.numbers.number(attr.ino) == number && told(number) == Some(true) =>
        {
            cx.events.script.note_reply(lookup, true);
            return reply.entry(&UNCACHED, &cx.numbers.attr(&attr), Generation(0));
        }
        // The kernel may still hold the directory here, and the truth would make it detach the mounts below.
        (Found::Moved(_), _) => {
            cx.events.script.note_reply(lookup, false);
            return reply.error(UNAVAILABLE);
        }
        (Found::Nothing | Found::Dummy(_), Some(current)) => {
            let number = cx.numbers.number(current.ino);
            if told(number) != Some(false) && cx.events.is_cached(number) {
                cx.events.script.note_reply(lookup, false);
                return lookup::lookup(
                    cx,
                    caller,
                    lookup.dir,
                    OsStr::from_bytes(&lookup.name),
                    reply,
                );
            }
        }
        (Found::StandIn, Some(current)) if cx.events.is_cached(cx.numbers.number(current.ino)) => {
            let name = OsStr::from_bytes(&lookup.name);
            return lookup::lookup(cx, caller, lookup.dir, name, reply);
        }
        (Found::StandIn, Some(current)) => return stand_in(cx, &current, reply),
        (Found::Nothing | Found::Dummy(_) | Found::StandIn, None) => {}
    }
    send(cx, lookup, reply);
}

fn send(cx: &Context, lookup: &Lookup, reply: ReplyEntry) {
    cx.events.script.note_reply(lookup, true);
    match lookup.found {
        Found::Dummy(number) => send_dummy(number, reply),
        _ => reply.error(Errno::ENOENT),
    }
}

fn send_dummy(number: INodeNo, reply: ReplyEntry) {
    let kind = script::dummy_kind(number).expect("it is a dummy");
    reply.entry(&UNCACHED, &script::empty_attr(number, kind), Generation(0));
}

fn stand_in(cx: &Context, real: &Attr, reply: ReplyEntry) {
    let number = cx.events.script.dummy(real.kind);
    let kind = script::dummy_kind(number).expect("it is a dummy");
    let attr = FileAttr {
        size: real.size,
        nlink: real.nlink.max(1),
        perm: if kind == FileKind::Regular {
            0o600
        } else {
            0o700
        },
        ..script::empty_attr(number, kind)
    };
    reply.entry(&UNCACHED, &attr, Generation(0));
}

/// Gives a real inode a name in a dummy directory. An inode that exists gets its true attributes.
fn alias(
    cx: &Context,
    caller: Caller,
    lookup: &Lookup,
    (number, kind, is_unlinked): (INodeNo, FileKind, bool),
    attr: Option<Attr>,
    reply: ReplyEntry,
) {
    let numbers = cx.numbers;
    let is_allowed = match &attr {
        // The kernel could take the removal for that of the last name, and end the inode's watches.
        Some(attr) => is_unlinked == (attr.nlink == 0),
        None => is_unlinked && !cx.pages.is_open(numbers.ino(number)),
    };
    // A watch keeps an inode in the cache. Any other would enter it under no known name.
    let is_allowed = is_allowed && cx.events.is_cached(number);
    cx.events.script.note_reply(lookup, is_allowed);
    match attr {
        _ if !is_allowed => reply.error(REFUSED),
        None => reply.entry(&UNCACHED, &script::empty_attr(number, kind), Generation(0)),
        Some(attr) => {
            let send = move |mut attr: Attr, _| {
                // The kernel subtracts the name that is about to be removed.
                attr.nlink += u32::from(is_unlinked);
                reply.entry(&UNCACHED, &numbers.attr(&attr), Generation(0));
            };
            cx.pages
                .report_attr(caller.through(None), Report::Entry, attr, send);
        }
    }
}

/// GETATTR, if it is of a dummy or a replay's of a directory. Otherwise this returns the reply.
pub(crate) fn getattr(
    cx: &Context,
    request: &Request,
    number: INodeNo,
    reply: ReplyAttr,
) -> Option<ReplyAttr> {
    let (is_replay, dummy) = (cx.is_replay(request), script::dummy_kind(number));
    if is_replay {
        cx.events.script.note_getattr(number);
    }
    match dummy {
        // No other thread can reach one by its name.
        Some(_) if !is_replay => reply.error(Errno::ESTALE),
        Some(kind) => reply.attr(&UNCACHED, &script::empty_attr(number, kind)),
        // The kernel ignores a reply that an invalidation has overtaken, and checks the permissions that it knew.
        None if is_replay && cx.events.directories.contains(number) => {
            cx.invalidator.notifier().drop_attributes(number);
            reply.attr(&UNCACHED, &script::empty_attr(number, FileKind::Directory));
        }
        None => return Some(reply),
    }
    None
}

/// SETATTR, which changes nothing.
pub(crate) fn setattr(cx: &Context, caller: Caller, number: INodeNo, reply: ReplyAttr) {
    match script::dummy_kind(number) {
        Some(kind) => reply.attr(&UNCACHED, &script::empty_attr(number, kind)),
        None => attributes::set_unchanged(cx, caller, cx.numbers.ino(number), reply),
    }
}

/// MKNOD and MKDIR.
pub(crate) fn make(cx: &Context, dir: INodeNo, name: &OsStr, kind: FileKind, reply: ReplyEntry) {
    match cx.events.script.permits(&[(dir, name.as_bytes())]) {
        Some(_) => send_dummy(cx.events.script.dummy(kind), reply),
        None => reply.error(REFUSED),
    }
}

/// UNLINK and RMDIR.
pub(crate) fn remove(cx: &Context, dir: INodeNo, name: &OsStr, reply: ReplyEmpty) {
    match cx.events.script.permits(&[(dir, name.as_bytes())]) {
        Some(_) => reply.ok(),
        None => reply.error(REFUSED),
    }
}

pub(crate) fn rename(
    cx: &Context,
    from: (INodeNo, &OsStr),
    to: (INodeNo, &OsStr),
    reply: ReplyEmpty,
) {
    let names = [from, to].map(|(dir, name)| (dir, name.as_bytes()));
    let Some(found) = cx.events.script.permits(&names) else {
        return reply.error(REFUSED);
    };
    if let [Found::Moved(number), _] = found[..] {
        let entry = (cx.numbers.ino(to.0), to.1.as_bytes().to_vec());
        cx.events.told.set(number, to.0, &entry.1);
        cx.dentries.found(number, to.0, to.1);
        cx.dirs.names.moved(cx.numbers.ino(number), &entry);
    }
    reply.ok();
}

/// OPEN. The handle uses no pages, and the kernel keeps those that it has.
pub(crate) fn open(reply: ReplyOpen) {
    reply.opened(
        script::HANDLE,
        FopenFlags::FOPEN_KEEP_CACHE | FopenFlags::FOPEN_DIRECT_IO,
    );
}
