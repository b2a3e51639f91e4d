//! Extended attribute requests.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use bytes::Bytes;
use fuser::{Errno, INodeNo, ReplyEmpty, ReplyXattr, Request};
use polyfs_schema::acl::AclKind;
use polyfs_schema::error::FsError;
use polyfs_schema::level::Level;
use polyfs_schema::vfs::Call;

use crate::calls::Adapter;
use crate::convert;
use crate::errno::errno;
use crate::privileges;

pub(crate) fn set(
    adapter: &Adapter,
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
    let (ino, name) = (adapter.numbers.ino(ino), name.as_bytes().to_vec());
    let (acl, value) = (AclKind::of_xattr(&name), Bytes::copy_from_slice(value));
    let call = Call::SetXattr {
        ino,
        name,
        value,
        mode,
    };
    if acl == Some(AclKind::Access) && adapter.client.level() >= Level::VOLUMES {
        privileges::set_access_acl(adapter, request.into(), ino, call, reply);
    } else {
        adapter.empty(request, call, reply);
    }
}

pub(crate) fn get(
    adapter: &Adapter,
    request: &Request,
    ino: INodeNo,
    name: &OsStr,
    size: u32,
    reply: ReplyXattr,
) {
    if let Err(error) = check_xattr(name) {
        return reply.error(error);
    }
    let (ino, name) = (adapter.numbers.ino(ino), name.as_bytes().to_vec());
    adapter.xattr(request, Call::GetXattr { ino, name }, size, reply);
}

pub(crate) fn remove(
    adapter: &Adapter,
    request: &Request,
    ino: INodeNo,
    name: &OsStr,
    reply: ReplyEmpty,
) {
    if let Err(error) = check_xattr(name) {
        return reply.error(error);
    }
    let (ino, name) = (adapter.numbers.ino(ino), name.as_bytes().to_vec());
    adapter.empty(request, Call::RemoveXattr { ino, name }, reply);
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
