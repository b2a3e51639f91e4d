//! Keeps the most recently used data files open.
//!
//! A file with unsynced writes is never closed, because a later descriptor might not report their failure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::data_file::DataFile;

/// Each takes two descriptors. Every thread may hold one more file. Unit tests close files all the time.
pub(super) const OPEN_FILES_MAX: usize = if cfg!(test) { 4 } else { 128 };

#[derive(Debug)]
pub(super) struct OpenFiles<F> {
    /// Each with the value of `uses` at its last use.
    files: BTreeMap<u32, (Arc<DataFile<F>>, u64)>,
    uses: u64,
}

impl<F> OpenFiles<F> {
    pub(super) const fn new() -> Self {
        Self {
            files: BTreeMap::new(),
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
        self.close_excess();
        file
    }

    /// Returns false if too many files stay open, since they are in use or unsynced.
    pub(super) fn close_excess(&mut self) -> bool {
        while self.files.len() > OPEN_FILES_MAX {
            let idle = self.files.iter_mut().filter_map(|(number, (file, used))| {
                let is_dirty = Arc::get_mut(file)?.dirty.load(Ordering::Acquire);
                (!is_dirty).then_some((*used, *number))
            });
            let Some((_, oldest)) = idle.min() else {
                return false;
            };
            self.files.remove(&oldest);
        }
        true
    }
}
