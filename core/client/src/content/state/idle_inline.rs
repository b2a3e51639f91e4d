//! Bounds the memory of the inline content that closed files keep with their leases.

use alloc::collections::VecDeque;

use polyfs_schema::place::Ino;

/// The files that have become idle with much inline content, oldest first. Some may have been opened or dropped since.
#[derive(Debug, Default)]
pub(in crate::content) struct IdleInline {
    files: VecDeque<(Ino, usize)>,
    bytes: usize,
}

impl IdleInline {
    pub(in crate::content) fn add(&mut self, ino: Ino, bytes: usize) {
        self.files.push_back((ino, bytes));
        self.bytes += bytes;
    }

    /// Removes the oldest file, if all together have more than `bytes_max`.
    pub(in crate::content) fn pop_above(&mut self, bytes_max: usize) -> Option<Ino> {
        let (ino, bytes) = self.files.pop_front_if(|_| self.bytes > bytes_max)?;
        self.bytes -= bytes;
        Some(ino)
    }
}
