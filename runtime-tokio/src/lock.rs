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
    files: Vec<File>,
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

/// Locks the data directory `path`, which exists, and its database directory against other processes (flock: a crash frees it).
///
/// # Errors
/// When another process holds it, or the lock file can't be created.
pub fn lock_data_dir(path: &Path) -> Result<Lock, LockError> {
    lock(&path.join(LOCK_FILE), path)?.with_database_of(path)
}

impl Lock {
    /// Locks the current database directory of the locked directory `data`, to which a copy of `data` would link too.
    ///
    /// # Errors
    /// As [`lock_data_dir`].
    pub fn with_database_of(mut self, data: &Path) -> Result<Self, LockError> {
        self.files.truncate(1);
        if let Some(dir) = crate::database_dir::linked(data).filter(|dir| dir.is_dir()) {
            self.files.extend(lock(&dir.join(LOCK_FILE), &dir)?.files);
        }
        Ok(self)
    }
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
        Ok(()) => Ok(Lock { files: vec![file] }),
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
    let mut files = Vec::new();
    for dir in [Some(path.to_owned()), crate::database_dir::linked(path)]
        .into_iter()
        .flatten()
    {
        match options.open(dir.join(LOCK_FILE)) {
            Ok(file) => files.push(file),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(TryLockError::Error(error)),
        }
    }
    files.iter().try_for_each(File::try_lock_shared)?;
    Ok((!files.is_empty()).then_some(Lock { files }))
}
