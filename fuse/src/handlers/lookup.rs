//! LOOKUP requests.
//!
//! The reply's attributes may have a timeout, like those of GETATTR: the kernel ignores both if an invalidation overtakes
//! them (`attr_version`). It does not check other replies.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::Arc;

use fuser::{Errno, Generation, INodeNo, ReplyEntry};
use polyfs_client::kernel_cache::{AttrRequest, names};
use polyfs_page_cache::Report;
use polyfs_schema::acl::AclKind;
use polyfs_schema::attr::{Attr, FileKind};
use polyfs_schema::error::FsError;
use polyfs_schema::vfs::{Call, Outcome, Reply};

use crate::caches::dentries::Place;
use crate::context::Context;
use crate::handlers::attributes::hide_own_writes;
use crate::handlers::{replays, snapshots};
use crate::mount::users;
use crate::process::caller::Caller;
use crate::process::new_names;
use crate::protocol::convert::UNCACHED;
use crate::protocol::errno::failure;

pub(crate) fn lookup(
    cx: &Arc<Context>,
    caller: Caller,
    parent: INodeNo,
    name: &OsStr,
    reply: ReplyEntry,
) {
    let (dir, tid, place) = (
        cx.numbers.ino(parent),
        caller.tid,
        (parent, name.to_owned()),
    );
    cx.known.named(parent);
    // A passive result must not be cached.
    if !cx.requests.replayers.is_own(tid) {
        cx.dirs.names.begin_lookup(tid, dir);
    }
    cx.dirs.listings.looked_up(dir);
    let this = Arc::clone(cx);
    resolve(cx, caller, place.clone(), move |outcome| {
        let names = &this.dirs.names;
        let grant = names.end_lookup(tid, dir, place.1.as_bytes(), &outcome);
        if let Ok(Reply::Attr(attr)) = &outcome {
            let number = this.numbers.number(attr.ino);
            this.events.tell(number, attr, parent, place.1.as_bytes());
        }
        match outcome {
            Ok(Reply::Attr(attr)) if attr.kind == FileKind::Directory => {
                found_directory(&this, tid, place, &attr, grant.is_some(), reply);
            }
            Ok(Reply::Attr(attr)) => {
                this.dentries.shown_none(tid, place);
                found_file(&this, caller, attr, reply);
            }
            Err(FsError::NotFound) if dir == this.numbers.root && place.1 == snapshots::NAME => {
                this.dentries.shown_none(tid, place);
                snapshots::lookup_directory(&this, caller, reply);
            }
            Err(FsError::Io) if this.requests.replayers.is_own(tid) => {
                reply.error(replays::UNAVAILABLE)
            }
            Err(FsError::Io) => fail(&this, tid, place, reply),
            // The kernel keeps the name.
            Err(FsError::Interrupted) => reply.error(Errno::EINTR),
            other => {
                this.dentries.shown_none(tid, place);
                reply.error(failure(other));
            }
        }
        names.replied(grant);
    });
}

fn call(cx: &Context, (parent, name): &Place) -> Call {
    Call::Lookup {
        dir: cx.numbers.ino(*parent),
        name: name.as_bytes().to_vec(),
    }
}

fn inode(cx: &Context, outcome: &Outcome) -> Option<INodeNo> {
    match outcome {
        Ok(Reply::Attr(attr)) => Some(cx.numbers.number(attr.ino)),
        _ => None,
    }
}

/// Looks up a name. It gives ESTALE if the kernel would take a lost race for a rename between two links of one file
/// ([`recent_lookups`](crate::caches::recent_lookups)).
fn resolve(
    cx: &Arc<Context>,
    caller: Caller,
    place: Place,
    done: impl FnOnce(Outcome) + Send + 'static,
) {
    let (this, tid) = (Arc::clone(cx), caller.tid);
    cx.call(caller, call(cx, &place), move |outcome| {
        // A replay finds a moved inode under both of its names on purpose.
        let found = inode(&this, &outcome).filter(|_| !this.requests.replayers.is_own(tid));
        let second = found.and_then(|it| this.recent_lookups.second_name(tid, it, &place));
        let Some((found, second)) = found.zip(second) else {
            return done(noted(&this, tid, place, outcome));
        };
        let cx = Arc::clone(&this);
        this.call(caller, call(&this, &second.first), move |first| {
            let has_moved = inode(&cx, &first) != Some(found);
            // Reading the caller's memory can block.
            cx.invalidator.clone().run(move |_| {
                let is_target = || new_names::is_renaming_to(tid, place.0, &place.1);
                if has_moved && second.is_refused(is_target()) {
                    cx.recent_lookups.refused(tid, found, &place);
                    return done(Err(FsError::Stale));
                }
                // The first result may have been recalled by now.
                let this = Arc::clone(&cx);
                cx.call(caller, call(&cx, &place), move |outcome| {
                    done(noted(&this, tid, place, outcome));
                });
            });
        });
    });
}

