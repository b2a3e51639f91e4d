//! A data directory whose files are opened `O_RDONLY`, so that it cannot be changed and may be on a read-only filesystem.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use polyfs_store::disk::{Dir, Disk, DiskError, OpenMode, Space};
use polyfs_store::encryption::{FileCipher, StoreCipher};

use crate::database_dir;
use crate::errno::disk_error;

/// See the module.
#[derive(Clone, Debug)]
pub struct ReadOnlyDir(PathBuf, Option<StoreCipher>);

/// A file of a [`ReadOnlyDir`].
#[derive(Debug)]
pub struct ReadOnlyFile {
    /// `None` for a data file, which is opened for each read: a node may have more of them than descriptors.
    file: Option<File>,
    path: PathBuf,
    name: String,
    cipher: FileCipher,
}

fn refuse<T>() -> Result<T, DiskError> {
    Err(DiskError::Failed(
        "the data directory is opened read-only".into(),
    ))
}

impl ReadOnlyDir {
    /// The directory at `path`.
    #[must_use]
    pub fn new(path: &Path) -> Self {
        Self(path.to_owned(), None)
    }

    /// Decrypts the store's files.
    #[must_use]
    pub fn with_cipher(self, cipher: Option<StoreCipher>) -> Self {
        Self(self.0, cipher)
    }

    fn path_of(&self, name: &str) -> PathBuf {
        let database = database_dir::linked(&self.0).filter(|_| database_dir::holds(name));
        database.as_ref().unwrap_or(&self.0).join(name)
    }
}

impl Dir for ReadOnlyDir {
    type Disk = ReadOnlyFile;

    fn open(&self, name: &str, _: OpenMode) -> Result<ReadOnlyFile, DiskError> {
        let path = self.path_of(name);
        let file = File::open(&path).map_err(|error| disk_error(&error, name, 0))?;
        let file = (!name.starts_with("data-")).then_some(file);
        Ok(ReadOnlyFile {
            file,
            path,
            name: name.to_owned(),
            cipher: FileCipher::new(self.1.as_ref(), name),
        })
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        let failed = |error| disk_error(&error, &self.0.display().to_string(), 0);
        let mut names = Vec::new();
        for dir in database_dir::linked(&self.0).iter().chain([&self.0]) {
            for entry in fs::read_dir(dir).map_err(failed)? {
                names.extend(entry.map_err(failed)?.file_name().into_string());
            }
        }
        names.retain(|name| !name.starts_with('.') && self.path_of(name).is_file());
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }

    fn rename(&self, _: &str, _: &str) -> Result<(), DiskError> {
        refuse()
    }

    fn remove(&self, _: &str) -> Result<(), DiskError> {
        refuse()
    }

    fn sync(&self) -> Result<(), DiskError> {
        refuse()
    }

    fn is_encrypted(&self) -> bool {
        self.1.is_some()
    }

    fn space(&self) -> Result<Space, DiskError> {
        refuse()
    }
}

impl Disk for ReadOnlyFile {
    fn len(&self) -> Result<u64, DiskError> {
        let len = self.path.metadata().map(|metadata| metadata.len());
        len.map_err(|error| disk_error(&error, &self.name, 0))
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        self.cipher.read(offset, buffer, &|offset, buffer| {
            let read = match &self.file {
                Some(file) => file.read_exact_at(buffer, offset),
                None => File::open(&self.path).and_then(|file| file.read_exact_at(buffer, offset)),
            };
            read.map_err(|error| disk_error(&error, &self.name, offset))
        })
    }

    fn write_at(&self, _: u64, _: &[u8]) -> Result<(), DiskError> {
        refuse()
    }

    fn sync_data(&self) -> Result<(), DiskError> {
        refuse()
    }

    fn set_len(&self, _: u64) -> Result<(), DiskError> {
        refuse()
    }

    fn allocate(&self, _: u64, _: u64) -> Result<(), DiskError> {
        refuse()
    }

    fn punch(&self, _: u64, _: u64) -> Result<(), DiskError> {
        refuse()
    }
}
