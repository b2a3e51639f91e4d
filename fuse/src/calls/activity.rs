//! Counts the work that still owes the kernel a reply, so that an upgrade can wait for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Clones share one count.
#[derive(Clone, Debug, Default)]
pub(crate) struct Activity(Arc<AtomicUsize>);

/// One step of a request. Drop it only after the reply was sent or the next step has begun.
#[derive(Debug)]
pub(crate) struct Step(Activity);

impl Activity {
    pub(crate) fn begin(&self) -> Step {
        self.0.fetch_add(1, Ordering::AcqRel);
        Step(self.clone())
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.0.load(Ordering::Acquire) == 0
    }
}

impl Drop for Step {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::AcqRel);
    }
}
