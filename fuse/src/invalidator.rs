//! Threads that update the kernel's page cache for direct writes.
//!
//! An invalidation waits for locked pages, so it cannot run on a request thread. Lease recalls have threads of their own,
//! because a locked page may be waiting for a recall.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};

use parking_lot::Mutex;

use crate::activity::Activity;
use crate::notifier::Notifier;

const THREADS: usize = 8;

type Job = Box<dyn FnOnce(&Notifier) + Send>;

/// The job queue. The threads exit when its last clone is dropped.
#[derive(Clone)]
pub(crate) struct Invalidator {
    sender: mpsc::Sender<Job>,
    receiver: Arc<Mutex<mpsc::Receiver<Job>>>,
    backlog: Arc<AtomicUsize>,
    activity: Activity,
}

impl Invalidator {
    pub(crate) fn new(activity: Activity) -> Self {
        let (sender, receiver) = mpsc::channel();
        Self {
            sender,
            receiver: Arc::new(Mutex::new(receiver)),
            backlog: Arc::default(),
            activity,
        }
    }

    pub(crate) fn start(&self, notifier: &Notifier) -> io::Result<()> {
        for _ in 0..THREADS {
            let (receiver, backlog) = (Arc::clone(&self.receiver), Arc::clone(&self.backlog));
            let (notifier, next) = (notifier.clone(), move || receiver.lock().recv());
            std::thread::Builder::new()
                .name("polyfs-pages".into())
                .spawn(move || {
                    while let Ok(job) = next() {
                        job(&notifier);
                        backlog.fetch_sub(1, Ordering::Relaxed);
                    }
                })?;
        }
        Ok(())
    }

    /// Jobs that are queued or running.
    pub(crate) fn backlog(&self) -> usize {
        self.backlog.load(Ordering::Relaxed)
    }

    pub(crate) fn run(&self, job: impl FnOnce(&Notifier) + Send + 'static) {
        self.backlog.fetch_add(1, Ordering::Relaxed);
        let step = self.activity.begin();
        let job = move |kernel: &Notifier| {
            job(kernel);
            drop(step);
        };
        self.sender
            .send(Box::new(job))
            .expect("self holds the receiver");
    }
}
