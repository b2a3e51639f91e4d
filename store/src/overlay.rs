//! A copy-on-write view of a directory: changes stay in memory, and the directory is only read.
//!
//! Opening a store and replaying its log both write. Through this view they leave a stopped node's bytes as they are.

use std::sync::Arc;

use parking_lot::Mutex;
use polyfs_collections::SortedMap;

use crate::aligned::BLOCK_BYTES;
use crate::disk::{Dir, Disk, DiskError, OpenMode, Space};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// A directory whose changes stay in memory.
pub struct OverlayDir<K> {
    files: Mutex<SortedMap<String, Arc<Mutex<File<K>>>>>,
}

/// An open file of an [`OverlayDir`].
pub struct OverlayFile<K>(Arc<Mutex<File<K>>>);

struct File<K> {
    base: Option<K>,
    /// Bytes of `base` that show through; the rest reads as zeros.
    visible: u64,
    len: u64,
    /// Changed blocks, by offset.
    blocks: SortedMap<u64, Vec<u8>>,
}

fn index(bytes: u64) -> usize {
    usize::try_from(bytes).expect("it is within a buffer")
}

impl<K: Disk> OverlayDir<K> {
    /// Opens every file of `base`.
    ///
    /// # Errors
    /// When one cannot be opened.
    pub fn new(base: &impl Dir<Disk = K>) -> Result<Self, DiskError> {
        let mut files = SortedMap::new();
        for name in base.list()? {
            let disk = base.open(
                &name,
                OpenMode {
                    create: false,
                    direct: false,
                },
            )?;
            files.insert(name, File::shared(disk.len()?, Some(disk)));
        }
        let files = Mutex::new(files);
        Ok(Self { files })
    }
}

impl<K: Disk> Dir for OverlayDir<K> {
    type Disk = OverlayFile<K>;

    fn open(&self, name: &str, mode: OpenMode) -> Result<Self::Disk, DiskError> {
        let mut files = self.files.lock();
        if mode.create && !files.contains_key(name) {
            files.insert(name.into(), File::shared(0, None));
        }
        let file = files.get(name).cloned().map(OverlayFile);
        file.ok_or_else(|| DiskError::NotFound(name.into()))
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        Ok(self.files.lock().keys().cloned().collect())
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        let mut files = self.files.lock();
        let file = files
            .remove(from)
            .ok_or_else(|| DiskError::NotFound(from.into()))?;
        files.insert(to.into(), file);
        Ok(())
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        let removed = self.files.lock().remove(name).map(drop);
        removed.ok_or_else(|| DiskError::NotFound(name.into()))
    }

    fn sync(&self) -> Result<(), DiskError> {
        Ok(())
    }

    /// Never full, whatever the state of the real disk.
    fn space(&self) -> Result<Space, DiskError> {
        Ok(Space {
            free: 1 << 50,
            total: 1 << 50,
        })
    }
}

impl<K: Disk> File<K> {
    fn shared(len: u64, base: Option<K>) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self {
            base,
            visible: len,
            len,
            blocks: SortedMap::new(),
        }))
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        let end = offset + buffer.len() as u64;
        let (stored, zeros) = buffer.split_at_mut(index(self.visible.clamp(offset, end) - offset));
        if let Some(base) = self.base.as_ref().filter(|_| !stored.is_empty()) {
            base.read_at(offset, stored)?;
        }
        zeros.fill(0);
        for (start, block) in self.blocks.range(offset - offset % BLOCK..end) {
            let (from, to) = (offset.max(*start), end.min(start + BLOCK));
            let part = &block[index(from - start)..index(to - start)];
            buffer[index(from - offset)..][..part.len()].copy_from_slice(part);
        }
        Ok(())
    }
}

impl<K: Disk> Disk for OverlayFile<K> {
    fn len(&self) -> Result<u64, DiskError> {
        Ok(self.0.lock().len)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        let (file, end) = (self.0.lock(), offset.saturating_add(buffer.len() as u64));
        if end > file.len {
            return Err(DiskError::UnexpectedEnd(end));
        }
        file.read(offset, buffer)
    }

    fn write_at(&self, mut offset: u64, mut bytes: &[u8]) -> Result<(), DiskError> {
        let mut file = self.0.lock();
        while !bytes.is_empty() {
            let (start, within) = (offset - offset % BLOCK, index(offset % BLOCK));
            let (part, rest) = bytes.split_at(bytes.len().min(BLOCK_BYTES - within));
            let mut block = vec![0; BLOCK_BYTES];
            if part.len() < BLOCK_BYTES {
                file.read(start, &mut block)?;
            }
            block[within..][..part.len()].copy_from_slice(part);
            file.blocks.insert(start, block);
            (offset, bytes) = (offset + part.len() as u64, rest);
            file.len = file.len.max(offset);
        }
        Ok(())
    }

    fn sync_data(&self) -> Result<(), DiskError> {
        Ok(())
    }

    fn set_len(&self, bytes: u64) -> Result<(), DiskError> {
        let mut file = self.0.lock();
        (file.len, file.visible) = (bytes, file.visible.min(bytes));
        file.blocks.retain(|start, _| *start < bytes);
        if let Some(last) = file.blocks.get_mut(&(bytes - bytes % BLOCK)) {
            last[index(bytes % BLOCK)..].fill(0);
        }
        Ok(())
    }

    fn allocate(&self, offset: u64, bytes: u64) -> Result<(), DiskError> {
        let mut file = self.0.lock();
        file.len = file.len.max(offset + bytes);
        Ok(())
    }

    /// Behaves like a filesystem without holes.
    fn punch(&self, _: u64, _: u64) -> Result<(), DiskError> {
        Err(DiskError::Full)
    }
}

#[cfg(test)]
mod tests;
