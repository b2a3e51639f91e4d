//! What OpenSSH's extensions reveal about the server's filesystem: its free space and its mount points.

use std::io::{self, ErrorKind};

use polyfs_mirror::Space;

use super::connection::Connection;
use crate::support::unless_refused;

/// A name that no file has, since the mirror reserves none like it and never creates it.
const ABSENT: &str = ".polyfs-mirror-absent-7f3c9a1e52d84b06";

/// Whether the server keeps files in a POSIX filesystem. Gateways to other storage lack these extensions.
pub(super) fn is_posix(c: &Connection) -> bool {
    c.has_extension("fsync@openssh.com") && c.has_extension("fstatvfs@openssh.com")
}

pub(super) fn space(c: &Connection, root: &str) -> io::Result<Option<Space>> {
    if !c.has_extension("statvfs@openssh.com") {
        return Ok(None);
    }
    let found = unless_refused(c.call(c.session.statvfs(root)))?;
    Ok(found.filter(|it| it.blocks > 0).map(|it| {
        let bytes = |blocks: u64| blocks.saturating_mul(it.fragment_size);
        Space::new(bytes(it.blocks_avail), bytes(it.blocks))
    }))
}

/// Whether two directories belong to different mounts, bind mounts included.
///
/// Linux compares the mounts of a rename before it looks for the file. So renaming a file that does not exist changes
/// nothing, and fails with ENOENT within a mount and with EXDEV, which the protocol calls a failure, across two.
pub(super) fn is_other_mount(c: &Connection, root: &str, dir: &str) -> io::Result<bool> {
    let error_into = |dir: &str| {
        let (from, to) = (format!("{root}/{ABSENT}"), format!("{dir}/{ABSENT}-2"));
        match c.extension("posix-rename@openssh.com", &[&from, &to]) {
            Err(error) if error.kind() == ErrorKind::NotConnected => Err(error),
            result => Ok(result.err().map(|error| error.kind())),
        }
    };
    Ok(is_posix(c)
        && error_into(dir)? == Some(ErrorKind::Other)
        && error_into(root)? == Some(ErrorKind::NotFound))
}
