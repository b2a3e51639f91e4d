//! The requests in `.snapshots` that bypass the mount's caches, since a snapshot never changes.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::Arc;
use std::time::Duration;

use fuser::{
    Errno, FileHandle, FopenFlags, Generation, INodeNo, ReplyAttr, ReplyData, ReplyDirectory,
    ReplyDirectoryPlus, ReplyEntry, ReplyOpen,
};
use polyfs_client::snapshot_numbers::{DIRECTORY, era_of, is_virtual};
use polyfs_schema::attr::without_set_id;
use polyfs_schema::error::FsError;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::vfs::{Call, Handle, Reply};

use crate::caches::placeholders;
use crate::context::Context;
use crate::process::caller::Caller;
use crate::process::new_names;
use crate::protocol::convert::{self, UNCACHED};
use crate::protocol::errno::failure;

pub(crate) const NAME: &str = ".snapshots";
/// How long the kernel caches names and attributes inside a snapshot, and so may miss its removal.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Entries that do not fit the kernel's buffer are fetched again.
const ENTRIES_PER_READ: u32 = 128;
/// The kernel adds this flag to the OPEN of execve(2).
const FMODE_EXEC: i32 = 0x20;

pub(crate) const fn contains(number: INodeNo) -> bool {
    is_virtual(Ino(number.0))
}

/// A LOOKUP has found no real `.snapshots`. The kernel creates only a name that is missing, so a caller that is creating
/// this one must not find it.
pub(crate) fn lookup_directory(cx: &Arc<Context>, caller: Caller, reply: ReplyEntry) {
    let (this, dir, name) = (Arc::clone(cx), DIRECTORY, b".".to_vec());
    cx.call(caller, Call::Lookup { dir, name }, move |outcome| {
        let Ok(Reply::Attr(attr)) = outcome else {
            return reply.error(failure(outcome));
        };
        let attr = this.numbers.attr(&attr);
        this.invalidator
            .run(move |_| match new_names::is_creating(caller.tid, NAME) {
                true => reply.error(Errno::ENOENT),
                false => reply.entry_with_ttls(&TIMEOUT, &UNCACHED, &attr, Generation(0)),
            });
    });
}

/// Counts a reference that the kernel is about to get. Returns false if the number belongs to another snapshot's inode.
fn remember(cx: &Context, dir: Ino, ino: Ino) -> bool {
    let files = cx.requests.open_files();
    let era = match dir {
        DIRECTORY => Some(era_of(ino, cx.numbers.root)),
        _ => files.snapshot_of(dir),
    };
    era.is_some_and(|era| files.add_lookup(ino, era))
}

pub(crate) fn lookup(
    cx: &Arc<Context>,
    caller: Caller,
    dir: INodeNo,
    name: &OsStr,
    reply: ReplyEntry,
) {
    // These resolve the file handle of an inode that the kernel has forgotten, and so has the mount.
    if name == "." || name == ".." {
        return reply.error(Errno::ESTALE);
    }
    let (this, dir, name) = (Arc::clone(cx), Ino(dir.0), name.as_bytes().to_vec());
    let name_timeout = if dir == DIRECTORY { UNCACHED } else { TIMEOUT };
    cx.call(
        caller,
        Call::Lookup { dir, name },
        move |outcome| match outcome {
            Ok(Reply::Attr(attr)) if remember(&this, dir, attr.ino) => {
                let attr = this.numbers.attr(&attr);
                reply.entry_with_ttls(&TIMEOUT, &name_timeout, &attr, Generation(0));
            }
            Ok(_) => reply.error(Errno::EOVERFLOW),
            other => reply.error(failure(other)),
        },
    );
}

pub(crate) fn getattr(cx: &Context, caller: Caller, number: INodeNo, reply: ReplyAttr) {
    let (numbers, ino) = (cx.numbers, Ino(number.0));
    cx.call(
        caller,
        Call::GetAttr { ino },
        move |outcome| match outcome {
            Ok(Reply::Attr(attr)) => reply.attr(&TIMEOUT, &numbers.attr(&attr)),
            other => reply.error(failure(other)),
        },
    );
}

