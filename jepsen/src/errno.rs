//! What an error number of the kernel says of a call.
//!
//! Owns the difference between a call that failed and one that nobody knows the end of.

use nix::errno::Errno;
use polyfs_schema::error::FsError;

/// Why a call failed without having done anything; `None` when it may have been carried out, or may still be.
pub(crate) const fn failed(errno: Errno) -> Option<FsError> {
    Some(match errno {
        Errno::ENOENT => FsError::NotFound,
        Errno::EEXIST => FsError::Exists,
        Errno::ENOTDIR => FsError::NotDirectory,
        Errno::EISDIR => FsError::IsDirectory,
        Errno::ENOTEMPTY => FsError::NotEmpty,
        Errno::EINVAL => FsError::Invalid,
        Errno::ENAMETOOLONG => FsError::NameTooLong,
        Errno::EMLINK => FsError::TooManyLinks,
        Errno::EPERM => FsError::NotPermitted,
        Errno::EACCES => FsError::Access,
        Errno::EFBIG => FsError::TooLarge,
        Errno::ENODATA => FsError::NoData,
        Errno::ENXIO => FsError::NoSuchAddress,
        Errno::EAGAIN => FsError::WouldBlock,
        Errno::ESTALE => FsError::Stale,
        Errno::EBADF => FsError::BadHandle,
        Errno::ELOOP => FsError::Loop,
        _ => return None,
    })
}
