//! Keeps the most recently used data files open.
//!
//! A file with unsynced writes is never closed, because a later descriptor might not report their failure.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use polyfs_collections::SortedMap;

use super::data_file::DataFile;

/// Each takes two descriptors. Every thread may hold one more file. Unit tests close files all the time.
pub(super) const OPEN_FILES_MAX: usize = if cfg!(test) { 4 } else { 128 };

#[derive(Debug)]
pub(super) struct OpenFiles<F> {
    /// Each with the value of `uses` at its last use.
    files: SortedMap<u32, (Arc<DataFile<F>>, u64)>,
    uses: u64,
}

impl<F> OpenFiles<F> {
    pub(super) const fn new() -> Self {
        Self {
            files: SortedMap::new(),
            uses: 0,
        }
    }

    pub(super) fn numbers(&self) -> Vec<u32> {
        self.files.keys().copied().collect()
    }

    /// As [`Self::get`], but does not count as a use.
    pub(super) fn peek(&self, number: u32) -> Option<Arc<DataFile<F>>> {
        Some(Arc::clone(&self.files.get(&number)?.0))
    }

    pub(super) fn get(&mut self, number: u32) -> Option<Arc<DataFile<F>>> {
        let (file, used) = self.files.get_mut(&number)?;
        self.uses += 1;
        *used = self.uses;
        Some(Arc::clone(file))
    }

    /// Adds a file, unless another thread has opened it meanwhile.
    pub(super) fn insert(&mut self, number: u32, file: DataFile<F>) -> Arc<DataFile<F>> {
        self.files
            .entry(number)
            .or_insert_with(|| (Arc::new(file), 0));
        let file = self.get(number).expect("it was just inserted");
        self.shrink_to(OPEN_FILES_MAX);
        file
    }

    /// Closes files until `count` are open. If that needs a sync, returns the least recently used unsynced file.
    pub(super) fn shrink_to(&mut self, count: usize) -> Option<Arc<DataFile<F>>> {
        while self.files.len() > count {
            let idle = self.files.iter_mut().filter_map(|(number, (file, used))| {
                let is_dirty = Arc::get_mut(file)?.dirty.load(Ordering::Acquire);
                Some((is_dirty, *used, *number))
            });
            let (is_dirty, _, oldest) = idle.min()?;
            if is_dirty {
                return self.peek(oldest);
            }
            self.files.remove(&oldest);
        }
        None
    }
}