fn noted(cx: &Context, tid: u32, place: Place, outcome: Outcome) -> Outcome {
    match inode(cx, &outcome) {
        Some(inode) => cx.recent_lookups.found(tid, inode, place),
        None => cx.recent_lookups.missed(tid),
    }
    outcome
}

/// After EIO, Linux 6.12 and earlier drop the name and detach every mount on or below it, in all namespaces.
fn fail(cx: &Context, tid: u32, place: Place, reply: ReplyEntry) {
    if cx.dentries.at(place.0, &place.1).is_some() {
        return reply.error(replays::UNAVAILABLE);
    }
    let (dentries, step) = (Arc::clone(&cx.dentries), cx.requests.activity.begin());
    polyfs_threads::SHARED.run(Box::new(move || {
        if users::names_above_nested_mounts().contains(&place.1) {
            reply.error(replays::UNAVAILABLE);
        } else {
            dentries.shown_none(tid, place);
            reply.error(Errno::EIO);
        }
        drop(step);
    }));
}

fn found_file(cx: &Arc<Context>, caller: Caller, attr: Attr, reply: ReplyEntry) {
    cx.files.named(cx.numbers.number(attr.ino));
    let this = Arc::clone(cx);
    let reply = move |mut attr, is_cacheable: bool| {
        let is_hidden = hide_own_writes(&this, AttrRequest::Entry, &mut attr);
        send(&this, &attr, is_cacheable && !is_hidden, reply);
    };
    cx.pages
        .report_attr(caller.through(None), Report::Entry, attr, reply);
}

fn found_directory(
    cx: &Context,
    tid: u32,
    place: Place,
    attr: &Attr,
    caches_name: bool,
    reply: ReplyEntry,
) {
    let (parent, converted) = (place.0, cx.numbers.attr(attr));
    let directory = converted.ino;
    let old = cx.dentries.found(directory, parent, &place.1);
    if old.is_some() {
        let entry = (cx.numbers.ino(parent), place.1.as_bytes().to_vec());
        cx.dirs.names.moved(attr.ino, &entry);
    }
    cx.dentries.shown(tid, directory, place);
    if let Some((old_parent, old_name)) = old {
        // Within one directory the kernel moves it even in the middle of rename(2).
        let in_the_way = (old_parent != parent).then(|| cx.old_names.add(directory));
        cx.invalidator.run_detached(move |kernel| {
            kernel.drop_name(old_parent, old_name);
            drop(in_the_way);
        });
    } else if cx.old_names.contains(directory) {
        let step = cx.requests.activity.begin();
        return Arc::clone(&cx.old_names).after(directory, move || {
            reply.entry(&UNCACHED, &converted, Generation(0));
            drop(step);
        });
    }
    if caches_name {
        // The GETATTR that follows shows when the kernel has started the entry's timeout.
        reply.entry_with_ttls(&UNCACHED, &names::TIMEOUT, &converted, Generation(0));
    } else {
        send(cx, attr, true, reply);
    }
}

fn send(cx: &Context, attr: &Attr, is_cacheable: bool, reply: ReplyEntry) {
    let number = cx.numbers.number(attr.ino);
    // An inode that the kernel does not have yet cannot be invalidated.
    // A LOOKUP under a new name leaves a cached ACL in place; the GETATTR that follows drops it.
    let is_cacheable = is_cacheable
        && cx.known.contains(number)
        && attr.mode & AclKind::Access.flag() == 0
        && !cx.acls.contains(number)
        && (attr.kind != FileKind::Directory || cx.dirs.is_current(attr));
    let timeout = match is_cacheable {
        true => cx.client.keep_attr(attr),
        false => UNCACHED,
    };
    reply.entry_with_ttls(&timeout, &UNCACHED, &cx.numbers.attr(attr), Generation(0));
}
