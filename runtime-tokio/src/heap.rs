//! How the C library's allocator gets and keeps its memory.
//!
//! Owns its settings (mallopt(3)). Left alone it gives the memory of a burst of chunks back at once, and the next burst takes a
//! page fault for each 4 KiB: in a virtual machine that costs more than the copy into it. An idle process gives it back.

/// Lets the heap keep what bursts of file data need, in huge pages where the host has some. For the main thread, before there
/// is another. What the host refuses stays as it was; other C libraries than GNU's are left alone.
pub fn prepare_heap() {
    #[cfg(target_env = "gnu")]
    gnu::prepare();
}

/// With a small memory budget, makes all threads share one arena, since each arena keeps its own peak. It has no effect
/// once a second thread has allocated.
pub fn fit_heap(budget_bytes: u64) {
    if budget_bytes < 768 << 20 {
        #[cfg(target_env = "gnu")]
        gnu::use_one_arena();
    }
}

/// The bytes of all blocks that are not free, modulo 4 GiB. Only the GNU C library reports them.
#[allow(clippy::unnecessary_wraps, reason = "it depends on the target")]
pub(crate) fn live_bytes() -> Option<u32> {
    #[cfg(target_env = "gnu")]
    return Some(gnu::live_bytes());
    #[cfg(not(target_env = "gnu"))]
    None
}

/// Gives back what the heap does not use whenever the process has been idle for a while; for as long as it runs.
pub(crate) async fn shrink_when_idle() {
    #[cfg(target_env = "gnu")]
    gnu::shrink_when_idle().await;
}

#[cfg(target_env = "gnu")]
#[expect(
    unsafe_code,
    reason = "the standard library has no mallopt, mallinfo, malloc_trim, sbrk, madvise or clock of CPU time"
)]
mod gnu {
    use std::sync::OnceLock;
    use std::time::Duration;

    use openraft_rt::{AsyncRuntime as _, Instant as _};
    use openraft_rt_tokio::{TokioInstant, TokioRuntime as Tokio};

    use crate::timer_coalescing;

    /// A process that uses less than a tenth of this, in this, is idle.
    const LOOK: Duration = Duration::from_secs(1);
    /// After so many looks at an idle process its heap shrinks.
    const IDLE_LOOKS: u64 = 30;
    /// From then on each look stands for so many, since a wake-up is most of what an idle process costs.
    const LOOKS_MERGED: u32 = 5;
    /// Address and bytes of what is to be in huge pages.
    static KEPT: OnceLock<(usize, usize)> = OnceLock::new();

    /// The heap begins with so many bytes, and shrinks when more than that is free at its end. What was never used takes no
    /// memory.
    const KEPT_BYTES: libc::c_int = 192 << 20;
    /// Later steps. Large ones would serve what should be a mapping, and calloc(3) would touch all of it.
    const STEP_BYTES: libc::c_int = 1 << 20;
    /// From this size on an allocation is a mapping of its own: more than the buffer that a chunk is received into.
    const MAPPED_BYTES_MIN: libc::c_int = 4 << 20;
    /// What one thread frees in another's arena is of no use to it: as the database's cache is filled by one reader after the
    /// other, each arena grows to its size. Nine of them kept 214 MB free.
    const ARENAS_MAX: libc::c_int = 4;
    /// Bytes of a huge page, on most machines; more than the heap has at the start.
    const HUGE_BYTES: usize = 2 << 20;

    pub(super) fn prepare() {
        // SAFETY: plain integers, and an increment of 0 only asks where the heap ends.
        let before = unsafe {
            libc::mallopt(libc::M_ARENA_MAX, ARENAS_MAX);
            libc::mallopt(libc::M_MMAP_THRESHOLD, MAPPED_BYTES_MIN);
            libc::mallopt(libc::M_TRIM_THRESHOLD, KEPT_BYTES);
            libc::mallopt(libc::M_TOP_PAD, KEPT_BYTES - MAPPED_BYTES_MIN);
            libc::sbrk(0)
        };
        // Its first step.
        drop(std::hint::black_box(Vec::<u8>::with_capacity(HUGE_BYTES)));
        let start = before.wrapping_byte_add(before.align_offset(HUGE_BYTES));
        // SAFETY: as above.
        let end = unsafe {
            libc::mallopt(libc::M_TOP_PAD, STEP_BYTES);
            libc::sbrk(0)
        };
        KEPT.get_or_init(|| (start.addr(), end.addr().saturating_sub(start.addr())));
        advise(libc::MADV_HUGEPAGE);
    }

    pub(super) fn use_one_arena() {
        // SAFETY: plain integers.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
    }

    pub(super) fn live_bytes() -> u32 {
        // SAFETY: it takes no argument, and locks each arena. mallinfo2(3) would need glibc 2.33.
        let info = unsafe { libc::mallinfo() };
        info.uordblks.wrapping_add(info.hblkhd).cast_unsigned()
    }

    fn advise(huge_or_not: libc::c_int) {
        if let Some(&(start, bytes)) = KEPT.get() {
            // SAFETY: this advice changes no content, and a range that is not mapped would only give an error.
            unsafe { libc::madvise(std::ptr::without_provenance_mut(start), bytes, huge_or_not) };
        }
    }

    pub(super) async fn shrink_when_idle() {
        let (mut used, mut idle_looks) = (cpu_time(), 0_u64);
        while KEPT.get().is_some() {
            let looks = if idle_looks < IDLE_LOOKS {
                1
            } else {
                LOOKS_MERGED
            };
            Tokio::sleep_until(timer_coalescing::next(
                TokioInstant::now() + LOOK * looks,
                timer_coalescing::SLOT,
            ))
            .await;
            let before = std::mem::replace(&mut used, cpu_time());
            if used.saturating_sub(before) >= LOOK * looks / 10 {
                if std::mem::take(&mut idle_looks) >= IDLE_LOOKS {
                    advise(libc::MADV_HUGEPAGE);
                }
                continue;
            }
            idle_looks += u64::from(looks);
            if idle_looks.is_multiple_of(IDLE_LOOKS) {
                // Or the kernel would fill the holes again, to make huge pages.
                advise(libc::MADV_NOHUGEPAGE);
                // SAFETY: it touches only what is free.
                unsafe { libc::malloc_trim(0) };
                used = cpu_time();
            }
        }
    }

    /// Of all threads so far.
    fn cpu_time() -> Duration {
        let mut time = libc::timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        // SAFETY: it writes one such struct.
        unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) };
        let (seconds, nanos) = (time.tv_sec.try_into(), time.tv_nsec.try_into());
        Duration::new(seconds.unwrap_or(0), nanos.unwrap_or(0))
    }
}
