//! One process per data directory, and per file of a waypoint's state.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// The name of the lock file in a data directory; names that begin with a dot are not listed by `Dir::list`.
const LOCK_FILE: &str = ".lock";

/// Holds a data directory or a file for this process until it is dropped or the process ends, however it ends.
#[derive(Debug)]
pub struct Lock {
    _file: File,
}

/// Why it could not be had.
#[derive(Debug, Error)]
pub enum LockError {
    /// Another process holds it.
    #[error("{0} is in use by another polyfs process; stop it, or choose another path")]
    InUse(PathBuf),
    /// The lock file can't be created or locked.
    #[error("cannot lock {path}; check that this user may write there")]
    Failed {
        /// What was to be locked.
        path: PathBuf,
        /// What the host said.
        source: io::Error,
    },
}

/// Locks the data directory `path`, which exists, against other processes (flock: a crash frees it).
///
/// # Errors
/// When another process holds it, or the lock file can't be created.
pub fn lock_data_dir(path: &Path) -> Result<Lock, LockError> {
    lock(&path.join(LOCK_FILE), path)
}

/// Locks a file, which need not exist, in the same way. The lock is a file beside it: it may itself be replaced.
///
/// # Errors
/// When another process holds it, or the lock file can't be created.
pub fn lock_file(path: &Path) -> Result<Lock, LockError> {
    let name = path.file_name().unwrap_or_default();
    lock(
        &path.with_file_name(format!(".{}{LOCK_FILE}", name.display())),
        path,
    )
}

fn lock(by: &Path, path: &Path) -> Result<Lock, LockError> {
    let failed = |source| LockError::Failed {
        path: path.to_owned(),
        source,
    };
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600)
        // A pipe in its place would wait for a reader for ever.
        .custom_flags(libc::O_NONBLOCK)
        .open(by)
        .map_err(failed)?;
    match file.try_lock() {
        Ok(()) => Ok(Lock { _file: file }),
        Err(TryLockError::WouldBlock) => Err(LockError::InUse(path.to_owned())),
        Err(TryLockError::Error(source)) => Err(failed(source)),
    }
}

/// Keeps nodes off a data directory without writing to it. `None` if it has no lock file, so that no node runs on it.
///
/// # Errors
/// When a node runs on it, or the lock file can't be opened.
pub fn lock_data_dir_shared(path: &Path) -> Result<Option<Lock>, TryLockError> {
    let mut options = OpenOptions::new();
    options.read(true).custom_flags(libc::O_NONBLOCK);
    match options.open(path.join(LOCK_FILE)) {
        Ok(file) => file.try_lock_shared().map(|()| Some(Lock { _file: file })),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(TryLockError::Error(error)),
    }
}
