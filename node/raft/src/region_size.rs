//! Measures a region's size, and how it is distributed over places.
//!
//! A background scan reads all of a replica's keys when enough has changed. The result is not replicated, so it costs
//! no write.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_region::cuts::Shares;
use polyfs_region::sealed;
use polyfs_schema::key;
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::time::Instant;
use polyfs_store::disk::Dir;
use polyfs_store::state::{StateView, StoreError};

use super::holding::Holding;
use super::state::GroupState;

/// Records read at once.
const AT_ONCE: usize = 1024;
/// A region is measured again after entries of this fraction of its size were applied.
const CHANGED_PART: u64 = 4;
/// After any change, it is also measured again at this age, plus [`AGE_PER_RECORD`] for each record.
const AGE_MIN: Duration = Duration::from_secs(5);
/// A few hundred times the cost of reading a record.
const AGE_PER_RECORD: Duration = Duration::from_micros(250);

/// The result of a measurement.
#[derive(Clone, Copy, Debug)]
pub struct Weighed {
    /// Its size in bytes.
    pub bytes: u64,
    /// Whether a split could divide it.
    pub is_divisible: bool,
    /// From this time on, any change triggers a new measurement.
    old_at: Instant,
}

/// One replica's latest measurement.
#[derive(Debug, Default)]
pub(super) struct SizeTracker {
    known: Mutex<Known>,
    /// The bytes of the entries applied since the last measurement began.
    changed: AtomicU64,
}

#[derive(Debug, Default)]
struct Known {
    last: Option<Weighed>,
    is_busy: bool,
}

impl SizeTracker {
    pub(super) fn note(&self, entry_bytes: usize) {
        self.changed
            .fetch_add(entry_bytes as u64, Ordering::Relaxed);
    }

    /// Invalidates the measurement, after a snapshot or split.
    pub(super) fn forget(&self) {
        self.known.lock().last = None;
    }

    /// Whether the caller must start a measurement.
    fn begin(&self, now: Instant) -> bool {
        let (mut known, changed) = (self.known.lock(), self.changed.load(Ordering::Relaxed));
        let is_old = |last: Weighed| changed > last.bytes / CHANGED_PART || now >= last.old_at;
        let is_due = !known.is_busy && known.last.is_none_or(|last| changed > 0 && is_old(last));
        known.is_busy |= is_due;
        is_due
    }
}

impl<R: Runtime> GroupState<R> {
    /// The latest measurement. Starts another if one is due.
    pub fn weighed(&self) -> Option<Weighed> {
        if self.scale.begin(self.log.runtime().now().mono) {
            let state = self.clone();
            self.log.runtime().spawn(async move {
                state.weigh().await;
                state.scale.known.lock().is_busy = false;
            });
        }
        self.scale.known.lock().last
    }

    /// Measures the bytes of each place. `None` if a read fails, or the state is replaced meanwhile.
    pub async fn weigh(&self) -> Option<Shares> {
        let (view, holding) = (self.shared.db().view().ok()?, self.holding());
        self.scale.changed.store(0, Ordering::Relaxed);
        let runtime = self.log.runtime();
        let walked = runtime.blocking(Lane::Read, move || walk(&view, holding));
        let walked = walked.await;
        if self.holding() != holding {
            return None;
        }
        let failed = |error: &StoreError| self.log.health().store_failed(self.group, error);
        let (shares, records) = walked.inspect_err(failed).ok()?;
        self.scale.known.lock().last = Some(Weighed {
            bytes: shares.total(),
            is_divisible: shares.is_divisible(),
            old_at: runtime.now().mono + AGE_MIN + AGE_PER_RECORD * records,
        });
        Some(shares)
    }
}

/// The bytes of each place, and how many records there are.
fn walk<D: Dir>(view: &StateView<D>, holding: Holding) -> Result<(Shares, u32), StoreError> {
    let (mut shares, mut records) = (Shares::default(), 0_u32);
    let mut add = |key: &[u8], bytes: usize| {
        records = records.saturating_add(1);
        if let Some(place) = key::place_of(key) {
            shares.add(place, (key.len() + bytes) as u64);
        }
        [key, &[0]].concat()
    };
    let mut next = Some(Vec::new());
    while let Some(from) = next.take() {
        for (key, value) in holding.scan(view, (&from, None), AT_ONCE)? {
            next = Some(add(&key, value.len() + sealed::sealed_bytes(&key, &value)));
        }
    }
    next = Some(Vec::new());
    while let Some(from) = next.take() {
        for key in holding.chunk_keys(view, &from, AT_ONCE)? {
            let map = view.chunk_map(holding.lineage, &key)?;
            let pieces = map.iter().flat_map(|map| map.pieces());
            let pages: usize = pieces.map(|piece| piece.pages().len()).sum();
            next = Some(add(&key, pages * PAGE_BYTES));
        }
    }
    Ok((shares, records))
}
