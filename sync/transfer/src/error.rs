//! The errors of a copy.

use std::io;

use polyfs_schema::error::FsError;
use thiserror::Error;

use crate::EntryPath;

/// Why a copy failed. The destination is then incomplete.
#[derive(Debug, Error)]
pub enum Error {
    /// The source cannot supply an entry.
    #[error("cannot read {0}: {1}")]
    Read(EntryPath, #[source] io::Error),
    /// The destination cannot store an entry.
    #[error("cannot write {0}: {1}")]
    Write(EntryPath, #[source] io::Error),
    /// A tar stream is damaged, truncated or unreadable at this offset.
    #[error("cannot read the archive at byte {0}: {1}")]
    Archive(u64, #[source] io::Error),
}

impl Error {
    /// The error that a volume returned, if that is the cause.
    pub fn of_volume(&self) -> Option<FsError> {
        let (Self::Read(_, cause) | Self::Write(_, cause) | Self::Archive(_, cause)) = self;
        cause.get_ref()?.downcast_ref().copied()
    }

    pub(crate) fn reading(path: &EntryPath) -> impl Fn(io::Error) -> Self {
        move |cause| Self::Read(path.clone(), cause)
    }

    pub(crate) fn writing(path: &EntryPath) -> impl Fn(io::Error) -> Self {
        move |cause| Self::Write(path.clone(), cause)
    }
}

/// An error about malformed input.
pub(crate) fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}
