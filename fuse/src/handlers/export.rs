//! File handles that outlive a mount: open_by_handle_at(2) and NFS export.
//!
//! A handle is an inode number, which is never reused and so needs no generation. The kernel resolves one that it has not
//! cached by a LOOKUP of ".", and reconnects a directory to its tree by LOOKUPs of "..".

use std::sync::Arc;

use fuser::{Errno, Generation, INodeNo, ReplyEntry, Request};
use polyfs_page_cache::Report;
use polyfs_schema::attr::{Attr, FileKind};
use polyfs_schema::error::FsError;
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::vfs::{Call, Outcome, Reply};

use crate::caches::page_cache::PageCache;
use crate::calls::requests::Requests;
use crate::context::Context;
use crate::events::Events;
use crate::process::caller::Caller;
use crate::process::signals;
use crate::protocol::convert::{Numbers, UNCACHED};
use crate::protocol::errno::failure;

/// A LOOKUP of "." or ".." in progress.
pub(crate) struct HandleLookup {
    requests: Arc<Requests>,
    pages: Arc<PageCache>,
    events: Arc<Events>,
    numbers: Numbers,
    caller: Caller,
    reply: ReplyEntry,
}

impl HandleLookup {
    pub(crate) fn new(cx: &Context, request: &Request, reply: ReplyEntry) -> Self {
        Self {
            requests: Arc::clone(&cx.requests),
            pages: Arc::clone(&cx.pages),
            events: Arc::clone(&cx.events),
            numbers: cx.numbers,
            caller: request.into(),
            reply,
        }
    }

    /// LOOKUP of ".". The number comes from a program and may be anything.
    pub(crate) fn inode(self, number: INodeNo) {
        let (root, ino) = (self.numbers.root, self.numbers.ino(number));
        if !Places::ALL.contains(ino.place()) {
            return self.stale();
        }
        self.fetch(root, move |this, root| {
            this.fetch(ino, move |this, attr| {
                if attr.volume == root.volume {
                    this.found(attr)
                } else {
                    this.stale()
                }
            });
        });
    }

    /// LOOKUP of "..".
    pub(crate) fn parent(self, number: INodeNo) {
        let ino = self.numbers.ino(number);
        self.fetch(ino, move |this, attr| {
            if attr.kind != FileKind::Directory {
                this.reply.error(Errno::ENOTDIR);
            } else if ino == this.numbers.root {
                this.found(attr);
            } else if attr.parent == ino {
                // The volume's root: the directory is outside the mounted subtree.
                this.stale();
            } else {
                this.fetch(attr.parent, Self::found);
            }
        });
    }

    fn fetch(self, ino: Ino, then: impl FnOnce(Self, Attr) + Send + 'static) {
        let (requests, caller) = (Arc::clone(&self.requests), self.caller);
        requests.call(
            caller,
            Call::GetAttr { ino },
            move |outcome| match outcome {
                Ok(Reply::Attr(attr)) if attr.nlink > 0 => then(self, attr),
                Ok(Reply::Attr(_)) | Err(FsError::NotFound | FsError::Access) => self.stale(),
                other => self.reply.error(failure(other)),
            },
        );
    }

    fn found(self, attr: Attr) {
        let (numbers, reply) = (self.numbers, self.reply);
        if attr.kind == FileKind::Directory {
            self.events.directories.add(numbers.number(attr.ino));
        }
        let reply = move |attr, _| reply.entry(&UNCACHED, &numbers.attr(&attr), Generation(0));
        self.pages
            .report_attr(self.caller.through(None), Report::Entry, attr, reply);
    }

    fn stale(self) {
        self.reply.error(Errno::ESTALE);
    }
}

/// Whether a GETATTR is the permission check for a handle whose file was deleted through another mount. While the kernel
/// caches the inode it sends no LOOKUP. As on ext4, a deleted file that is open here can still be opened.
pub(crate) fn opens_deleted(outcome: &Outcome, pages: &PageCache, ino: Ino, tid: u32) -> bool {
    matches!(
        outcome,
        Ok(Reply::Attr(Attr { nlink: 0, .. })) | Err(FsError::NotFound)
    ) && !pages.is_open(ino)
        && signals::waits_in(tid, &[libc::SYS_open_by_handle_at])
}
