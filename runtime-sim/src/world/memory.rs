//! Bounds the memory of a test process, however many test threads it has.

use parking_lot::{Condvar, Mutex};

/// The most simulations that run at a time. Few take more than 600 MB.
const RUNS_MAX: usize = 3;

static RUNNING: Mutex<usize> = Mutex::new(0);
static FINISHED: Condvar = Condvar::new();

/// The right to run one simulation.
pub(super) struct Permit(());

impl Permit {
    /// Blocks until fewer than [`RUNS_MAX`] permits exist.
    pub(super) fn acquire() -> Self {
        let mut running = RUNNING.lock();
        FINISHED.wait_while(&mut running, |running| *running >= RUNS_MAX);
        *running += 1;
        Self(())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        // Runs in sequence reuse one arena, where trimming would only add page faults.
        #[cfg(target_env = "gnu")]
        if *RUNNING.lock() > 1 {
            trim_heap();
        }
        *RUNNING.lock() -= 1;
        FINISHED.notify_one();
    }
}

/// Returns free memory to the kernel. glibc would keep it in the ended thread's arena, which the next run may not get.
#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "the standard library cannot trim the heap")]
fn trim_heap() {
    // SAFETY: `malloc_trim` is thread-safe and has no preconditions.
    unsafe { libc::malloc_trim(0) };
}
