//! The one program on a mount. It changes the files of its own directory, and records each change in the volume's ledger.
//!
//! A lost deferred queue is reported to only one fsync, so a second program on the mount could not rely on its own.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Barrier};
use std::time::Duration;

use anyhow::Result;
use nix::libc::EDQUOT;
use nix::sched::{CloneFlags, unshare};
use parking_lot::Mutex;
use polyfs_model::history::ClientId;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::image::{self, BLOCK_BYTES, Reading, WriteId};
use super::ledger::{Change, Damage, Ledger, Ticket};
use crate::log::Log;
use crate::seats::Seat;

/// The longest pause between two steps of a writer.
pub(crate) const PAUSE_MAX: Duration = Duration::from_millis(300);
/// A directory with more files loses one at every step.
const FILES_MAX: usize = 24;
/// Random writes start below this block, in a file's first two chunks.
const OFFSET_MAX: usize = 400;

fn unique() -> u64 {
    static LAST: AtomicU64 = AtomicU64::new(0);
    LAST.fetch_add(1, Ordering::Relaxed) + 1
}

pub(crate) struct Writer {
    pub(crate) seat: Arc<Seat>,
    pub(crate) directory: String,
    pub(crate) ledger: Arc<Mutex<Ledger>>,
    pub(crate) log: Log,
    pub(crate) reading: Reading,
    pub(crate) is_deferred: bool,
    /// The changes of names that the next fsync covers, each with the mount that accepted it.
    pub(crate) unsynced: Vec<(Ticket, Option<ClientId>)>,
}

impl Writer {
    /// Makes one random change or read. Calls fail during faults, which leaves their changes unacknowledged.
    pub(crate) fn step(&mut self, random: &mut ChaCha8Rng) {
        let paths = self.ledger.lock().paths_in(&self.directory);
        let result = match (paths.choose(random), random.random_range(0..20)) {
            (Some(path), _) if paths.len() > FILES_MAX => self.remove(path),
            (None, _) | (_, 0) => self.create(random.random_range(64..300), true).map(drop),
            (_, 1..=3) => self
                .create(random.random_range(0..4), random.random())
                .map(drop),
            (_, 4) => self.create_unsynced(5),
            (Some(path), 5..=12) => {
                let start = random.random_range(0..OFFSET_MAX) / random.random_range(1..=20);
                let blocks = start..start + random.random_range(1..=16);
                self.write(path, blocks, random.random_ratio(3, 4))
            }
            (Some(path), 13) => self.truncate(path, random.random_range(0..OFFSET_MAX / 4)),
            (Some(path), 14) => self.remove(path),
            (Some(path), _) => self.verify(path),
        };
        if result.is_err_and(|error| error.raw_os_error() == Some(EDQUOT)) {
            self.ledger.lock().quota_errors += 1;
        }
    }

    /// Creates a file of so many blocks, and returns its path.
    pub(crate) fn create(&mut self, blocks: usize, syncs: bool) -> io::Result<String> {
        let path = format!("{}/f{}", self.directory, unique());
        let (ticket, mount) = (self.invoke(&path, Change::Create), self.seat.mount());
        let file = File::create_new(self.seat.path().join(&path))?;
        self.name_changed(ticket, mount);
        self.write_to(&file, &path, 0..blocks, syncs)?;
        Ok(path)
    }

    /// Creates small files in quick succession, which fills a deferred queue.
    pub(crate) fn create_unsynced(&mut self, count: usize) -> io::Result<()> {
        (0..count).try_for_each(|_| self.create(1, false).map(drop))
    }

    pub(crate) fn write(
        &mut self,
        path: &str,
        blocks: Range<usize>,
        syncs: bool,
    ) -> io::Result<()> {
        self.write_to(&self.open(path)?, path, blocks, syncs)
    }

    fn write_to(
        &mut self,
        file: &File,
        path: &str,
        blocks: Range<usize>,
        syncs: bool,
    ) -> io::Result<()> {
        let id = WriteId(unique());
        let ticket = self.invoke(path, Change::Write(id, blocks.clone()));
        let offset = (blocks.start * BLOCK_BYTES) as u64;
        file.write_all_at(&image::encode(id, blocks), offset)?;
        if syncs {
            self.sync(file, &ticket)
        } else {
            Ok(())
        }
    }

    fn truncate(&mut self, path: &str, length: usize) -> io::Result<()> {
        let file = self.open(path)?;
        let ticket = self.invoke(path, Change::Truncate(length));
        file.set_len((length * BLOCK_BYTES) as u64)?;
        self.sync(&file, &ticket)
    }

    pub(crate) fn remove(&mut self, path: &str) -> io::Result<()> {
        let (ticket, mount) = (self.invoke(path, Change::Remove), self.seat.mount());
        std::fs::remove_file(self.seat.path().join(path))?;
        self.name_changed(ticket, mount);
        Ok(())
    }

    /// Reads a file, and logs a violation if the ledger does not allow its content.
    pub(crate) fn verify(&self, path: &str) -> io::Result<()> {
        let from = self.log.now();
        let content = image::read_file(&self.seat.path().join(path), self.reading)?;
        let during = from..self.log.now();
        let violation = self
            .ledger
            .lock()
            .check_file(path, &content, &during, Damage::Nothing);
        if let Some(violation) = violation {
            self.log
                .violation(format!("{}: {violation}", self.seat.path().display()));
        }
        Ok(())
    }

    fn open(&self, path: &str) -> io::Result<File> {
        File::options()
            .write(true)
            .open(self.seat.path().join(path))
    }

    fn invoke(&self, path: &str, change: Change) -> Ticket {
        self.ledger.lock().invoke(path, change, self.log.now())
    }

    fn name_changed(&mut self, ticket: Ticket, mount: Option<ClientId>) {
        if self.is_deferred {
            self.unsynced.push((ticket, mount));
        } else {
            self.ledger.lock().acknowledge(&ticket, self.log.now());
        }
    }

    /// Only a failed fsync, or the death of the mount, excuses the loss of earlier names.
    fn sync(&mut self, file: &File, change: &Ticket) -> io::Result<()> {
        let unsynced = std::mem::take(&mut self.unsynced);
        file.sync_all()?;
        let (mount, now) = (self.seat.mount(), self.log.now());
        let mut ledger = self.ledger.lock();
        ledger.acknowledge(change, now);
        for (ticket, _) in unsynced
            .iter()
            .filter(|(_, by)| by.is_some() && *by == mount)
        {
            ledger.acknowledge(ticket, now);
        }
        self.log.promise(self.directory.clone());
        Ok(())
    }
}

/// Stops the writers when it is dropped, also by a panic.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs `body` while each writer works in a thread of its own.
pub(crate) fn while_running(
    writers: Vec<Writer>,
    seed: u64,
    body: &mut dyn FnMut() -> Result<()>,
) -> Result<()> {
    let stop = &AtomicBool::new(false);
    let unshared = &Barrier::new(writers.len() + 1);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(stop);
        for (stream, mut writer) in (0..).zip(writers) {
            let mut random = ChaCha8Rng::seed_from_u64(seed);
            random.set_stream(stream);
            scope.spawn(move || {
                // Otherwise every command would inherit this writer's files, and close them.
                let own_table = unshare(CloneFlags::CLONE_FILES);
                unshared.wait();
                own_table.expect("a thread may have descriptors of its own");
                while !stop.load(Ordering::Relaxed) {
                    writer.step(&mut random);
                    std::thread::sleep(PAUSE_MAX.mul_f64(random.random()));
                }
            });
        }
        // A writer's copy of a command's pipe would hide the end of its output.
        unshared.wait();
        body()
    })
}
