//! Filesystems that appear in no mount table, and end with their last descriptor.

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};

/// Creates a filesystem of this type, and returns its root. Needs CAP_SYS_ADMIN.
#[expect(unsafe_code, reason = "fsopen(2) has no safe wrapper in std or nix")]
pub(crate) fn mount(kind: &CStr, options: &[(&CStr, &str)]) -> io::Result<OwnedFd> {
    // FSOPEN_CLOEXEC, FSMOUNT_CLOEXEC, FSCONFIG_SET_STRING and FSCONFIG_CMD_CREATE of linux/mount.h.
    const CLOEXEC: libc::c_uint = 1;
    const SET: libc::c_uint = 1;
    const CREATE: libc::c_uint = 6;
    let null = std::ptr::null::<u8>();
    // SAFETY: every non-null pointer is to a C string that outlives its call, and both descriptors are new.
    unsafe {
        let fd = checked(libc::syscall(libc::SYS_fsopen, kind.as_ptr(), CLOEXEC))?;
        let _context = OwnedFd::from_raw_fd(fd);
        for (key, value) in options {
            let value = CString::new(*value)?;
            let (key, value) = (key.as_ptr(), value.as_ptr());
            checked(libc::syscall(libc::SYS_fsconfig, fd, SET, key, value, 0))?;
        }
        checked(libc::syscall(libc::SYS_fsconfig, fd, CREATE, null, null, 0))?;
        let root = checked(libc::syscall(libc::SYS_fsmount, fd, CLOEXEC, 0))?;
        Ok(OwnedFd::from_raw_fd(root))
    }
}

/// A FUSE connection whose INIT is still unread, and its root, which is a regular file.
pub(crate) fn fuse_file() -> io::Result<(File, OwnedFd)> {
    let device = File::options().read(true).write(true).open("/dev/fuse")?;
    let number = device.as_raw_fd().to_string();
    let options = [
        (c"fd", number.as_str()),
        (c"rootmode", "100600"),
        (c"user_id", "0"),
        (c"group_id", &nix::unistd::getgid().to_string()),
    ];
    Ok((device, mount(c"fuse", &options)?))
}

fn checked(result: libc::c_long) -> io::Result<i32> {
    let value = i32::try_from(result).ok().filter(|value| *value >= 0);
    value.ok_or_else(io::Error::last_os_error)
}
