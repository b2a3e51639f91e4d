//! The directory and file types of the simulated runtime.
//!
//! They lead to a machine's [`Drive`](super::Drive), or to the store's [`MemoryDir`] where a test copies and edits
//! single files. Both are behind one type, so that the node is compiled once for all tests.

use polyfs_store::disk::{Dir, Disk, DiskError, OpenMode, Space};
use polyfs_store::memory::{MemoryDir, MemoryDisk};

use super::{DriveDir, DriveFile};

#[derive(Clone)]
enum Backend<D, M> {
    Drive(D),
    Memory(M),
}

/// The data directory of one boot of a machine. Cheap to clone.
#[derive(Clone)]
pub struct SimDir(Backend<DriveDir, MemoryDir>);

/// One open file, of one boot.
pub struct SimDisk(Backend<DriveFile, MemoryDisk>);

impl SimDir {
    pub(super) fn on_drive(dir: DriveDir) -> Self {
        Self(Backend::Drive(dir))
    }
}

/// Faults, power cuts included, are then injected through the [`MemoryDir`], and its I/O is not in the trace.
impl From<MemoryDir> for SimDir {
    fn from(dir: MemoryDir) -> Self {
        Self(Backend::Memory(dir))
    }
}

impl Dir for SimDir {
    type Disk = SimDisk;

    fn open(&self, name: &str, mode: OpenMode) -> Result<SimDisk, DiskError> {
        Ok(SimDisk(match &self.0 {
            Backend::Drive(dir) => Backend::Drive(dir.open(name, mode)?),
            Backend::Memory(dir) => Backend::Memory(dir.open(name, mode)?),
        }))
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        match &self.0 {
            Backend::Drive(dir) => dir.list(),
            Backend::Memory(dir) => dir.list(),
        }
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        match &self.0 {
            Backend::Drive(dir) => dir.rename(from, to),
            Backend::Memory(dir) => dir.rename(from, to),
        }
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        match &self.0 {
            Backend::Drive(dir) => dir.remove(name),
            Backend::Memory(dir) => dir.remove(name),
        }
    }

    fn sync(&self) -> Result<(), DiskError> {
        match &self.0 {
            Backend::Drive(dir) => dir.sync(),
            Backend::Memory(dir) => dir.sync(),
        }
    }

    fn headroom_bytes(&self) -> u64 {
        match &self.0 {
            Backend::Drive(dir) => dir.headroom_bytes(),
            Backend::Memory(dir) => dir.headroom_bytes(),
        }
    }

    fn is_encrypted(&self) -> bool {
        match &self.0 {
            Backend::Drive(dir) => dir.is_encrypted(),
            Backend::Memory(dir) => dir.is_encrypted(),
        }
    }

    fn can_punch(&self) -> bool {
        match &self.0 {
            Backend::Drive(dir) => dir.can_punch(),
            Backend::Memory(dir) => dir.can_punch(),
        }
    }

    fn space(&self) -> Result<Space, DiskError> {
        match &self.0 {
            Backend::Drive(dir) => dir.space(),
            Backend::Memory(dir) => dir.space(),
        }
    }
}

impl Disk for SimDisk {
    fn len(&self) -> Result<u64, DiskError> {
        match &self.0 {
            Backend::Drive(file) => file.len(),
            Backend::Memory(file) => file.len(),
        }
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        match &self.0 {
            Backend::Drive(file) => file.read_at(offset, buffer),
            Backend::Memory(file) => file.read_at(offset, buffer),
        }
    }

    fn is_at_hand(&self, _: u64, _: u64) -> bool {
        !matches!(&self.0, Backend::Drive(file) if file.misses_cache())
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        match &self.0 {
            Backend::Drive(file) => file.write_at(offset, bytes),
            Backend::Memory(file) => file.write_at(offset, bytes),
        }
    }

    fn sync_data(&self) -> Result<(), DiskError> {
        match &self.0 {
            Backend::Drive(file) => file.sync_data(),
            Backend::Memory(file) => file.sync_data(),
        }
    }

    fn set_len(&self, bytes: u64) -> Result<(), DiskError> {
        match &self.0 {
            Backend::Drive(file) => file.set_len(bytes),
            Backend::Memory(file) => file.set_len(bytes),
        }
    }

    fn allocate(&self, offset: u64, bytes: u64) -> Result<(), DiskError> {
        match &self.0 {
            Backend::Drive(file) => file.allocate(offset, bytes),
            Backend::Memory(file) => file.allocate(offset, bytes),
        }
    }

    fn punch(&self, offset: u64, bytes: u64) -> Result<(), DiskError> {
        match &self.0 {
            Backend::Drive(file) => file.punch(offset, bytes),
            Backend::Memory(file) => file.punch(offset, bytes),
        }
    }
}
