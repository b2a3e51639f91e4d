//! The files in which a node records the failures of its disk.
//!
//! `retired` names damaged replicas, whose IDs must never be used again (P1). `POISON` records a failed sync: nothing
//! is trusted until it is verified. `suspect` names the replicas that were then verified, but must still be replaced
//! (P10). `torn` records that the log may have lost its tail, which has since been truncated.

use polyfs_schema::codec::DecodeError;
pub use polyfs_schema::node::Marked;
use polyfs_schema::stored::Stored;
use polyfs_store::disk::{Dir, DiskError};
use thiserror::Error;

use crate::checksummed_file;

const RETIRED: &str = "retired";
const SUSPECT: &str = "suspect";
const POISON: &str = "POISON";
const TORN: &str = "torn";

/// A mark on replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    /// They never serve again.
    Retired,
    /// A sync failed under them. They were verified, and serve until they are replaced.
    Suspect,
}

impl Mark {
    const fn file(self) -> &'static str {
        match self {
            Self::Retired => RETIRED,
            Self::Suspect => SUSPECT,
        }
    }
}

/// Why a mark cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MarkError {
    /// The disk failed.
    #[error("the file {RETIRED}, {SUSPECT} or {POISON}: {0}")]
    Disk(#[from] DiskError),
    /// The file is damaged, so it is unknown which replicas may serve.
    #[error(
        "the file {RETIRED} is damaged ({0}); keep the directory, and restart with an empty one to rebuild from the other nodes"
    )]
    Damaged(DecodeError),
    /// A newer release wrote the file.
    #[error("the data directory was used by a newer polyfs ({0})")]
    Newer(DecodeError),
}

impl From<DecodeError> for MarkError {
    fn from(error: DecodeError) -> Self {
        match error {
            DecodeError::Newer { .. } => Self::Newer(error),
            DecodeError::Invalid(_) | DecodeError::Trailing(..) => Self::Damaged(error),
        }
    }
}

/// Reads the retired replicas. A missing file means none.
///
/// # Errors
/// As [`MarkError`].
pub fn retired(dir: &impl Dir) -> Result<Marked, MarkError> {
    read(dir, Mark::Retired)
}

/// Reads the suspect replicas, and why the store is poisoned, if it is. A damaged list poisons the store, since it may
/// have named any replica.
///
/// # Errors
/// As [`MarkError`], except for a damaged list.
pub(crate) fn read_suspects(dir: &impl Dir) -> Result<(Marked, Option<String>), MarkError> {
    let poison = poison(dir)?;
    match read(dir, Mark::Suspect) {
        Err(MarkError::Damaged(error)) => {
            let why = poison.unwrap_or_else(|| format!("the file {SUSPECT} is damaged: {error}"));
            Ok((Marked::new(), Some(why)))
        }
        suspect => Ok((suspect?, poison)),
    }
}

fn read(dir: &impl Dir, mark: Mark) -> Result<Marked, MarkError> {
    let Some(bytes) = checksummed_file::read(dir, mark.file())? else {
        return Ok(Marked::new());
    };
    Ok(Stored::from_stored(&bytes?)?)
}

/// Durably writes the replicas that have a mark.
///
/// # Errors
/// When the disk fails.
pub fn write(dir: &impl Dir, mark: Mark, marked: &Marked) -> Result<(), DiskError> {
    let bytes = marked.to_stored();
    checksummed_file::write(dir, mark.file(), &bytes)
}

/// Why the store is poisoned, if it is. A damaged POISON file counts, since a failing disk wrote it.
///
/// # Errors
/// When the disk fails.
fn poison(dir: &impl Dir) -> Result<Option<String>, DiskError> {
    let names = dir.list()?;
    if !names
        .iter()
        .any(|name| name.strip_suffix(".new").unwrap_or(name) == POISON)
    {
        return Ok(None);
    }
    let why = checksummed_file::read(dir, POISON)?.and_then(Result::ok);
    let why = why.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    Ok(Some(why.unwrap_or_else(|| "a sync failed".into())))
}

/// Tries to record a failed sync.
///
/// # Errors
/// When the disk fails.
pub fn write_poison(dir: &impl Dir, why: &str) -> Result<(), DiskError> {
    checksummed_file::write(dir, POISON, why.as_bytes())
}

/// Removes the POISON file after everything was verified.
///
/// # Errors
/// When the disk fails.
pub fn clear_poison(dir: &impl Dir) -> Result<(), DiskError> {
    checksummed_file::remove(dir, &format!("{POISON}.new"))?;
    checksummed_file::remove(dir, POISON)
}

/// Whether an earlier start truncated a torn log tail, and ended before its replicas had recovered the entries that
/// they may have acknowledged.
///
/// # Errors
/// When the disk fails.
pub(crate) fn is_torn(dir: &impl Dir) -> Result<bool, DiskError> {
    Ok(dir.list()?.iter().any(|name| name == TORN))
}

/// Records a torn tail, before it is truncated.
///
/// # Errors
/// When the disk fails.
pub(crate) fn write_torn(dir: &impl Dir) -> Result<(), DiskError> {
    checksummed_file::write(dir, TORN, b"the log's torn tail was truncated")
}

/// Removes the mark of a torn tail.
///
/// # Errors
/// When the disk fails.
pub fn clear_torn(dir: &impl Dir) -> Result<(), DiskError> {
    checksummed_file::remove(dir, TORN)
}
