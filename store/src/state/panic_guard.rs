//! Panics of the database, caught where they happen.
//!
//! redb may panic on a damaged file. Such a panic is a fault of stored bytes and becomes a typed error, while our own
//! assertions must end the process. So only calls into redb are guarded. After a panic, no redb object is used or even
//! dropped.

use std::any::Any;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::error::{Poison, StoreError};

thread_local! {
    /// The depth of this thread's guarded calls.
    static DEPTH: Cell<u32> = const { Cell::new(0) };
}

/// Whether a panic in this thread would be caught and become an error. A panic hook should not report it then.
#[must_use]
pub fn panic_is_caught() -> bool {
    DEPTH.get() > 0
}

/// Decrements the depth, also when unwinding.
struct DepthGuard;

impl DepthGuard {
    fn enter() -> Self {
        DEPTH.set(DEPTH.get() + 1);
        Self
    }
}

impl Drop for DepthGuard {
    fn drop(&mut self) {
        DEPTH.set(DEPTH.get() - 1);
    }
}

/// Runs calls into redb. Returns the message of a panic as the error.
pub(super) fn catch<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    let inside = DepthGuard::enter();
    // Nothing that `work` borrows is used after a panic: see `Poison::panicked`.
    let done = catch_unwind(AssertUnwindSafe(work));
    drop(inside);
    done.map_err(|payload| words(&*payload))
}

fn words(payload: &(dyn Any + Send)) -> String {
    let text = payload.downcast_ref::<&str>().copied();
    let text = text.or_else(|| payload.downcast_ref::<String>().map(String::as_str));
    let text = text.unwrap_or("no reason given").trim();
    // Only the first line: the rest is values.
    text.lines().next().unwrap_or_default().to_owned()
}

impl Poison {
    /// Calls redb, and converts its error or panic.
    pub(super) fn guarded<T, E: Into<redb::Error>>(
        &self,
        call: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, StoreError> {
        self.catch(|| call().map_err(|error| self.database(error)))
    }

    /// Runs calls of the database. One that panics poisons the store.
    pub(super) fn catch<T>(
        &self,
        work: impl FnOnce() -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        match catch(work) {
            Ok(done) => done,
            Err(what) => Err(self.panicked(&what)),
        }
    }
}

/// A redb object whose drop is guarded like any other call. After a panic it is leaked.
pub(super) struct Guarded<T> {
    value: Option<T>,
    poison: Poison,
}

impl<T> Guarded<T> {
    pub(super) fn new(value: T, poison: &Poison) -> Self {
        Self {
            value: Some(value),
            poison: poison.clone(),
        }
    }

    /// Unwraps it. The caller must guard its drop.
    pub(super) fn into_inner(mut self) -> T {
        self.value.take().expect("it is taken once")
    }
}

impl<T> std::ops::Deref for Guarded<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.value.as_ref().expect("it is there until it is taken")
    }
}

impl<T> std::ops::DerefMut for Guarded<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.value.as_mut().expect("it is there until it is taken")
    }
}

impl<T> Drop for Guarded<T> {
    fn drop(&mut self) {
        let Some(value) = self.value.take() else {
            return;
        };
        if self.poison.has_panicked() {
            std::mem::forget(value);
        } else if let Err(what) = catch(|| drop(value)) {
            self.poison.panicked(&what);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_inside_is_an_error_and_poisons() {
        let poison = Poison::default();
        assert!(!panic_is_caught());
        let done = poison.catch(|| {
            assert!(panic_is_caught());
            Ok(7)
        });
        assert_eq!(done, Ok(7));
        let failed: Result<(), _> = poison.catch(|| panic!("a page is {}\nleft", "odd"));
        let Err(StoreError::CorruptDatabase(what)) = failed else {
            panic!("{failed:?}")
        };
        assert!(
            what.contains("a page is odd") && !what.contains("left"),
            "{what}"
        );
        assert!(!panic_is_caught());
        assert!(matches!(poison.check(), Err(StoreError::Poisoned(_))));
    }

    #[test]
    fn a_drop_is_guarded_and_skipped_after_a_panic() {
        struct Loud;
        impl Drop for Loud {
            fn drop(&mut self) {
                panic!("dropped");
            }
        }
        let poison = Poison::default();
        drop(Guarded::new(Loud, &poison));
        assert!(poison.has_panicked());
        drop(Guarded::new(Loud, &poison));
        std::mem::forget(Guarded::new(Loud, &poison).into_inner());
    }
}
