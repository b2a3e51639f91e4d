//! The extended attributes of an open file.

use std::{
    fs::{File, Permissions},
    io::{self, ErrorKind},
    os::unix::fs::{MetadataExt, PermissionsExt},
};

use rustix::{
    fs::{XattrFlags, fgetxattr, flistxattr, flistxattr_query, fremovexattr, fsetxattr},
    io::Errno,
};

use crate::Xattrs;

/// Linux's limit for a value, and for the list of names.
const BYTES_MAX: usize = 64 << 10;

/// Leaves out what the filesystem or the user's rights do not show.
pub(super) fn read(file: &File) -> io::Result<Xattrs> {
    let mut xattrs = Xattrs::new();
    match flistxattr_query(file) {
        Ok(0) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => return Ok(xattrs),
        result => drop(result?),
    }
    let (mut names, mut value) = (vec![0_u8; BYTES_MAX], vec![0_u8; BYTES_MAX]);
    let length = flistxattr(file, &mut names[..])?;
    for name in names[..length]
        .split(|&byte| byte == 0)
        .filter(|it| !it.is_empty())
    {
        match fgetxattr(file, name, &mut value[..]) {
            Err(Errno::NODATA | Errno::OPNOTSUPP | Errno::PERM | Errno::ACCESS) => {}
            length => drop(xattrs.insert(name.to_vec(), value[..length?].to_vec())),
        }
    }
    Ok(xattrs)
}

pub(super) fn set(file: &File, name: &[u8], value: Option<&[u8]>) -> io::Result<()> {
    let attempt = || match value {
        Some(value) => fsetxattr(file, name, value, XattrFlags::empty()),
        None => fremovexattr(file, name),
    };
    let mut result = attempt();
    if result == Err(Errno::ACCESS) {
        // Even the owner needs write permission.
        let mode = file.metadata()?.mode() & 0o7777;
        if file
            .set_permissions(Permissions::from_mode(mode | 0o200))
            .is_ok()
        {
            result = attempt();
            file.set_permissions(Permissions::from_mode(mode))?;
        }
    }
    match result {
        Ok(()) | Err(Errno::NODATA) => Ok(()),
        // ext4 returns ENOSPC if the attributes exceed a block, and a user namespace EINVAL for an unmapped ID.
        Err(
            errno @ (Errno::OPNOTSUPP
            | Errno::NOSYS
            | Errno::PERM
            | Errno::ACCESS
            | Errno::INVAL
            | Errno::RANGE
            | Errno::TOOBIG
            | Errno::NOSPC),
        ) => Err(io::Error::new(
            ErrorKind::Unsupported,
            io::Error::from(errno),
        )),
        Err(errno) => Err(errno.into()),
    }
}
