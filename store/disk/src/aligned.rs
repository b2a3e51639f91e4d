//! A byte buffer whose first byte lies at a block boundary, as O_DIRECT demands.
//!
//! The storage is allocated one block too large and used from its first aligned byte, so no unsafe code is needed.
//! Large buffers use huge pages if the host has them: each discontiguous page is a separate DMA segment, and 1 MiB has
//! 256 small ones.

use std::ops::{Deref, DerefMut};

use memmap2::{Advice, MmapMut};

/// The unit of direct I/O and of padding, in bytes: offsets, lengths and buffers are multiples of it.
pub const BLOCK_BYTES: usize = 4096;

/// Bytes of a huge page, on most machines.
const HUGE_BYTES: usize = 2 << 20;
/// From this capacity on a buffer asks for huge pages.
const LARGE_BYTES: usize = 512 << 10;

/// Zero-initialised memory.
#[derive(Debug)]
enum Storage {
    Heap(Vec<u8>),
    Mapped(MmapMut),
}

impl Storage {
    /// Allocates `capacity` bytes; also returns the offset of the first aligned byte.
    fn new(capacity: usize) -> (Self, usize) {
        let large = capacity >= LARGE_BYTES;
        let (storage, unit) = match large.then(|| Self::in_huge_pages(capacity)).flatten() {
            Some(mapped) => (Self::Mapped(mapped), HUGE_BYTES),
            None => (Self::Heap(vec![0; capacity + BLOCK_BYTES]), BLOCK_BYTES),
        };
        let start = storage.as_ptr().align_offset(unit);
        assert!(start < unit, "a byte pointer can be aligned");
        (storage, start)
    }

    /// `None` if the mapping fails. Without huge pages it is ordinary memory.
    fn in_huge_pages(capacity: usize) -> Option<MmapMut> {
        let whole = capacity.next_multiple_of(HUGE_BYTES);
        let mapped = MmapMut::map_anon(whole + HUGE_BYTES).ok()?;
        let _ = mapped.advise(Advice::HugePage);
        Some(mapped)
    }
}

impl Deref for Storage {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        match self {
            Self::Heap(bytes) => bytes,
            Self::Mapped(bytes) => bytes,
        }
    }
}

impl DerefMut for Storage {
    fn deref_mut(&mut self) -> &mut [u8] {
        match self {
            Self::Heap(bytes) => bytes,
            Self::Mapped(bytes) => bytes,
        }
    }
}

/// A growable buffer that begins at a multiple of [`BLOCK_BYTES`] in memory. Reused, it allocates nothing.
#[derive(Debug)]
pub struct AlignedBuffer {
    storage: Storage,
    capacity: usize,
    start: usize,
    len: usize,
}

impl AlignedBuffer {
    /// An empty buffer with room for `capacity` bytes.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        let capacity = capacity.max(1).next_multiple_of(BLOCK_BYTES);
        let (storage, start) = Storage::new(capacity);
        Self {
            storage,
            capacity,
            start,
            len: 0,
        }
    }

    /// The length in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether it holds nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Bytes it can hold without allocating.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Empties the buffer and keeps its memory.
    pub fn clear(&mut self) {
        self.len = 0;
    }

    /// Appends a copy of `bytes`.
    pub fn extend(&mut self, bytes: &[u8]) {
        let end = self.len + bytes.len();
        self.reserve(end);
        self.storage[self.start + self.len..self.start + end].copy_from_slice(bytes);
        self.len = end;
    }

    /// Sets the length; bytes that this adds are zero.
    pub fn resize(&mut self, len: usize) {
        self.reserve(len);
        if len > self.len {
            self.storage[self.start + self.len..self.start + len].fill(0);
        }
        self.len = len;
    }

    /// Sets the length without clearing what this adds: for a buffer that is about to be read into.
    pub fn resize_for_read(&mut self, len: usize) {
        self.reserve(len);
        self.len = len;
    }

    /// Pads with zeros to a multiple of [`BLOCK_BYTES`].
    pub fn pad(&mut self) {
        self.resize(self.len.next_multiple_of(BLOCK_BYTES));
    }

    /// The content.
    #[must_use]
    pub fn as_slice(&self) -> &[u8] {
        &self.storage[self.start..self.start + self.len]
    }

    /// The content, to be changed.
    pub fn as_mut_slice(&mut self) -> &mut [u8] {
        &mut self.storage[self.start..self.start + self.len]
    }

    fn reserve(&mut self, capacity: usize) {
        if capacity <= self.capacity() {
            return;
        }
        let mut larger = Self::new(capacity.next_power_of_two());
        larger.storage[larger.start..larger.start + self.len].copy_from_slice(self.as_slice());
        larger.len = self.len;
        *self = larger;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_buffer_is_aligned_and_zeroed() {
        for capacity in [LARGE_BYTES - 1, LARGE_BYTES, HUGE_BYTES + 1] {
            let mut buffer = AlignedBuffer::new(capacity);
            assert!(buffer.capacity() >= capacity);
            buffer.resize_for_read(capacity);
            assert_eq!(buffer.as_slice().as_ptr().align_offset(BLOCK_BYTES), 0);
            assert!(buffer.as_slice().iter().all(|byte| *byte == 0));
            buffer.as_mut_slice().fill(7);
            buffer.extend(&[8; BLOCK_BYTES]);
            let (old, new) = buffer.as_slice().split_at(capacity);
            assert!(old.iter().all(|byte| *byte == 7) && new == [8; BLOCK_BYTES]);
        }
    }

    #[test]
    fn it_stays_aligned_while_it_grows_and_pads_with_zeros() {
        let mut buffer = AlignedBuffer::new(10);
        let mut expected = Vec::new();
        for round in 0..200_u8 {
            let piece = vec![round; usize::from(round) * 7];
            buffer.extend(&piece);
            expected.extend_from_slice(&piece);
            assert_eq!(buffer.as_slice().as_ptr().align_offset(BLOCK_BYTES), 0);
        }
        assert_eq!(buffer.as_slice(), expected);
        buffer.pad();
        expected.resize(expected.len().next_multiple_of(BLOCK_BYTES), 0);
        assert_eq!(buffer.as_slice(), expected);
        buffer.clear();
        buffer.resize(100);
        assert_eq!(
            buffer.as_slice(),
            [0; 100],
            "old content does not shine through"
        );
    }
}
