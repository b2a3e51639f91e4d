//! Recognises mount points. Device numbers do not show a bind mount from the same filesystem.

use std::fs::File;

use rustix::{
    fs::{AtFlags, StatxAttributes, StatxFlags, renameat, statx},
    io::Errno,
};

/// Whether two open directories belong to different mounts.
///
/// Linux compares the mounts of a rename first, and then refuses `.` as a name, so this changes nothing.
pub(super) fn differ(one: &File, other: &File) -> bool {
    renameat(one, ".", other, ".") == Err(Errno::XDEV)
}

/// Whether something is mounted on a name. Before Linux 5.8 this knows only directories.
pub(super) fn is_mount_point(dir: &File, name: &[u8]) -> bool {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;
    match statx(dir, name, flags, StatxFlags::empty()) {
        Ok(it) if it.stx_attributes_mask.contains(StatxAttributes::MOUNT_ROOT) => {
            it.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)
        }
        _ => super::open_at(dir, name, super::DIRECTORY_HANDLE)
            .is_ok_and(|child| differ(dir, &child)),
    }
}
