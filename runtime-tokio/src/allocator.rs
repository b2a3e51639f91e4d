//! Where allocations come from: large tables get mappings of their own, all else is the C library's.
//!
//! Owns that choice. openraft reserves 1.9 MB of queues for each replica, and uses little of them unless its group is busy.
//! Fresh pages cost nothing until they are written; in the [`heap`](crate::heap), which is used again and again, and in huge
//! pages, all of it would be resident.

#![expect(unsafe_code, reason = "an allocator")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::ptr;
use std::sync::atomic::{AtomicUsize, Ordering};

/// From so many bytes on a table is mapped.
const TABLE_BYTES_MIN: usize = 64 << 10;
/// Any larger block is mapped too. fuser reserves that much for each thread, and calloc(3) would make all of it resident.
const HEAP_BYTES_MAX: usize = 16 << 20;

static MAPPED_BYTES: AtomicUsize = AtomicUsize::new(0);

/// The size of all mapped blocks, resident or not.
pub(crate) fn mapped_bytes() -> usize {
    MAPPED_BYTES.load(Ordering::Relaxed)
}

/// The allocator of a process that holds many replicas.
#[derive(Debug)]
pub struct Allocator;

/// Of structs, as their alignment tells. File data is bytes, or aligned to blocks: it needs pages that are there already.
fn is_table(layout: Layout) -> bool {
    layout.size() >= TABLE_BYTES_MIN && matches!(layout.align(), 8 | 16)
}

fn is_mapped(layout: Layout) -> bool {
    is_table(layout) || layout.size() > HEAP_BYTES_MAX
}

/// Zeroed pages; null when the host has none.
fn map(bytes: usize) -> *mut u8 {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
    // SAFETY: a new mapping, wherever there is room.
    match unsafe { libc::mmap(ptr::null_mut(), bytes, access, flags, -1, 0) } {
        libc::MAP_FAILED => ptr::null_mut(),
        pages => {
            MAPPED_BYTES.fetch_add(bytes, Ordering::Relaxed);
            pages.cast()
        }
    }
}

// SAFETY: a block is freed with the layout that it was allocated with, so by who made it; pages are aligned enough for tables.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        match is_mapped(layout) {
            true => map(layout.size()),
            // SAFETY: the caller's promises are passed on.
            false => unsafe { System.alloc(layout) },
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        match is_mapped(layout) {
            true => map(layout.size()),
            // SAFETY: as in `alloc`.
            false => unsafe { System.alloc_zeroed(layout) },
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the layout says where the block came from. What the host can't unmap is lost, and harms nobody.
        unsafe {
            if is_mapped(layout) {
                MAPPED_BYTES.fetch_sub(layout.size(), Ordering::Relaxed);
                libc::munmap(block.cast(), layout.size());
            } else {
                System.dealloc(block, layout);
            }
        }
    }

    unsafe fn realloc(&self, block: *mut u8, old: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: the caller promises that the new size makes a layout; both blocks hold what is copied.
        unsafe {
            let new = Layout::from_size_align_unchecked(bytes, old.align());
            if !is_mapped(old) && !is_mapped(new) {
                return System.realloc(block, old, bytes);
            }
            let moved = self.alloc(new);
            if !moved.is_null() {
                ptr::copy_nonoverlapping(block, moved, old.size().min(bytes));
                self.dealloc(block, old);
            }
            moved
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[global_allocator]
    static ALLOCATOR: Allocator = Allocator;

    #[test]
    fn a_table_keeps_its_rows_on_its_way_out_of_the_heap_and_back() {
        let rows = 4 * TABLE_BYTES_MIN / size_of::<usize>();
        let mut table = Vec::new();
        (0..rows).for_each(|row| table.push(row));
        assert_eq!(table.as_ptr().addr() % 4096, 0, "it is a mapping");
        assert!(table.iter().copied().eq(0..rows));
        table.truncate(100);
        table.shrink_to_fit();
        assert!(table.into_iter().eq(0..100));
        assert!(vec![0_usize; rows].iter().all(|row| *row == 0));
    }
}
