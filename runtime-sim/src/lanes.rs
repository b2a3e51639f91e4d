//! Blocking work, inline: the simulated machine's log, checkpoint and reading threads.
//!
//! A lane is a task that takes one piece of work after the other. The work itself runs in no time at all, but somewhere
//! inside the delay that the disk asks for, so that a crash may find it done and not yet answered, or not yet done.
//! The answer also waits for the slow operations that the work has used ([`Drive::set_latency`]).

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use futures::future::select;
use parking_lot::Mutex;
use polyfs_memory_disk::{DiskOperation, Usage};
use polyfs_net::runtime::Lane;

use crate::drive::Drive;
use crate::executor::Sleep;
use crate::{chance, context, true_time};

/// A piece of blocking work.
pub(crate) struct Job {
    /// Does the work and returns what tells its result.
    pub(crate) work: Box<dyn FnOnce() -> Answer + Send>,
    /// It reads file data and sends the response itself, so it must wait for a slow read before it runs.
    pub(crate) serves_read: bool,
}

pub(crate) type Answer = Box<dyn FnOnce() + Send>;

/// The lanes of one boot of a machine.
pub(crate) struct Lanes {
    drive: Drive,
    log: Arc<Mutex<Queue>>,
    checkpoint: Arc<Mutex<Queue>>,
}

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    working: bool,
}

/// A lane's task. If it is killed, it drops the queued jobs, which may own the lanes.
struct Worker(Arc<Mutex<Queue>>);

impl Drop for Worker {
    fn drop(&mut self) {
        let jobs = std::mem::take(&mut self.0.lock().jobs);
        drop(jobs);
    }
}

impl Lanes {
    pub(crate) fn new(drive: Drive) -> Self {
        Self {
            drive,
            log: Arc::default(),
            checkpoint: Arc::default(),
        }
    }

    /// Queues a job; called from a task of the machine.
    pub(crate) fn push(&self, lane: Lane, job: Job) {
        let drive = self.drive.clone();
        let queue = match lane {
            Lane::Log => &self.log,
            Lane::Checkpoint => &self.checkpoint,
            Lane::Read => {
                madsim::task::spawn(async move { run(&drive, lane, job).await });
                return;
            }
        };
        let mut state = queue.lock();
        state.jobs.push_back(job);
        if !state.working {
            state.working = true;
            let worker = Worker(Arc::clone(queue));
            madsim::task::spawn(async move {
                loop {
                    let job = {
                        let mut queue = worker.0.lock();
                        let job = queue.jobs.pop_front();
                        queue.working = job.is_some();
                        job
                    };
                    let Some(job) = job else { return };
                    run(&drive, lane, job).await;
                }
            });
        }
    }
}

async fn run(drive: &Drive, lane: Lane, job: Job) {
    let delay = drive.delay(lane);
    let before = Duration::from_nanos(chance::below(
        u64::try_from(delay.as_nanos()).expect("delays are short"),
    ));
    wait(before).await;
    wait_while_stalled(drive, lane).await;
    if job.serves_read {
        let mut read = Usage::default();
        read.count(DiskOperation::DataRead);
        wait_for_operations(drive, read).await;
    }
    drive.take_usage();
    let answer = (job.work)();
    let mut usage = drive.take_usage();
    if job.serves_read {
        usage.ignore(DiskOperation::DataRead);
    }
    wait_for_operations(drive, usage).await;
    wait(delay - before).await;
    wait_while_stalled(drive, lane).await;
    answer();
}

async fn wait(span: Duration) {
    if !span.is_zero() {
        Sleep::truly(span).await;
    }
}

async fn wait_for_operations(drive: &Drive, usage: Usage) {
    let began = true_time();
    loop {
        let latency = drive.latency_of(usage);
        let left = latency.saturating_sub(true_time() - began);
        if left.is_zero() {
            return;
        }
        let changed = poll_fn(|task| drive.poll_changed(usage, latency, task));
        select(Sleep::truly(left), changed).await;
    }
}

async fn wait_while_stalled(drive: &Drive, lane: Lane) {
    poll_fn(|task| drive.poll_lane(lane, task)).await;
    while context::true_now() < drive.stalled_until() {
        Sleep::until(drive.stalled_until()).await;
    }
}
