//! How the C library's allocator gets and keeps its memory.
//!
//! Owns its settings (mallopt(3)). Left alone it gives the memory of a burst of chunks back at once, and the next burst takes a
//! page fault for each 4 KiB: in a virtual machine that costs more than the copy into it. Deliberately replaces no allocator.

/// Lets the heap keep what bursts of file data need, in huge pages where the host has some. For the main thread, before there
/// is another. What the host refuses stays as it was; other C libraries than GNU's are left alone.
pub fn prepare_heap() {
    #[cfg(target_env = "gnu")]
    gnu::prepare();
}

#[cfg(target_env = "gnu")]
mod gnu {
    /// The heap begins with so many bytes, and shrinks when more than that is free at its end. What was never used takes no
    /// memory.
    const KEPT_BYTES: libc::c_int = 192 << 20;
    /// Later steps. Large ones would serve what should be a mapping, and calloc(3) would touch all of it.
    const STEP_BYTES: libc::c_int = 1 << 20;
    /// From this size on an allocation is a mapping of its own: more than the buffer that a chunk is received into.
    const MAPPED_BYTES_MIN: libc::c_int = 4 << 20;
    /// Bytes of a huge page, on most machines; more than the heap has at the start.
    const HUGE_BYTES: usize = 2 << 20;

    #[expect(
        unsafe_code,
        reason = "the standard library has no mallopt, sbrk or madvise"
    )]
    pub(super) fn prepare() {
        // SAFETY: plain integers, and an increment of 0 only asks where the heap ends.
        let before = unsafe {
            libc::mallopt(libc::M_MMAP_THRESHOLD, MAPPED_BYTES_MIN);
            libc::mallopt(libc::M_TRIM_THRESHOLD, KEPT_BYTES);
            libc::mallopt(libc::M_TOP_PAD, KEPT_BYTES - MAPPED_BYTES_MIN);
            libc::sbrk(0)
        };
        // Its first step.
        drop(std::hint::black_box(Vec::<u8>::with_capacity(HUGE_BYTES)));
        let start = before.wrapping_byte_add(before.align_offset(HUGE_BYTES));
        // SAFETY: as above; this advice changes no content, and a range that is not mapped would only give an error.
        unsafe {
            libc::mallopt(libc::M_TOP_PAD, STEP_BYTES);
            let bytes = libc::sbrk(0).addr().saturating_sub(start.addr());
            libc::madvise(start, bytes, libc::MADV_HUGEPAGE);
        }
    }
}
