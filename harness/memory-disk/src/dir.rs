//! The handles of one boot on a directory and its files.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use polyfs_disk::encryption::{FileCipher, StoreCipher};
use polyfs_disk::{Dir, Disk, DiskError, OpenMode, Space};

use crate::latency::{DiskOperation, Usage};
use crate::media::{FileId, Media};

/// What O_DIRECT asks of offsets, lengths and buffers, in bytes.
const DIRECT_ALIGNMENT: usize = 4096;

/// The disk's state, and what to do when the power fails in the middle of an operation.
pub struct Device {
    pub media: Mutex<Media>,
    pub on_power_loss: Mutex<Option<PowerLossHook>>,
    /// The operations since a lane last took them.
    pub usage: Mutex<Usage>,
}

pub type PowerLossHook = Arc<dyn Fn() + Send + Sync>;

impl fmt::Debug for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Device")
    }
}

impl Device {
    pub fn new(media: Media) -> Arc<Self> {
        Arc::new(Self {
            media: Mutex::new(media),
            on_power_loss: Mutex::default(),
            usage: Mutex::default(),
        })
    }

    /// Begins the next boot, and returns its directory.
    pub fn boot(self: &Arc<Self>, cipher: Option<StoreCipher>) -> MemoryDir {
        let mut media = self.media.lock();
        media.boot += 1;
        (media.in_use, media.powered, media.cipher) = (true, true, cipher);
        MemoryDir {
            device: Arc::clone(self),
            boot: media.boot,
        }
    }

    /// As [`Self::operate`], for a change. If the boot ends with it, it is left unsynced.
    fn change(
        &self,
        boot: u64,
        change: impl FnOnce(&mut Media) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        self.operate(boot, |media| {
            let result = change(media);
            media.count_operation().and(result)
        })
    }

    /// Runs an operation of the boot `boot`; kills the machine afterwards if the power failed in it.
    fn operate<T>(
        &self,
        boot: u64,
        operation: impl FnOnce(&mut Media) -> Result<T, DiskError>,
    ) -> Result<T, DiskError> {
        let (result, failed) = {
            let mut media = self.media.lock();
            if !media.is_of_boot(boot) {
                return Err(DiskError::PowerLost);
            }
            let result = operation(&mut media);
            (result, !media.is_of_boot(boot))
        };
        if failed {
            // Outside the lock: the hook cuts this disk's power again and drops whoever holds its handles.
            let hook = self.on_power_loss.lock().clone();
            if let Some(hook) = hook {
                hook();
            }
        }
        result
    }
}

/// The data directory of one boot of a machine. Cheap to clone.
#[derive(Clone, Debug)]
pub struct MemoryDir {
    pub(crate) device: Arc<Device>,
    boot: u64,
}

/// One open file, of one boot.
#[derive(Debug)]
pub struct MemoryDisk {
    device: Arc<Device>,
    boot: u64,
    file: FileId,
    direct: bool,
    /// Its reads count as misses of the page cache. That is so for the database in every second boot.
    is_cold: bool,
    /// It holds file data.
    is_data: bool,
    cipher: FileCipher,
}

fn assert_plain(name: &str) {
    assert!(
        !name.is_empty() && !name.contains('/') && !name.starts_with('.'),
        "names in a data directory are plain and not hidden: {name:?}"
    );
}

impl Dir for MemoryDir {
    type Disk = MemoryDisk;

    fn open(&self, name: &str, mode: OpenMode) -> Result<MemoryDisk, DiskError> {
        assert_plain(name);
        let file = self
            .device
            .operate(self.boot, |media| media.open(name, mode.create))?;
        Ok(MemoryDisk {
            device: Arc::clone(&self.device),
            boot: self.boot,
            file,
            direct: mode.direct,
            is_cold: name == "state.redb" && self.boot.is_multiple_of(2),
            is_data: name.starts_with("data-"),
            cipher: FileCipher::new(self.device.media.lock().cipher.as_ref(), name),
        })
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        self.device.operate(self.boot, |media| Ok(media.list()))
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        assert_plain(to);
        self.device
            .change(self.boot, |media| media.rename(from, to))
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        self.device.change(self.boot, |media| media.remove(name))
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.device.usage.lock().count(DiskOperation::Sync);
        self.device.operate(self.boot, |media| {
            media.count_operation()?;
            media.sync_names()
        })
    }

