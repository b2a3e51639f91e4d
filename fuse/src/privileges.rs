//! Clearing set-user-ID and set-group-ID bits as ext4 does.
//!
//! Regions clear the bits that grant privileges with each chown, and with each change of content unless its caller has
//! CAP_FSETID. This module covers the rules that need the caller's groups or system call, which FUSE does not send.

use std::sync::Arc;

use fuser::{Errno, ReplyAttr, ReplyEmpty};
use polyfs_driver::ClientHandle;
use polyfs_schema::attr::{Attr, FileKind, MODE_SGID, SetAttr, without_set_id};
use polyfs_schema::level::Level;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Outcome, Reply};

use crate::calls::{Adapter, KEEP, failure};
use crate::errno::errno;
use crate::requests::Caller;
use crate::signals;

const CAP_FSETID: u64 = 1 << 4;
const CHOWNS: &[libc::c_long] = &[
    libc::SYS_fchown,
    libc::SYS_fchownat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_chown,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_lchown,
];

/// Whether the caller is root with CAP_FSETID. Another user's capabilities may belong to a user namespace.
pub(crate) fn is_privileged(caller: Caller) -> bool {
    caller.uid == Some(0)
        && signals::status(caller.tid).is_none_or(|status| status.capeff & CAP_FSETID != 0)
}

/// Whether `mode` has a set-group-ID bit that the caller could not have set.
fn has_foreign_sgid(caller: Caller, mode: u16, gid: u32) -> bool {
    mode & MODE_SGID != 0
        && caller.gid != Some(gid)
        && !is_privileged(caller)
        && !signals::status(caller.tid).is_some_and(|status| status.groups.contains(&gid))
}

/// Whether a write or chown clears a set-group-ID bit that regions keep, because the group may not execute the file.
fn loses_sgid(caller: Caller, attr: &Attr) -> bool {
    attr.kind != FileKind::Directory
        && has_foreign_sgid(caller, without_set_id(attr.kind, attr.mode), attr.gid)
}

fn clear(ino: Ino, like_chown: bool, clear_sgid: bool) -> Call {
    let set = SetAttr {
        gid: like_chown.then_some(SetAttr::SAME_GROUP),
        clear_sgid,
        ..SetAttr::default()
    };
    Call::SetAttr {
        ino,
        set,
        size: None,
        handle: None,
    }
}

/// The call that must precede `call`, by [`loses_sgid`]. Such a bit grants nothing, so cached attributes suffice.
pub(crate) fn prerequisite(client: &ClientHandle, caller: Caller, call: &Call) -> Option<Call> {
    let ino = match call {
        Call::SetAttr { ino, set, .. } if set.uid.is_some() || set.gid.is_some() => ino,
        _ if caller.context.keeps_set_id => return None,
        Call::Write { ino, .. }
        | Call::Allocate { ino, .. }
        | Call::SetAttr {
            ino, size: Some(_), ..
        } => ino,
        Call::Open { ino, flags } if flags.truncate => ino,
        _ => return None,
    };
    loses_sgid(caller, &client.cached_attr(*ino)?).then(|| clear(*ino, false, true))
}

/// Sets an access ACL. Like chmod, this clears set-group-ID unless the caller is in the group.
pub(crate) fn set_access_acl(
    adapter: &Adapter,
    caller: Caller,
    ino: Ino,
    call: Call,
    reply: ReplyEmpty,
) {
    let requests = Arc::clone(&adapter.requests);
    let done = move |outcome: Outcome| match outcome {
        Ok(_) => reply.ok(),
        Err(error) => reply.error(errno(error)),
    };
    adapter.call(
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

/// A SETATTR that sets nothing. The kernel sends one for `chown(path, -1, -1)`, which clears set-ID bits, and one before
/// a write to a file with privileges, which is left to that write.
pub(crate) fn set_nothing(adapter: &Adapter, caller: Caller, ino: Ino, reply: ReplyAttr) {
    let (requests, numbers) = (Arc::clone(&adapter.requests), adapter.numbers);
    let is_chown =
        adapter.client.level() >= Level::VOLUMES && signals::waits_in(caller.tid, CHOWNS);
    adapter.call(caller, Call::GetAttr { ino }, move |outcome| {
        let Ok(Reply::Attr(attr)) = outcome else {
            return reply.error(failure(outcome));
        };
        let like_chown = is_chown && without_set_id(attr.kind, attr.mode) != attr.mode;
        let clear_sgid = is_chown && loses_sgid(caller, &attr);
        if (like_chown || clear_sgid) && ![Some(0), Some(attr.uid)].contains(&caller.uid) {
            return reply.error(Errno::EPERM);
        }
        requests.call(
            caller,
            clear(ino, like_chown, clear_sgid),
            move |outcome| match outcome {
                Ok(Reply::Attr(attr)) => reply.attr(&KEEP, &numbers.attr(&attr)),
                other => reply.error(failure(other)),
            },
        );
    });
}
