//! Threads that store entries in parallel, so that their round trips overlap.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;

use parking_lot::Mutex;
use polyfs_collections::SortedSet;

use crate::{EntryPath, Error, Problems};

type Job = Box<dyn FnOnce() -> io::Result<()> + Send>;

/// Runs at most one job per path, and per thread. A job's error is returned by a later call.
pub(crate) struct Pool {
    /// `None` only while the pool is dropped.
    jobs: Option<Sender<(EntryPath, Job)>>,
    results: Receiver<(EntryPath, io::Result<()>)>,
    running: SortedSet<Vec<u8>>,
    threads: Vec<JoinHandle<()>>,
    /// Receives the errors that concern one entry.
    pub(crate) problems: Option<Problems>,
}

impl Pool {
    pub(crate) fn new(threads: usize) -> io::Result<Self> {
        let (jobs, queue) = channel::<(EntryPath, Job)>();
        let (queue, (done, results)) = (Arc::new(Mutex::new(queue)), channel());
        let spawn = |_| {
            let (queue, done) = (Arc::clone(&queue), done.clone());
            let next = move || queue.lock().recv().ok();
            let thread = std::thread::Builder::new().name("transfer".into());
            thread.spawn(move || {
                while let Some((path, job)) = next() {
                    drop(done.send((path, job())));
                }
            })
        };
        Ok(Self {
            threads: (0..threads).map(spawn).collect::<io::Result<_>>()?,
            jobs: Some(jobs),
            results,
            running: SortedSet::new(),
            problems: None,
        })
    }

    /// Starts a job, after the previous one for its path.
    pub(crate) fn start(&mut self, path: &EntryPath, job: Job) -> Result<(), Error> {
        self.wait_for(path.as_bytes())?;
        while self.running.len() >= self.threads.len() {
            self.collect_one()?;
        }
        self.running.insert(path.as_bytes().to_vec());
        let jobs = self.jobs.as_ref().expect("the pool is in use");
        let sent = jobs.send((path.clone(), job));
        assert!(sent.is_ok(), "the threads live as long as the pool");
        Ok(())
    }

    /// Waits until no job for a path is running.
    pub(crate) fn wait_for(&mut self, path: &[u8]) -> Result<(), Error> {
        while self.running.contains(path) {
            self.collect_one()?;
        }
        Ok(())
    }

    pub(crate) fn wait_for_all(&mut self) -> Result<(), Error> {
        while !self.running.is_empty() {
            self.collect_one()?;
        }
        Ok(())
    }

    fn collect_one(&mut self) -> Result<(), Error> {
        let received = self.results.recv();
        let (path, result) = received.expect("the threads live as long as the pool");
        self.running.remove(path.as_bytes());
        result.or_else(|cause| self.absorb(Error::Write(path, cause)))
    }

    /// Returns an error unless it is tolerated.
    pub(crate) fn absorb(&self, error: Error) -> Result<(), Error> {
        match &self.problems {
            Some(problems) => problems.absorb(error),
            None => Err(error),
        }
    }
}

impl Drop for Pool {
    /// Waits for the running jobs, so that nothing is written after a failed copy has returned.
    fn drop(&mut self) {
        self.jobs = None;
        for thread in self.threads.drain(..) {
            drop(thread.join());
        }
    }
}
