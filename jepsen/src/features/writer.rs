//! The one program on a mount. It changes the files of its own directory, and records each change in the volume's ledger.
//!
//! A lost deferred queue is reported to only one fsync, so a second program on the mount could not rely on its own.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nix::libc::EDQUOT;
use parking_lot::Mutex;
use polyfs_model::history::ClientId;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use rand_chacha::ChaCha8Rng;

use super::image::{self, BLOCK_BYTES, Reading, WriteId};
use super::ledger::{Change, Damage, Ledger, Ticket};
use crate::log::Log;
use crate::seats::Seat;

/// A directory with more files loses one at every step.
const FILES_MAX: usize = 24;
/// Random writes start below this block, in a file's first two chunks.
const OFFSET_MAX: usize = 400;

fn unique() -> u64 {
    static LAST: AtomicU64 = AtomicU64::new(0);
    LAST.fetch_add(1, Ordering::Relaxed) + 1
}

pub(super) struct Writer {
    pub(super) seat: Arc<Seat>,
    pub(super) directory: String,
    pub(super) ledger: Arc<Mutex<Ledger>>,
    pub(super) log: Log,
    pub(super) reading: Reading,
    pub(super) is_deferred: bool,
    /// The changes of names that the next fsync covers, each with the mount that accepted it.
    pub(super) unsynced: Vec<(Ticket, Option<ClientId>)>,
}

impl Writer {
    /// Makes one random change or read. Calls fail during faults, which leaves their changes unacknowledged.
    pub(super) fn step(&mut self, random: &mut ChaCha8Rng) {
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
    pub(super) fn create(&mut self, blocks: usize, syncs: bool) -> io::Result<String> {
        let path = format!("{}/f{}", self.directory, unique());
        let (ticket, mount) = (self.invoke(&path, Change::Create), self.seat.mount());
        let file = File::create_new(self.seat.path().join(&path))?;
        self.name_changed(ticket, mount);
        self.write_to(&file, &path, 0..blocks, syncs)?;
        Ok(path)
    }

    /// Creates small files in quick succession, which fills a deferred queue.
    pub(super) fn create_unsynced(&mut self, count: usize) -> io::Result<()> {
        (0..count).try_for_each(|_| self.create(1, false).map(drop))
    }

    pub(super) fn write(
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

    fn remove(&mut self, path: &str) -> io::Result<()> {
        let (ticket, mount) = (self.invoke(path, Change::Remove), self.seat.mount());
        std::fs::remove_file(self.seat.path().join(path))?;
        self.name_changed(ticket, mount);
        Ok(())
    }

    fn verify(&self, path: &str) -> io::Result<()> {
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
