//! A steady load on two mounts: a thread for each kind of work, whose system calls are recorded.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, Result};
use memmap2::MmapMut;
use nix::sched::{CloneFlags, unshare};
use polyfs_model::availability::{Failure, Kind, Record, Worker};

use crate::cluster::until;

const PAGE_BYTES: usize = 4 << 10;
/// A payload above 256 KiB is written to the data disk before the log.
const LARGE_BYTES: usize = 512 << 10;
/// The cold file has so many large blocks, each filled with its number.
const COLD_BLOCKS: u8 = 8;
/// The file of large writes grows to so many blocks.
const LARGE_BLOCKS: u64 = 128;
const START_LIMIT: Duration = Duration::from_secs(60);

/// The workers. Dropping it tells them to stop.
pub(super) struct Load {
    is_over: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Load {
    /// Returns once every worker has prepared its file. The locks are taken before they are checked.
    pub(super) fn start(points: [&Path; 2], record: &Record) -> Result<Self> {
        let mut load = Self {
            is_over: Arc::default(),
            threads: Vec::new(),
        };
        for kind in Kind::ALL {
            for (mount, point) in points.into_iter().enumerate() {
                load.add(Worker { mount, kind }, point, record)?;
            }
        }
        Ok(load)
    }

    /// Starts a worker. A reader on a third mount reads the file of the first.
    pub(super) fn add(&mut self, worker: Worker, point: &Path, record: &Record) -> Result<()> {
        let (point, record, is_over) =
            (point.to_owned(), record.clone(), Arc::clone(&self.is_over));
        let (prepared, is_prepared) = mpsc::channel();
        self.threads.push(std::thread::spawn(move || {
            let mut program = match Program::prepare(worker, point, record) {
                Ok(program) => program,
                Err(error) => return drop(prepared.send(Err(error))),
            };
            drop(prepared.send(Ok(())));
            for round in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                let _recorded = program.work(round);
                std::thread::sleep(worker.kind.pause());
            }
        }));
        let result = is_prepared.recv_timeout(START_LIMIT)?;
        result.with_context(|| format!("{worker:?} cannot start"))
    }

    /// Waits until the workers have ended their calls.
    pub(super) fn stop(&self) -> Result<()> {
        self.is_over.store(true, Ordering::Relaxed);
        until("all calls end", || {
            Ok(self.threads.iter().all(JoinHandle::is_finished))
        })
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}

struct Program {
    worker: Worker,
    point: PathBuf,
    record: Record,
    file: File,
    /// Aligned, as O_DIRECT needs.
    buffer: MmapMut,
}

impl Program {
    fn prepare(worker: Worker, point: PathBuf, record: Record) -> io::Result<Self> {
        // Otherwise each command would inherit this file, and wait for the cluster to close it.
        unshare(CloneFlags::CLONE_FILES)?;
        let path = |name: &str, mount: usize| point.join(format!("{name}{mount}"));
        let file = match worker.kind {
            Kind::Fsync => {
                let file = File::create(path("locked", worker.mount))?;
                file.lock()?;
                file
            }
            Kind::LargeWrite => File::create(path("large", worker.mount))?,
            Kind::Create => File::open(&point)?,
            Kind::Read => {
                let path = path("cold", worker.mount % 2);
                if !path.try_exists()? {
                    let blocks = Vec::from_iter((0..COLD_BLOCKS).map(|it| vec![it; LARGE_BYTES]));
                    let written = File::create(&path)?;
                    written.write_all_at(&blocks.concat(), 0)?;
                    written.sync_all()?;
                }
                File::options()
                    .read(true)
                    .custom_flags(nix::libc::O_DIRECT)
                    .open(path)?
            }
            Kind::LockCheck => File::open(path("locked", 1 - worker.mount))?,
        };
        Ok(Self {
            worker,
            point,
            record,
            file,
            buffer: MmapMut::map_anon(LARGE_BYTES)?,
        })
    }

    fn work(&mut self, round: u64) -> io::Result<()> {
        let Self {
            worker,
            record,
            file,
            ..
        } = self;
        let recorded = |call: &mut dyn FnMut() -> io::Result<()>| {
            let id = record.begin(*worker);
            let result = call();
            record.end(id, &result);
            result
        };
        let fill = round.to_le_bytes()[0];
        let save = |bytes, offset| {
            recorded(&mut || file.write_all_at(&vec![fill; bytes], offset))?;
            recorded(&mut || file.sync_all())
        };
        match worker.kind {
            // Beyond the size of an inline file, so that it commits in a data region.
            Kind::Fsync => save(2 * PAGE_BYTES, LARGE_BYTES as u64),
            Kind::LargeWrite => save(LARGE_BYTES, round % LARGE_BLOCKS * LARGE_BYTES as u64),
            Kind::Create => {
                let path = self.point.join(format!("new{}-{round}", worker.mount));
                recorded(&mut || File::create_new(&path).map(drop))
            }
            Kind::Read => {
                let block = fill % COLD_BLOCKS;
                let buffer = &mut self.buffer[..[PAGE_BYTES, LARGE_BYTES][usize::from(fill % 2)]];
                recorded(&mut || {
                    file.read_exact_at(buffer, u64::from(block) * LARGE_BYTES as u64)
                })?;
                if buffer.iter().any(|it| *it != block) {
                    record.fail(*worker, Failure::WrongData);
                }
                Ok(())
            }
            Kind::LockCheck => recorded(&mut || match file.try_lock_shared() {
                Ok(()) => {
                    record.fail(*worker, Failure::LockLost);
                    file.unlock()
                }
                Err(TryLockError::WouldBlock) => Ok(()),
                Err(TryLockError::Error(error)) => Err(error),
            }),
        }
    }
}
