//! Clearing set-user-ID and set-group-ID bits as ext4 does.
//!
//! Regions clear the bits that grant privileges with each chown, and with each change of content unless its caller has
//! CAP_FSETID. This module covers the rules that need the caller's groups or system call, which FUSE does not send.

use polyfs_driver::ClientHandle;
use polyfs_schema::attr::{Attr, FileKind, MODE_SGID, SetAttr, without_set_id};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::Call;

use crate::process::caller::Caller;
use crate::process::signals;

const CAP_FSETID: u64 = 1 << 4;

/// Whether the caller is root with CAP_FSETID. Another user's capabilities may belong to a user namespace.
pub(crate) fn is_privileged(caller: Caller) -> bool {
    caller.uid() == Some(0)
        && signals::status(caller.tid).is_none_or(|status| status.capeff & CAP_FSETID != 0)
}

/// Whether `mode` has a set-group-ID bit that the caller could not have set.
pub(crate) fn has_foreign_sgid(caller: Caller, mode: u16, gid: u32) -> bool {
    mode & MODE_SGID != 0
        && caller.gid() != Some(gid)
        && !is_privileged(caller)
        && !signals::status(caller.tid).is_some_and(|status| status.groups.contains(&gid))
}

/// Whether a write or chown clears a set-group-ID bit that regions keep, because the group may not execute the file.
pub(crate) fn loses_sgid(caller: Caller, attr: &Attr) -> bool {
    attr.kind != FileKind::Directory
        && has_foreign_sgid(caller, without_set_id(attr.kind, attr.mode), attr.gid)
}

pub(crate) fn clear(ino: Ino, like_chown: bool, clear_sgid: bool) -> Call {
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

/// The call after which `call` is repeated if it fails with EPERM: a token gets no lease to write a privileged program.
pub(crate) fn clearing_for_tokens(call: &Call) -> Option<Call> {
    match call {
        Call::Open { ino, flags } if flags.write || flags.truncate => Some(ino),
        Call::SetAttr {
            ino, size: Some(_), ..
        } => Some(ino),
        _ => None,
    }
    .map(|ino| clear(*ino, true, false))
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
