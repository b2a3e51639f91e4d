//! Several runs at a time.
//!
//! Owns who runs when. Each has a process of its own: the machines' names, what is mounted and what must end with it are
//! that process's. Deliberately knows a run by its command line and its exit code.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use parking_lot::Mutex;
use polyfs_processes::{self as process, Echo};

/// What a run takes beside its clients' work: the start, the faults' end, reading everything back, the verdict.
const BESIDE_THE_WORK: Duration = Duration::from_secs(10 * 60);
/// What the incidents and the recovery of the workload `features`, or the takeovers of `exclusive-volume`, may add to that.
const FEATURES_EXTRA: Duration = Duration::from_secs(20 * 60);

/// Names of a workload and a nemesis.
pub(crate) type Pair = (&'static str, &'static str);

/// Runs that are alike but for their pair.
pub(crate) struct Lanes {
    program: PathBuf,
    /// Of the command line of each; what is added for a pair counts before them.
    arguments: Vec<OsString>,
    limit: Duration,
    waiting: Mutex<VecDeque<Pair>>,
    bad: Mutex<Vec<Pair>>,
}

impl Lanes {
    /// As this process was called, for each pair; each works for `span`.
    pub(crate) fn new(pairs: impl IntoIterator<Item = Pair>, span: Duration) -> Result<Self> {
        Ok(Self {
            program: std::env::current_exe()?,
            arguments: std::env::args_os().skip(1).collect(),
            limit: span + BESIDE_THE_WORK,
            waiting: Mutex::new(pairs.into_iter().collect()),
            bad: Mutex::default(),
        })
    }

    /// Runs all of them, so many at a time; those that were not good.
    pub(crate) fn run(self, jobs: usize) -> Result<Vec<Pair>> {
        std::thread::scope(|scope| {
            let lanes: Vec<_> = (0..jobs).map(|_| scope.spawn(|| self.lane())).collect();
            let mut ended = lanes.into_iter().map(|lane| lane.join());
            ended.try_for_each(|ended| {
                ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })
        })?;
        Ok(self.bad.into_inner())
    }

    fn lane(&self) -> Result<()> {
        loop {
            let next = self.waiting.lock().pop_front();
            let Some((workload, nemesis)) = next else {
                return Ok(());
            };
            let mut command = process::command(&self.program);
            command.args(&self.arguments);
            command.args(["--workload", workload, "--nemesis", nemesis, "--jobs", "1"]);
            let limit = match workload {
                crate::features::NAME | crate::takeover::NAME => self.limit + FEATURES_EXTRA,
                _ => self.limit,
            };
            let finished = process::run(&mut command, limit, Echo::Hide)?;
            println!("{}", finished.text.trim_end());
            if !finished.success() {
                self.bad.lock().push((workload, nemesis));
            }
        }
    }
}
