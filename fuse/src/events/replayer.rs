//! The thread that makes the system calls of steps. It exists only while there are events to raise.

use std::io;
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use super::Events;
use super::replay::{Failure, Replay, Step};
use super::script::Script;
use crate::notify::notifier::spawn_isolated;
use crate::notify::refresh::OwnMount;

/// A replay holds locks in the kernel, for which no signal ends a wait. So it does not wait out an outage.
const PATIENCE: Duration = Duration::from_secs(2);

/// The mount is kept open for about this long at a time.
const HOLD_MAX: Duration = Duration::from_millis(50);

/// The steps of each notice.
pub(super) type Job = Vec<Vec<Step>>;
/// For each notice that was tried, whether it must be tried again with newer paths; and what stopped the others.
pub(super) type Done = (Vec<bool>, Option<Failure>);

pub(super) struct Replayer<'a> {
    events: &'a Events,
    jobs: mpsc::Sender<Job>,
    /// With whether the mount was busy meanwhile.
    done: mpsc::Receiver<(Done, bool)>,
    /// About how many notices take [`HOLD_MAX`].
    batch: usize,
}

impl<'a> Replayer<'a> {
    pub(super) fn start(events: &'a Events) -> io::Result<Self> {
        let ((jobs, queue), (report, done)) = (mpsc::channel(), mpsc::channel());
        let (announce, tid) = mpsc::channel();
        let (_, mount) = events.kernel.get().expect("the mount is connected");
        let (script, mount) = (Arc::clone(&events.script), mount.clone());
        spawn_isolated(None, move || {
            let _ = announce.send(nix::unistd::gettid().as_raw().cast_unsigned());
            for job in queue {
                let _ = report.send(replay(&script, &mount, &job));
            }
        })?;
        let tid = tid.recv().map_err(io::Error::other)?;
        let files = events.requests.open_files();
        files.with_journal(|journal| journal.add_replayer((std::process::id(), tid)));
        events.requests.replayers.set_own(Some(tid));
        Ok(Self {
            events,
            jobs,
            done,
            batch: 4,
        })
    }

    /// Tries the first notices of a job.
    pub(super) fn run(&mut self, mut job: Job) -> Done {
        let (client, is_full) = (&self.events.client, job.len() >= self.batch);
        job.truncate(self.batch);
        let began = client.now();
        let _ = self.jobs.send(job);
        let (done, was_busy) = loop {
            match self.done.recv_timeout(PATIENCE) {
                Err(RecvTimeoutError::Timeout) => {
                    self.events.requests.replayers.end_stuck_query(client)
                }
                done => break done.expect("the replaying thread ends only with this one"),
            }
        };
        let took = client.now().since(began);
        self.batch = match took > HOLD_MAX {
            true => (self.batch / 2).max(4),
            false => self.batch << u32::from(is_full),
        };
        if was_busy {
            // An unmount that retries must find a gap.
            std::thread::sleep(took);
        }
        done
    }
}

/// The thread is idle here, and exits afterwards.
impl Drop for Replayer<'_> {
    fn drop(&mut self) {
        self.events.requests.replayers.set_own(None);
    }
}

fn replay(script: &Script, mount: &OwnMount, job: &Job) -> (Done, bool) {
    match Replay::open(script, mount) {
        Ok(replay) => (raise(&replay, job), replay.keeps_busy),
        Err(failure) => ((Vec::new(), Some(failure)), false),
    }
}

fn raise(replay: &Replay<'_>, job: &Job) -> Done {
    let mut repeats = Vec::new();
    for steps in job {
        let mut has_moved = false;
        for step in steps {
            match replay.raise(step) {
                Ok(()) | Err(Failure::Refused) => {}
                Err(Failure::Moved) => has_moved = true,
                Err(failure) => return (repeats, Some(failure)),
            }
        }
        repeats.push(has_moved);
    }
    (repeats, None)
}
