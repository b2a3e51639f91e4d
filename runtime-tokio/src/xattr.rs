//! Sets extended attributes on the host's files.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd};

/// Sets an attribute of the entry `file` of a directory, without following a symlink. Needs `/proc`.
///
/// # Errors
/// Those of lsetxattr(2).
#[expect(
    unsafe_code,
    reason = "neither the standard library nor nix has lsetxattr"
)]
pub fn set_xattr_at(dir: BorrowedFd<'_>, file: &[u8], name: &[u8], value: &[u8]) -> io::Result<()> {
    let parent = format!("/proc/self/fd/{}/", dir.as_raw_fd());
    let (path, name) = (
        CString::new([parent.as_bytes(), file].concat())?,
        CString::new(name)?,
    );
    // SAFETY: both strings end with NUL, `value` is valid for its length, and all three outlive the call.
    match unsafe {
        libc::lsetxattr(
            path.as_ptr(),
            name.as_ptr(),
            value.as_ptr().cast(),
            value.len(),
            0,
        )
    } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
