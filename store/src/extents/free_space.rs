//! Measures free space consistently while it moves between the disk and the data files.
//!
//! While a file grows or is punched, the space in transit is free in neither place. A measurement at that moment would
//! be a whole growth step too low, and could make a node refuse writes for which it has space.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{RwLock, RwLockWriteGuard};

use crate::disk::DiskError;

/// Serialises the resizing of data files, and remembers the free space from before it.
#[derive(Debug, Default)]
pub(super) struct FreeSpace {
    resizing: RwLock<()>,
    last_bytes: AtomicU64,
}

impl FreeSpace {
    /// Measures the free space, or returns the last measurement during a resize, which may take long.
    pub(super) fn get(
        &self,
        measure: impl FnOnce() -> Result<u64, DiskError>,
    ) -> Result<u64, DiskError> {
        let Ok(_settled) = self.resizing.try_read() else {
            return Ok(self.last_bytes.load(Ordering::Acquire));
        };
        let bytes = measure()?;
        self.last_bytes.store(bytes, Ordering::Release);
        Ok(bytes)
    }

    /// Waits for other resizes. Until the guard is dropped, [`Self::get`] returns what `measure` finds now.
    pub(super) fn resizing(
        &self,
        measure: impl FnOnce() -> Result<u64, DiskError>,
    ) -> RwLockWriteGuard<'_, ()> {
        // After an error the previous measurement stays.
        let _ = self.get(measure);
        let guard = self.resizing.write();
        guard.expect("nothing panics under this lock")
    }
}
