//! Measures a region's size, and how it is distributed over places, volumes and snapshots.
//!
//! A background scan reads all of a replica's keys when enough has changed. The result is not replicated, so it costs
//! no write.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_master::split_points::PlaceLoads;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_region::erasure::sealed;
use polyfs_region::space::SpaceCounter;
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::old_pages::PageMask;
use polyfs_schema::records::key;
use polyfs_schema::time::Instant;
use polyfs_schema::volume::space::RegionSpace;
use polyfs_store::disk::Dir;
use polyfs_store::state::{StateView, StoreError};

use super::holding::Holding;
use super::kv::mapped_pages;
use super::state::{GroupState, Scan};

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
    space: Option<Arc<RegionSpace>>,
    is_busy: bool,
    /// The numbers of the latest measurement that has begun, and of the one in `last`. A split begins its own.
    begun: u64,
    finished: u64,
}

impl SizeTracker {
    pub(super) fn note(&self, entry_bytes: usize) {
        self.changed
            .fetch_add(entry_bytes as u64, Ordering::Relaxed);
    }

    /// Invalidates the measurement, after a snapshot or split.
    pub(super) fn forget(&self) {
        let known = &mut *self.known.lock();
        (known.last, known.space) = (None, None);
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
                let _scanning = state.shared.scan_turn(Scan::Size).await;
                state.weigh().await;
                state.scale.known.lock().is_busy = false;
            });
        }
        self.scale.known.lock().last
    }

    /// Whether the latest measurement covers every applied entry.
    pub fn is_measured(&self) -> bool {
        let known = self.scale.known.lock();
        known.last.is_some()
            && known.finished == known.begun
            && self.scale.changed.load(Ordering::Relaxed) == 0
    }

    /// The owners of the region's bytes at the latest measurement.
    pub fn space(&self) -> Option<Arc<RegionSpace>> {
        self.scale.known.lock().space.clone()
    }

    /// Measures the bytes of each place. `None` if a read fails, or the state is replaced meanwhile.
    pub async fn weigh(&self) -> Option<PlaceLoads> {
        let number = {
            let mut known = self.scale.known.lock();
            known.begun += 1;
            known.begun
        };
        // The view is taken last: an entry that it lacks must cause another measurement.
        self.scale.changed.store(0, Ordering::Relaxed);
        let (group, holding, region) = (self.group, self.holding(), self.descriptor());
        let version = self.gate.version()?;
        let view = self.shared.db().view().ok()?;
        let runtime = self.log.runtime();
        let walked = runtime.blocking(Lane::Read, move || {
            let mut counter = SpaceCounter::default();
            let (shares, records) = walk(&view, holding, &mut counter)?;
            let space = region
                .zip(view.get_group(group)?)
                .map(|(region, record)| RegionSpace {
                    epoch: region.epoch,
                    index: record.applied,
                    rows: counter.finish(),
                });
            Ok((shares, records, space))
        });
        let walked = walked.await;
        if self.holding() != holding || self.gate.version() != Some(version) {
            return None;
        }
        let failed = |error: &StoreError| self.log.health().store_failed(self.group, error);
        let (shares, records, space) = walked.inspect_err(failed).ok()?;
        let mut known = self.scale.known.lock();
        // A split's measurement may overtake the periodic one.
        if known.space.as_ref().map(|it| it.index) <= space.as_ref().map(|it| it.index) {
            known.space = space.map(Arc::new);
        }
        known.finished = number;
        known.last = Some(Weighed {
            bytes: shares.total(),
            is_divisible: shares.is_divisible(),
            old_at: runtime.now().mono + AGE_MIN + AGE_PER_RECORD * records,
        });
        Some(shares)
    }
}

/// The bytes of each place, and how many records there are.
fn walk<D: Dir>(
    view: &StateView<D>,
    holding: Holding,
    counter: &mut SpaceCounter,
) -> Result<(PlaceLoads, u32), StoreError> {
    let (mut shares, mut records) = (PlaceLoads::default(), 0_u32);
    let mut add = |key: &[u8], bytes: usize| {
        records = records.saturating_add(1);
        if let Some(place) = key::place_of(key) {
            shares.add(place, (key.len() + bytes) as u64);
        }
        [key, &[0]].concat()
    };
    let stored_pages = |key: &[u8]| {
        let map = view.chunk_map(holding.lineage, key);
        map.map(|map| map.as_deref().map_or(PageMask::NONE, mapped_pages))
    };
    let mut next = Some(Vec::new());
    while let Some(from) = next.take() {
        for (key, value) in holding.scan(view, (&from, None), AT_ONCE)? {
            let pages = match SpaceCounter::needs_pages(&key) {
                true => stored_pages(&key)?,
                false => PageMask::NONE,
            };
            counter.add_record(&key, &value, pages);
            next = Some(add(&key, value.len() + sealed::sealed_bytes(&key, &value)));
        }
    }
    next = Some(Vec::new());
    while let Some(from) = next.take() {
        for key in holding.chunk_keys(view, &from, AT_ONCE)? {
            let pages = stored_pages(&key)?;
            counter.add_pages(&key, pages);
            next = Some(add(&key, pages.count() as usize * PAGE_BYTES));
        }
    }
    Ok((shares, records))
}
