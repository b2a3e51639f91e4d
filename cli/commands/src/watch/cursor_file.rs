//! The file of `polyfs watch --cursor`. It is replaced atomically, and only if it holds a cursor or nothing.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use polyfs_change_feed::{Batch, Cursor, CursorError, Event};
use tempfile::NamedTempFile;

/// Enough for 100,000 regions.
const BYTES_MAX: u64 = 4 << 20;
const TEMPORARY_PREFIX: &str = ".polyfs-cursor-";

pub(super) struct CursorFile {
    directory: PathBuf,
    name: OsString,
    saved: Option<Cursor>,
    /// Whether the feed has reported this file's own changes.
    is_watched: bool,
}

impl CursorFile {
    /// Reads the file if it exists, and checks that it can be replaced.
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        Self::read(path).with_context(|| format!("cannot use the cursor file {}", path.display()))
    }

    fn read(path: &Path) -> anyhow::Result<Self> {
        let (path, saved) = match fs::metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                (std::path::absolute(path)?, None)
            }
            metadata => {
                let metadata = metadata?;
                ensure!(metadata.is_file(), "it is not a regular file");
                let saved = match metadata.len() {
                    0 => Ok(None),
                    1..BYTES_MAX => String::from_utf8_lossy(&fs::read(path)?).parse().map(Some),
                    _ => Err(CursorError::Invalid),
                };
                let saved = saved.map_err(|error| {
                    anyhow!(
                        "{error}; check the path, or start with a new file and rescan the volume"
                    )
                })?;
                (fs::canonicalize(path)?, saved)
            }
        };
        let (directory, name) = path
            .parent()
            .zip(path.file_name())
            .context("it has no file name")?;
        let file = Self {
            directory: directory.into(),
            name: name.into(),
            saved,
            is_watched: false,
        };
        file.temporary()?;
        Ok(file)
    }

    pub(super) fn saved(&self) -> Option<Cursor> {
        self.saved.clone()
    }

    /// Saves the position after a batch.
    pub(super) fn advance(&mut self, batch: &Batch) -> anyhow::Result<()> {
        // If the file is in the watched volume, each save would otherwise cause another.
        let caused = batch
            .events
            .iter()
            .filter(|it| self.may_have_caused(it))
            .count();
        self.is_watched |= caused > 0;
        let is_echo = self.is_watched && caused == batch.events.len() && batch.rescan.is_none();
        if is_echo || self.saved.as_ref() == Some(&batch.cursor) {
            return Ok(());
        }
        let path = self.directory.join(&self.name);
        self.write(&path, &batch.cursor)
            .with_context(|| format!("cannot save the cursor file {}", path.display()))?;
        self.saved = Some(batch.cursor.clone());
        Ok(())
    }

    fn may_have_caused(&self, event: &Event) -> bool {
        let name = event
            .path
            .rsplit(|byte| *byte == b'/')
            .next()
            .unwrap_or_default();
        name == self.name.as_bytes() || name.starts_with(TEMPORARY_PREFIX.as_bytes())
    }

    fn temporary(&self) -> io::Result<NamedTempFile> {
        NamedTempFile::with_prefix_in(TEMPORARY_PREFIX, &self.directory)
    }

    fn write(&self, path: &Path, cursor: &Cursor) -> io::Result<()> {
        let mut file = self.temporary()?;
        file.write_all(format!("{cursor}\n").as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        File::open(&self.directory)?.sync_all()
    }
}
