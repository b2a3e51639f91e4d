//! The errors of all backup commands.

use std::io;

use polyfs_schema::ids::ClusterId;
use polyfs_transfer::EntryPath;
use thiserror::Error;

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// Why a command failed. None of these leaves a finished backup in a worse state.
#[derive(Debug, Error)]
pub enum Error {
    /// The target failed at this action.
    #[error("cannot {0}: {1}")]
    Target(String, #[source] io::Error),
    /// The target has no key file.
    #[error("it holds no backups; check the path, and that the disk is mounted")]
    NotARepository,
    /// The target has no key file, but other files.
    #[error("it is neither empty nor a backup repository; name a new directory or prefix")]
    NotEmpty,
    /// The key file is intact, and the passphrase does not open it.
    #[error(
        "wrong passphrase; use that of the first backup on this target, unless it was changed since"
    )]
    WrongPassphrase,
    /// A later release wrote the repository.
    #[error("its format is newer than this program; upgrade PolyFS")]
    NewerFormat,
    /// Neither copy of the key is intact.
    #[error("key and key.bak are damaged or missing; restore one from a copy of the repository")]
    KeyLost,
    /// This file of the repository fails verification.
    #[error("{0} is damaged; `polyfs backup verify TARGET` shows which backups are intact")]
    Damaged(String),
    /// This file of the repository does not exist.
    #[error("{0} is missing; `polyfs backup verify TARGET` shows which backups are intact")]
    Missing(String),
    /// The manifest of this backup is damaged, so the packs that it needs are unknown.
    #[error(
        "the manifest of backup {0} is damaged; to give that backup up, run `polyfs backup prune TARGET --backup {0}`"
    )]
    DamagedManifest(String),
    /// Another cluster owns the repository.
    #[error(
        "the repository belongs to another cluster, {0}; use another target, or run `polyfs backup create VOLUME TARGET --take-over` if this cluster replaces that one"
    )]
    OtherCluster(ClusterId),
    /// This record of the owner fails verification.
    #[error(
        "{0} is damaged, so the repository's cluster is unknown; run `polyfs backup verify TARGET --repair`, or `polyfs backup create VOLUME TARGET --take-over`"
    )]
    DamagedOwner(String),
    /// A pack of the new backup went away before its manifest was written.
    #[error("{0} was removed or found damaged during the backup; run the command again")]
    PackWithdrawn(String),
    /// No backup matches this description.
    #[error("there is no backup{0}; see `polyfs backup list TARGET`")]
    NoBackup(String),
    /// The repository has backups of these volumes, and none was chosen.
    #[error("it has backups of several volumes ({}); choose one with --volume or --backup", .0.join(", "))]
    SeveralVolumes(Vec<String>),
    /// The backup lacks the path to restore.
    #[error("the backup has no {0}; give a path from the volume's root")]
    NoSuchPath(EntryPath),
    /// The snapshot cannot supply this path.
    #[error("cannot read {0}: {1}")]
    Source(EntryPath, #[source] io::Error),
    /// The index outgrew memory, and cannot be stored.
    #[error("cannot use a temporary file: {0}; set TMPDIR to a directory with free space")]
    TemporaryFile(#[source] io::Error),
    /// The destination of a restore failed.
    #[error(transparent)]
    Destination(#[from] polyfs_transfer::Error),
    /// The target works, but cannot read this file of the repository.
    #[error("{0} is unreadable: {1}")]
    Unreadable(String, #[source] io::Error),
    /// This backup cannot be removed.
    #[error("backup {0} is pinned; run `polyfs backup unpin TARGET {0}` first")]
    Pinned(String),
}

impl Error {
    /// Whether stored bytes are wrong, gone or unreadable, although the target works.
    #[must_use]
    pub const fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::KeyLost
                | Self::Damaged(_)
                | Self::Missing(_)
                | Self::Unreadable(..)
                | Self::DamagedManifest(_)
                | Self::DamagedOwner(_)
        )
    }
}

/// `None` for damage.
pub(crate) fn unless_damaged<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is_damage() => Ok(None),
        result => result.map(Some),
    }
}
