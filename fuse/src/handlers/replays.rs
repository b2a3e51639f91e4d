//! The requests of the thread that repeats other mounts' changes. Only lookups and attributes reach the client.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::Arc;

use fuser::{Errno, FopenFlags, Generation, INodeNo, ReplyAttr, ReplyEmpty, ReplyEntry, ReplyOpen};
use polyfs_page_cache::Report;
use polyfs_schema::attr::{Attr, FileKind};
use polyfs_schema::error::FsError;
use polyfs_schema::limits::NAME_BYTES_MAX;
use polyfs_schema::vfs::{Call, Outcome, Reply};

use crate::context::Context;
use crate::events::script::{self, Found, Lookup};
use crate::handlers::lookup;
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
        Found::Nothing | Found::Dummy(_) => Call::Lookup {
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
        (Found::Nothing | Found::Dummy(_), None) => {}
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

/// GETATTR of a dummy. No other thread can reach one by its name.
pub(crate) fn getattr(is_replay: bool, number: INodeNo, kind: FileKind, reply: ReplyAttr) {
    match is_replay {
        true => reply.attr(&UNCACHED, &script::empty_attr(number, kind)),
        false => reply.error(Errno::ESTALE),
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
