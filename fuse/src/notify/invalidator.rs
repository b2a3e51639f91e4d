//! Threads for notifications that can block in the kernel.
//!
//! An invalidation waits for locked pages, whose requests may wait for another notification. So each job gets a thread at once.
//! At the PID limit, jobs take turns on a reserved thread until another can start.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use polyfs_driver::ClientHandle;
use polyfs_threads::SHARED;

use crate::calls::activity::Activity;
use crate::notify::notifier::Notifier;

const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The job queue.
#[derive(Clone)]
pub(crate) struct Invalidator {
    client: ClientHandle,
    notifier: Arc<OnceLock<Notifier>>,
    is_retrying: Arc<AtomicBool>,
    activity: Activity,
}

impl Invalidator {
    pub(crate) fn new(client: ClientHandle, activity: Activity) -> Self {
        Self {
            client,
            notifier: Arc::default(),
            is_retrying: Arc::default(),
            activity,
        }
    }

    pub(crate) fn start(&self, notifier: &Notifier) -> std::io::Result<()> {
        self.notifier.get_or_init(|| notifier.clone());
        SHARED.reserve()
    }

    /// The notifier, for notifications that cannot block.
    pub(crate) fn notifier(&self) -> &Notifier {
        self.notifier.wait()
    }

    /// Runs a job for which an upgrade must wait.
    pub(crate) fn run(&self, job: impl FnOnce(&Notifier) + Send + 'static) {
        let step = self.activity.begin();
        self.run_detached(move |kernel| {
            job(kernel);
            drop(step);
        });
    }

    /// Runs a job that an upgrade may cut short.
    pub(crate) fn run_detached(&self, job: impl FnOnce(&Notifier) + Send + 'static) {
        let notifier = Arc::clone(&self.notifier);
        if !SHARED.run(Box::new(move || job(notifier.wait()))) {
            self.retry_later();
        }
    }

    fn retry_later(&self) {
        if self.is_retrying.swap(true, Ordering::SeqCst) {
            return;
        }
        let this = self.clone();
        let retry = move || {
            this.is_retrying.store(false, Ordering::SeqCst);
            if !SHARED.retry() {
                this.retry_later();
            }
        };
        self.client.after(RETRY_INTERVAL, Box::new(retry));
    }
}
