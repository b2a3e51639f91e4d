//! Which mount clients use, while mounts die and are replaced.
//!
//! Owns the changing of a mount under its clients: they let go of the dead one before the history says that it has died,
//! and begin anew on the next.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use parking_lot::RwLock;
use polyfs_model::history::ClientId;
use polyfs_processes::metadata::Metadata;
use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;

use crate::client::{Cache, Client};
use crate::log::Log;
use crate::workloads::Workload;

/// Between two steps of a client.
const PAUSE_MAX: Duration = Duration::from_millis(40);

/// The mount in one place, one after the other.
pub(crate) struct Seat {
    path: PathBuf,
    /// Who it is in the history, if it is there. Clients hold it while they use it.
    mounted: RwLock<Option<ClientId>>,
    /// Clients are to let go.
    leave: Arc<AtomicBool>,
    over: AtomicBool,
    cache: Cache,
    metadata: Metadata,
    log: Log,
}

/// Numbers of mounts, in order.
fn next() -> ClientId {
    static LAST: AtomicU32 = AtomicU32::new(0);
    ClientId(LAST.fetch_add(1, Ordering::Relaxed) + 1)
}

impl Seat {
    /// A place for a mount.
    pub(crate) fn new(path: &Path, cache: Cache, metadata: Metadata, log: &Log) -> Self {
        Self {
            path: path.to_owned(),
            mounted: RwLock::default(),
            leave: Arc::default(),
            over: AtomicBool::new(false),
            cache,
            metadata,
            log: log.clone(),
        }
    }

    /// Where that is.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The mount that is there now.
    pub(crate) fn mount(&self) -> Option<ClientId> {
        *self.mounted.read()
    }

    /// A client of the mount that is there now.
    pub(crate) fn client(&self, number: usize) -> Result<Client> {
        let mounted = self.mounted.read().context("nothing is mounted")?;
        Client::new(
            number,
            mounted,
            &self.path,
            self.cache,
            &self.log,
            &self.leave,
        )
    }

    /// Works until the run is over, on one mount after the other.
    pub(crate) fn work(&self, number: usize, workload: &Workload, random: &mut ChaCha8Rng) {
        while !self.over.load(Ordering::Acquire) {
            let mounted = self.mounted.read();
            let client = mounted
                .map(|id| Client::new(number, id, &self.path, self.cache, &self.log, &self.leave));
            if let Some(Ok(mut client)) = client {
                let mut work = (workload.work)(&client);
                while !client.is_over() {
                    work.step(&mut client, random);
                    client.rest(PAUSE_MAX.mul_f64(random.random()));
                }
            }
            drop(mounted);
            // Whoever waits for all to leave has its turn.
            std::thread::sleep(PAUSE_MAX);
        }
    }

    /// The mount was killed: returns when its clients have let go.
    pub(crate) fn vacate(&self) {
        self.leave.store(true, Ordering::Release);
        if let Some(dead) = self.mounted.write().take() {
            // With O_DIRECT a write is committed when it returns (P9).
            if self.cache == Cache::Used {
                self.log.lost_unsynced(dead);
            }
            if self.metadata == Metadata::Deferred {
                self.log.may_lose_tail(dead);
            }
            self.log.died(dead);
        }
    }

    /// A mount is there.
    pub(crate) fn occupy(&self) {
        let mut mounted = self.mounted.write();
        *mounted = Some(next());
        self.leave.store(false, Ordering::Release);
    }

    /// The run is over.
    pub(crate) fn end(&self) {
        self.over.store(true, Ordering::Release);
        self.leave.store(true, Ordering::Release);
    }
}