/// OPEN and OPENDIR.
pub(crate) fn open(
    cx: &Arc<Context>,
    caller: Caller,
    number: INodeNo,
    flags: i32,
    reply: ReplyOpen,
) {
    if flags & FMODE_EXEC != 0 {
        return open_program(Arc::clone(cx), caller, number, reply);
    }
    let (ino, flags) = (Ino(number.0), convert::open_flags(flags));
    cx.call(
        caller,
        Call::Open { ino, flags },
        move |outcome| match outcome {
            Ok(Reply::Opened(it)) => reply.opened(FileHandle(it.0), FopenFlags::FOPEN_KEEP_CACHE),
            other => reply.error(failure(other)),
        },
    );
}

/// Refuses a program that would gain privileges, since no administrator can fix or remove it.
fn open_program(cx: Arc<Context>, caller: Caller, number: INodeNo, reply: ReplyOpen) {
    let (ino, name) = (Ino(number.0), b"security.capability".to_vec());
    Arc::clone(&cx).call(caller, Call::GetAttr { ino }, move |outcome| {
        let Ok(Reply::Attr(attr)) = outcome else {
            return reply.error(failure(outcome));
        };
        let is_plain = without_set_id(attr.kind, attr.mode) == attr.mode;
        let capabilities = Call::GetXattr { ino, name };
        Arc::clone(&cx).call(caller, capabilities, move |outcome| match outcome {
            Err(FsError::NoData) if is_plain => open(&cx, caller, number, libc::O_RDONLY, reply),
            Ok(_) | Err(FsError::NoData) => reply.error(Errno::EACCES),
            other => reply.error(failure(other)),
        });
    });
}

pub(crate) fn read(
    cx: &Context,
    caller: Caller,
    number: INodeNo,
    (offset, size): (u64, u32),
    reply: ReplyData,
) {
    let call = Call::Read {
        ino: Ino(number.0),
        handle: Handle(0),
        offset,
        size,
    };
    cx.call(caller, call, move |outcome| match outcome {
        Ok(Reply::Data(bytes)) => reply.data(&bytes),
        other => reply.error(failure(other)),
    });
}

const fn listing(dir: INodeNo, offset: u64, plus: bool) -> Call {
    Call::ReadDir {
        ino: Ino(dir.0),
        handle: Handle(0),
        cookie: Cookie(offset),
        limit: ENTRIES_PER_READ,
        plus,
    }
}

pub(crate) fn list(
    cx: &Context,
    caller: Caller,
    dir: INodeNo,
    offset: u64,
    mut reply: ReplyDirectory,
) {
    let numbers = cx.numbers;
    cx.call(caller, listing(dir, offset, false), move |outcome| {
        let Ok(Reply::Entries(entries)) = outcome else {
            return reply.error(failure(outcome));
        };
        for entry in entries {
            let (kind, name) = (
                convert::file_type(entry.kind),
                OsStr::from_bytes(&entry.name),
            );
            if reply.add(numbers.number(entry.ino), entry.cookie.0, kind, name) {
                break;
            }
        }
        reply.ok();
    });
}

pub(crate) fn list_plus(
    cx: &Arc<Context>,
    caller: Caller,
    dir: INodeNo,
    offset: u64,
    mut reply: ReplyDirectoryPlus,
) {
    let this = Arc::clone(cx);
    cx.call(caller, listing(dir, offset, true), move |outcome| {
        let Ok(Reply::Entries(entries)) = outcome else {
            return reply.error(failure(outcome));
        };
        for entry in entries {
            let (number, name) = (
                this.numbers.number(entry.ino),
                OsStr::from_bytes(&entry.name),
            );
            let attr = match &entry.attr {
                Some(attr) => this.numbers.attr(attr),
                None => placeholders::attr(number, entry.kind),
            };
            if reply.add(entry.cookie.0, name, &TIMEOUT, &attr, Generation(0)) {
                break;
            }
            // A placeholder counts too: the kernel sends a FORGET for it.
            if entry.cookie > Cookie::DOT_DOT && !remember(&this, Ino(dir.0), entry.ino) {
                return reply.error(Errno::EOVERFLOW);
            }
        }
        reply.ok();
    });
}