    fn is_encrypted(&self) -> bool {
        self.device.media.lock().cipher.is_some()
    }

    fn can_punch(&self) -> bool {
        !self.device.media.lock().faults.cannot_punch
    }

    fn headroom_bytes(&self) -> u64 {
        self.device.media.lock().faults.headroom_bytes
    }

    fn space(&self) -> Result<Space, DiskError> {
        self.device.operate(self.boot, |media| Ok(media.space()))
    }
}

impl MemoryDisk {
    fn operate<T>(
        &self,
        operation: impl FnOnce(&mut Media, FileId) -> Result<T, DiskError>,
    ) -> Result<T, DiskError> {
        self.device
            .operate(self.boot, |media| operation(media, self.file))
    }

    fn change(
        &self,
        change: impl FnOnce(&mut Media, FileId) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        self.device
            .change(self.boot, |media| change(media, self.file))
    }

    fn count_if_data(&self, operation: DiskOperation) {
        if self.is_data {
            self.device.usage.lock().count(operation);
        }
    }

    /// Production falls back silently where O_DIRECT refuses, so an unaligned access would be found there only on
    /// some filesystems: found here always.
    fn assert_aligned(&self, offset: u64, memory: &[u8]) {
        assert!(
            !self.direct
                || (offset.is_multiple_of(DIRECT_ALIGNMENT as u64)
                    && memory.len().is_multiple_of(DIRECT_ALIGNMENT)
                    && memory.as_ptr().align_offset(DIRECT_ALIGNMENT) == 0),
            "direct access is aligned: {} bytes at {offset} from {:p}",
            memory.len(),
            memory.as_ptr()
        );
    }
}

impl Disk for MemoryDisk {
    fn len(&self) -> Result<u64, DiskError> {
        self.operate(|media, file| Ok(media.len(file)))
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        self.assert_aligned(offset, buffer);
        self.count_if_data(DiskOperation::DataRead);
        self.cipher.read(offset, buffer, &|offset, buffer| {
            self.assert_aligned(offset, buffer);
            self.operate(|media, file| {
                media.direct_read_bytes += if self.direct { buffer.len() } else { 0 };
                media.read(file, offset, buffer)
            })
        })
    }

    /// The reads of a slow data disk miss the page cache too.
    fn is_at_hand(&self, _: u64, _: u64) -> bool {
        let faults = &self.device.media.lock().faults;
        let is_slow = self.is_data && faults.latencies.is_slow(DiskOperation::DataRead);
        !(self.is_cold || faults.is_cache_cold || is_slow)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.assert_aligned(offset, bytes);
        self.count_if_data(DiskOperation::DataWrite);
        self.cipher.write(offset, bytes, &|stored| {
            self.assert_aligned(offset, stored);
            self.change(|media, id| {
                let file = media.file(id);
                file.bytes_written += stored.len();
                file.cached_writes += u64::from(!self.direct);
                media.write(id, offset, stored)
            })
        })
    }

    fn sync_data(&self) -> Result<(), DiskError> {
        self.device.usage.lock().count(DiskOperation::Sync);
        self.count_if_data(DiskOperation::DataWrite);
        self.operate(|media, file| {
            media.count_operation()?;
            media.sync_file(file)
        })
    }

    fn set_len(&self, bytes: u64) -> Result<(), DiskError> {
        self.count_if_data(DiskOperation::DataWrite);
        self.change(|media, file| media.set_len(file, bytes))
    }

    fn allocate(&self, offset: u64, bytes: u64) -> Result<(), DiskError> {
        self.count_if_data(DiskOperation::DataWrite);
        self.change(|media, file| media.allocate(file, offset, bytes))
    }

    fn punch(&self, offset: u64, bytes: u64) -> Result<(), DiskError> {
        self.count_if_data(DiskOperation::DataWrite);
        self.change(|media, file| media.punch(file, offset, bytes))
    }
}

impl Drop for MemoryDisk {
    fn drop(&mut self) {
        let mut media = self.device.media.lock();
        if media.is_of_boot(self.boot) {
            media.close(self.file);
        }
    }
}
