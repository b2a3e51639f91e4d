//! The one table from what went wrong to error numbers.

use fuser::Errno;
use polyfs_schema::error::FsError;
use polyfs_schema::vfs::Outcome;

/// The number the kernel wants for an error.
pub(crate) fn errno(error: FsError) -> Errno {
    match error {
        FsError::NotFound => Errno::ENOENT,
        FsError::Exists => Errno::EEXIST,
        FsError::NotDirectory => Errno::ENOTDIR,
        FsError::IsDirectory => Errno::EISDIR,
        FsError::NotEmpty => Errno::ENOTEMPTY,
        FsError::Invalid => Errno::EINVAL,
        FsError::NameTooLong => Errno::ENAMETOOLONG,
        FsError::TooManyLinks => Errno::EMLINK,
        FsError::CrossVolume => Errno::EXDEV,
        FsError::NotPermitted => Errno::EPERM,
        FsError::Access => Errno::EACCES,
        FsError::ReadOnly => Errno::EROFS,
        FsError::TooLarge => Errno::EFBIG,
        FsError::NoSpace => Errno::ENOSPC,
        FsError::NoData => Errno::ENODATA,
        FsError::Range => Errno::ERANGE,
        FsError::TooBig => Errno::E2BIG,
        FsError::NoSuchAddress => Errno::ENXIO,
        FsError::WouldBlock => Errno::EAGAIN,
        FsError::Deadlock => Errno::EDEADLK,
        FsError::Interrupted => Errno::EINTR,
        FsError::Stale => Errno::ESTALE,
        FsError::QuotaExceeded => Errno::EDQUOT,
        FsError::BadHandle => Errno::EBADF,
        FsError::Loop => Errno::ELOOP,
        FsError::Unsupported => Errno::EOPNOTSUPP,
        FsError::Busy => Errno::EBUSY,
        FsError::Io => Errno::EIO,
    }
}

/// The symbolic name of an error's number, such as `ENOENT`.
pub(crate) fn name(error: FsError) -> String {
    format!("{:?}", nix::errno::Errno::from_raw(errno(error).code()))
}

/// The number for a call that failed, or for an outcome that does not belong to it.
pub(crate) fn failure(outcome: Outcome) -> Errno {
    match outcome {
        Err(error) => errno(error),
        Ok(reply) => {
            // The reply itself may hold file contents.
            let kind = std::mem::discriminant(&reply);
            tracing::error!(
                ?kind,
                "call failed with EIO: the reply's type does not match the call"
            );
            Errno::EIO
        }
    }
}
