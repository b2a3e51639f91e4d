//! READDIR and READDIRPLUS requests.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::Arc;

use fuser::{Errno, FileHandle, Generation, INodeNo, ReplyDirectory, ReplyDirectoryPlus, Request};
use polyfs_client::kernel_cache::AttrRequest;
use polyfs_schema::attr::FileKind;
use polyfs_schema::place::Cookie;
use polyfs_schema::vfs::{Call, DirEntry, Reply};

use crate::caches::listings::{Batch, Fetch, Listings};
use crate::caches::placeholders;
use crate::context::Context;
use crate::handlers::attributes::hide_own_writes;
use crate::protocol::convert::{self, Numbers, UNCACHED, handle};
use crate::protocol::errno::failure;

pub(crate) fn read(
    cx: &Arc<Context>,
    request: &Request,
    ino: INodeNo,
    fh: FileHandle,
    offset: u64,
    mut reply: ReplyDirectory,
) {
    let numbers = cx.numbers;
    let place = (ino, fh, offset);
    let add = move |reply: &mut ReplyDirectory, entry: &DirEntry| {
        reply.add(
            numbers.number(entry.ino),
            entry.cookie.0,
            convert::file_type(entry.kind),
            OsStr::from_bytes(&entry.name),
        )
    };
    list(cx, request, place, false, move |listed| match listed {
        Ok(listed) => {
            listed.into(|entry| add(&mut reply, entry));
            reply.ok();
        }
        Err(error) => reply.error(error),
    });
}

pub(crate) fn read_plus(
    cx: &Arc<Context>,
    request: &Request,
    ino: INodeNo,
    fh: FileHandle,
    offset: u64,
    mut reply: ReplyDirectoryPlus,
) {
    let (numbers, dentries) = (cx.numbers, Arc::clone(&cx.dentries));
    let names = Arc::clone(&cx.dirs.names);
    let (placeholders, events) = (Arc::clone(&cx.placeholders), Arc::clone(&cx.events));
    list(
        cx,
        request,
        (ino, fh, offset),
        true,
        move |listed| match listed {
            Ok(listed) => {
                listed.into(|entry| {
                    let full = add_plus(&mut reply, numbers, entry);
                    if !full && entry.attr.is_none() && entry.cookie > Cookie::DOT_DOT {
                        placeholders.listed(numbers.number(entry.ino));
                    }
                    if let Some(attr) = entry.attr.as_ref().filter(|_| !full && is_shown(entry)) {
                        events.tell(numbers.number(entry.ino), attr, ino, &entry.name);
                    }
                    if !full && is_shown(entry) && entry.kind == FileKind::Directory {
                        // The kernel moves what it has elsewhere: nothing that it does here keeps it from that.
                        let name = OsStr::from_bytes(&entry.name);
                        if dentries
                            .found(numbers.number(entry.ino), ino, name)
                            .is_some()
                        {
                            names.moved(entry.ino, &(numbers.ino(ino), entry.name.clone()));
                        }
                    }
                    full
                });
                reply.ok();
            }
            Err(error) => reply.error(error),
        },
    );
}

/// Entries for the kernel's buffer.
struct Listed {
    listings: Arc<Listings>,
    handle: FileHandle,
    after: Cookie,
    plus: bool,
    batch: Batch,
}

impl Listed {
    /// Adds them until `add` says that the buffer is full; the others are for the next request.
    fn into(self, add: impl FnMut(&DirEntry) -> bool) {
        let at = (self.after, self.plus);
        self.listings.fill(self.handle, at, self.batch, add);
    }
}

/// Entries of an open directory from an offset on: what is left of those that were fetched, or the next.
fn list(
    cx: &Arc<Context>,
    request: &Request,
    (ino, fh, offset): (INodeNo, FileHandle, u64),
    plus: bool,
    done: impl FnOnce(Result<Listed, Errno>) + Send + 'static,
) {
    let (ino, cookie) = (cx.numbers.ino(ino), Cookie(offset));
    cx.dirs.listings.read(ino, handle(fh), offset);
    let listings = Arc::clone(&cx.listings);
    let listed = move |batch| Listed {
        listings,
        handle: fh,
        after: cookie,
        plus,
        batch,
    };
    let limit = match cx.listings.take(fh, cookie, plus) {
        Ok(rest) => return done(Ok(listed(rest))),
        Err(Fetch(limit)) => limit,
    };
    let call = Call::ReadDir {
        ino,
        handle: handle(fh),
        cookie,
        limit,
        plus,
    };
    let (this, started) = (Arc::clone(cx), cx.client.now());
    cx.call(request, call, move |outcome| match outcome {
        Ok(Reply::Entries(mut entries)) => {
            for entry in &mut entries {
                entry.attr.take_if(|attr| !this.pages.may_list(attr));
                if let Some(attr) = &mut entry.attr
                    && this.pages.is_open(attr.ino)
                {
                    hide_own_writes(&this, AttrRequest::Entry, attr);
                }
            }
            done(Ok(listed(Batch::new(
                entries,
                limit,
                this.client.now().since(started),
            ))));
        }
        other => done(Err(failure(other))),
    });
}

/// Adds an entry, with its attributes if it has any. Answers whether the buffer is full.
fn add_plus(reply: &mut ReplyDirectoryPlus, numbers: Numbers, entry: &DirEntry) -> bool {
    let (name, number) = (OsStr::from_bytes(&entry.name), numbers.number(entry.ino));
    let attr = match &entry.attr {
        Some(attr) if is_shown(entry) => numbers.attr(attr),
        _ => placeholders::attr(number, entry.kind),
    };
    reply.add(entry.cookie.0, name, &UNCACHED, &attr, Generation(0))
}

/// Whether the kernel learns of the inode itself by the entry.
fn is_shown(entry: &DirEntry) -> bool {
    entry.attr.is_some() && entry.cookie > Cookie::DOT_DOT
}
