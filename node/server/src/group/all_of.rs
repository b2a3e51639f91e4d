//! Joins the callbacks of several groups.

use std::sync::Arc;

use parking_lot::Mutex;

/// Calls `done` once all parts have completed, with true if all succeeded.
pub(crate) struct AllOf {
    left: usize,
    good: bool,
    done: Option<Box<dyn FnOnce(bool) + Send>>,
}

impl AllOf {
    /// Waits for `parts` results. With none, `done` is called at once.
    pub(crate) fn new(parts: usize, done: Box<dyn FnOnce(bool) + Send>) -> Arc<Mutex<Self>> {
        let mut all = Self {
            left: parts,
            good: true,
            done: Some(done),
        };
        if parts == 0 {
            all.finish();
        }
        Arc::new(Mutex::new(all))
    }

    /// Records the result of one part.
    pub(crate) fn part(&mut self, good: bool) {
        self.good &= good;
        self.left = self.left.saturating_sub(1);
        if self.left == 0 {
            self.finish();
        }
    }

    fn finish(&mut self) {
        if let Some(done) = self.done.take() {
            done(self.good);
        }
    }
}
