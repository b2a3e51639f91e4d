//! One host, which waits for the volume, writes until its calls fail, unmounts, and waits again.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Result;
use nix::unistd::Pid;
use parking_lot::Mutex;
use polyfs_processes::mount::Mount;

use super::checker::Tenure;
use super::content::{Content, Files, Record};
use crate::log::Log;

/// Between two writes, and between two attempts to mount.
const PAUSE: Duration = Duration::from_millis(50);
/// Faults therefore usually meet buffered writes.
const WRITES_PER_SYNC: u32 = 3;
/// A writer goes on after an error, to give a broken fence its chance.
const ERRORS_MAX: usize = 10;

/// The processes of a mount.
#[derive(Clone, Copy)]
pub(super) struct Processes {
    pub(super) keeper: Pid,
    pub(super) worker: Pid,
}

/// What the contenders and the schedule share.
#[derive(Default)]
pub(super) struct Contest {
    /// In the order of admission. A takeover takes seconds, so this is the order in which the mounts report themselves.
    pub(super) tenures: Mutex<Vec<(Tenure, Processes)>>,
    pub(super) is_over: AtomicBool,
}

pub(super) struct Contender {
    pub(super) host: usize,
    /// It gives up after some seconds, so that the end of the run is noticed.
    pub(super) command: Command,
    pub(super) point: PathBuf,
}

impl Contender {
    /// Contends until the contest is over. The logs of its mounts go in `logs`.
    pub(super) fn run(mut self, contest: &Contest, logs: &Path, log: &Log) {
        while !contest.is_over.load(Ordering::Relaxed) {
            if let Ok(mount) = Mount::start("polyfs mount", &mut self.command, &self.point, logs)
                && let Err(error) = self.hold(&mount, contest, log)
            {
                log.violation(format!("host {}: {error:#}", self.host));
            }
            std::thread::sleep(PAUSE);
        }
    }

    fn hold(&self, mount: &Mount, contest: &Contest, log: &Log) -> Result<()> {
        let worker = mount.worker_id()?;
        let processes = Processes {
            keeper: Pid::from_raw(mount.id().unwrap_or(worker).try_into()?),
            worker: Pid::from_raw(worker.try_into()?),
        };
        let tenure = Tenure {
            host: self.host,
            ..Tenure::default()
        };
        let mut tenures = contest.tenures.lock();
        tenures.push((tenure, processes));
        let (index, epoch) = (tenures.len() - 1, tenures.len().try_into()?);
        drop(tenures);
        let update =
            |change: &mut dyn FnMut(&mut Tenure)| change(&mut contest.tenures.lock()[index].0);
        let result = Content::read(&self.point).and_then(|content| {
            update(&mut |tenure| tenure.first_read = Some(content.clone()));
            self.write(epoch, contest, &|synced| {
                update(&mut |tenure| tenure.acknowledged.extend(synced));
                log.promise(format!("epoch {epoch}: {synced:?}"));
            })
        });
        update(&mut |tenure| tenure.has_ended = true);
        match result {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(error.into()),
            Err(error) => {
                println!("  epoch {epoch} ends: {error}");
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }

    /// Writes until the contest is over or too many calls have failed. `on_sync` receives what each fsync has covered.
    fn write(&self, epoch: u32, contest: &Contest, on_sync: &dyn Fn(&[u32])) -> io::Result<()> {
        let mut files = Files::open(&self.point, epoch)?;
        let (mut unsynced, mut errors) = (Vec::new(), 0);
        for sequence in (1..).take_while(|_| !contest.is_over.load(Ordering::Relaxed)) {
            unsynced.push(sequence);
            let mut result = files.write(Record { epoch, sequence });
            if result.is_ok() && sequence % WRITES_PER_SYNC == 0 {
                result = files
                    .sync()
                    .map(|()| on_sync(&std::mem::take(&mut unsynced)));
            }
            if let Err(error) = result {
                unsynced.clear();
                errors += 1;
                if errors == ERRORS_MAX {
                    return Err(error);
                }
            }
            std::thread::sleep(PAUSE);
        }
        Ok(())
    }
}
