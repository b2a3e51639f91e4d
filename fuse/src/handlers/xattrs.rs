//! Extended attribute requests.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::Arc;

use bytes::Bytes;
use fuser::{Errno, INodeNo, ReplyEmpty, ReplyXattr, Request};
use polyfs_page_cache::{Event, Report};
use polyfs_schema::acl::AclKind;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Outcome, Reply};

use crate::context::Context;
use crate::notify::refresh::LOCK_XATTR;
use crate::process::caller::Caller;
use crate::process::privileges::{clear, has_foreign_sgid};
use crate::protocol::convert;
use crate::protocol::errno::{errno, failure};

pub(crate) fn set(
    cx: &Context,
    request: &Request,
    ino: INodeNo,
    name: &OsStr,
    value: &[u8],
    flags: i32,
    reply: ReplyEmpty,
) {
    let Some(mode) = convert::xattr_mode(flags) else {
        return reply.error(Errno::EINVAL);
    };
    if let Err(error) = check_xattr(name) {
        return reply.error(error);
    }
    let (ino, name) = (cx.numbers.ino(ino), name.as_bytes().to_vec());
    let (acl, value) = (AclKind::of_xattr(&name), Bytes::copy_from_slice(value));
    let call = Call::SetXattr {
        ino,
        name,
        value,
        mode,
    };
    if acl == Some(AclKind::Access) {
        set_access_acl(cx, request.into(), ino, call, reply);
    } else {
        cx.empty(request, call, reply);
    }
}

pub(crate) fn get(
    cx: &Arc<Context>,
    request: &Request,
    ino: INodeNo,
    name: &OsStr,
    size: u32,
    reply: ReplyXattr,
) {
    if let Err(error) = check_xattr(name) {
        return reply.error(error);
    }
    let (ino, name) = (cx.numbers.ino(ino), name.as_bytes().to_vec());
    read(cx, request, Call::GetXattr { ino, name }, size, reply);
}

pub(crate) fn remove(
    cx: &Context,
    request: &Request,
    ino: INodeNo,
    name: &OsStr,
    reply: ReplyEmpty,
) {
    if name == LOCK_XATTR {
        let (ino, caller) = (cx.numbers.ino(ino), Caller::from(request).through(None));
        let reply = |_| reply.error(Errno::EOPNOTSUPP);
        return cx.pages.report(ino, caller, Report::InodeLocked, reply);
    }
    if let Err(error) = check_xattr(name) {
        return reply.error(error);
    }
    let (ino, name) = (cx.numbers.ino(ino), name.as_bytes().to_vec());
    cx.empty(request, Call::RemoveXattr { ino, name }, reply);
}

/// Sets an access ACL. Like chmod, this clears set-group-ID unless the caller is in the group.
fn set_access_acl(cx: &Context, caller: Caller, ino: Ino, call: Call, reply: ReplyEmpty) {
    let requests = Arc::clone(&cx.requests);
    let done = move |outcome: Outcome| match outcome {
        Ok(_) => reply.ok(),
        Err(error) => reply.error(errno(error)),
    };
    cx.call(
        caller,
        Call::GetAttr { ino },
        move |outcome| match outcome {
            Ok(Reply::Attr(attr)) if has_foreign_sgid(caller, attr.mode, attr.gid) => {
                requests.call_after(caller, clear(ino, false, true), call, done);
            }
            Ok(_) => requests.call(caller, call, done),
            Err(_) => done(outcome),
        },
    );
}

/// GETXATTR and LISTXATTR, which return only the length if `size` is 0. Names in `trusted.` are hidden from callers that
/// are known not to be root (xattr(7)); the kernel itself guards their values.
pub(crate) fn read(cx: &Arc<Context>, request: &Request, call: Call, size: u32, reply: ReplyXattr) {
    let acl = match &call {
        Call::GetXattr { ino, name } if name == AclKind::Access.xattr() => {
            Some((Arc::clone(cx), cx.numbers.number(*ino)))
        }
        _ => None,
    };
    // The kernel asks only for the length (`cap_inode_need_killpriv`).
    let checked = match &call {
        Call::GetXattr { ino, name } if name == b"security.capability" && size == 0 => {
            Some((Arc::clone(&cx.pages), *ino))
        }
        _ => None,
    };
    let caller = Caller::from(request);
    let shows = move |name: &Vec<u8>| {
        !name.starts_with(b"trusted.") || caller.uid().is_none_or(|uid| uid == 0)
    };
    cx.call(request, call, move |outcome| {
        // The truncation follows the reply, however long that has taken.
        if let Some((pages, ino)) = checked {
            pages.handle(ino, Event::PrivilegesChecked);
        }
        let bytes = match outcome {
            Ok(Reply::Data(bytes)) => {
                if let Some((cx, number)) = acl {
                    cx.acls.named(number);
                }
                bytes
            }
            Ok(Reply::Names(names)) => names
                .into_iter()
                .filter(shows)
                .flat_map(|name| [name, vec![0]])
                .flatten()
                .collect(),
            other => return reply.error(failure(other)),
        };
        match u32::try_from(bytes.len()) {
            Ok(len) if size == 0 => reply.size(len),
            Ok(len) if len <= size => reply.data(&bytes),
            _ => reply.error(Errno::ERANGE),
        }
    });
}

/// Whether an extended attribute can have this name (xattr(7)). Of `system.`, the kernel guards only the ACLs.
fn check_xattr(name: &OsStr) -> Result<(), Errno> {
    let name = name.as_bytes();
    let within = |space: &&[u8]| name.strip_prefix(*space);
    match [&b"user."[..], b"trusted.", b"security."]
        .iter()
        .find_map(within)
    {
        None if AclKind::of_xattr(name).is_some() => Ok(()),
        None => Err(errno(FsError::Unsupported)),
        Some([]) => Err(Errno::EINVAL),
        Some(_) => Ok(()),
    }
}
