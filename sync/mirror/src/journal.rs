//! Durable storage of the base.

use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use crate::{
    Base, Error,
    base::{Change, format},
};

/// Stores a mirror's base. `()` stores nothing.
pub trait Journal: Send {
    /// Makes `base` durable: either store [`Base::encode`], or append `delta` to what the last successful call stored.
    fn commit(&mut self, base: &Base, delta: &[u8]) -> io::Result<()>;
}

impl Journal for () {
    fn commit(&mut self, _: &Base, _: &[u8]) -> io::Result<()> {
        Ok(())
    }
}

/// A base and the journal that follows it.
pub(crate) struct State {
    base: Base,
    journal: Box<dyn Journal>,
    /// Changes whose commit failed.
    unsaved: Vec<Change>,
}

impl State {
    pub(crate) fn new(base: Base, journal: Box<dyn Journal>) -> Self {
        Self {
            base,
            journal,
            unsaved: Vec::new(),
        }
    }

    pub(crate) fn base(&self) -> &Base {
        &self.base
    }

    /// Changes the base without storing that, for a dry run.
    pub(crate) fn assume(&mut self, changes: Vec<Change>) {
        changes
            .into_iter()
            .for_each(|change| self.base.apply(change));
    }

    pub(crate) fn commit(&mut self, changes: Vec<Change>) -> Result<(), Error> {
        changes
            .iter()
            .for_each(|change| self.base.apply(change.clone()));
        self.unsaved.extend(changes);
        if !self.unsaved.is_empty() {
            let delta = format::append_frame(Vec::new(), self.unsaved.iter().cloned());
            self.journal
                .commit(&self.base, &delta)
                .map_err(Error::Journal)?;
            self.unsaved.clear();
        }
        Ok(())
    }
}

/// A file is compacted when it exceeds this many times the size of its base, plus a mebibyte.
const COMPACTION_FACTOR: usize = 4;

/// An append-only local file, compacted as it grows.
#[derive(Debug)]
pub struct FileJournal {
    path: PathBuf,
    /// `None` if the file is missing or may end in a torn frame, so that the next commit rewrites it.
    file: Option<File>,
    length: usize,
    compact_length: usize,
    /// Whether the file has the newest format version.
    is_newest: bool,
    _lock: File,
}

impl FileJournal {
    /// Locks and reads the file, creating its directory. Returns `ResourceBusy` if another process has it open.
    pub fn open(path: &Path) -> io::Result<(Self, Base)> {
        let path = std::path::absolute(path)?;
        fs::create_dir_all(path.parent().unwrap_or(&path))?;
        let lock = create(&path.with_added_extension("lock"))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => {
                let message = format!(
                    "{} is in use: this mirror is already running",
                    path.display()
                );
                io::Error::new(io::ErrorKind::ResourceBusy, message)
            }
            TryLockError::Error(error) => error,
        })?;
        let base = Self::load(&path)?;
        let mut journal = Self {
            path,
            file: None,
            length: 0,
            compact_length: 0,
            is_newest: false,
            _lock: lock,
        };
        // Compacting now keeps that cost out of the first change's latency.
        if !base.is_empty() {
            journal.rewrite(&base)?;
        }
        Ok((journal, base))
    }

    /// Reads the file without locking or changing it. A missing file is an empty base.
    pub fn load(path: &Path) -> io::Result<Base> {
        match fs::read(path).and_then(|bytes| format::decode(&bytes)) {
            Ok((base, _)) => Ok(base),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Base::default()),
            Err(error) => {
                let fix = "remove it to compare both sides afresh, which deletes nothing";
                Err(io::Error::new(
                    error.kind(),
                    format!("cannot read {}: {error}; {fix}", path.display()),
                ))
            }
        }
    }

    fn rewrite(&mut self, base: &Base) -> io::Result<()> {
        let (bytes, temporary) = (base.encode(), self.path.with_added_extension("new"));
        let mut file = create(&temporary)?;
        file.write_all(&bytes)?;
        file.sync_all()?;
        fs::rename(&temporary, &self.path)?;
        File::open(self.path.parent().unwrap_or(&self.path))?.sync_all()?;
        (self.file, self.length, self.compact_length) = (Some(file), bytes.len(), bytes.len());
        self.is_newest = is_newest(&bytes);
        Ok(())
    }
}

fn is_newest(encoded: &[u8]) -> bool {
    !Base::is_same_format(encoded, &Base::default().encode())
}

fn create(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)
}

impl Journal for FileJournal {
    fn commit(&mut self, base: &Base, delta: &[u8]) -> io::Result<()> {
        self.length += delta.len();
        let needs_upgrade = !self.is_newest && is_newest(&base.encode());
        match self.file.take().filter(|_| !needs_upgrade) {
            Some(mut file) if self.length < COMPACTION_FACTOR * self.compact_length + (1 << 20) => {
                file.write_all(delta)?;
                file.sync_data()?;
                self.file = Some(file);
                Ok(())
            }
            _ => self.rewrite(base),
        }
    }
}
