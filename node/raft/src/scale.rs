//! How large a region is, and where its bytes are.
//!
//! Owns the weighing: a walk over all that a replica holds, beside everything else, when enough has changed. Deliberately no
//! part of the replicated state: it costs no entry a write.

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
/// A region is weighed again when entries of this part of its size were applied ...
const CHANGED_PART: u64 = 4;
/// ... or, if any were, after this ...
const AGE_MIN: Duration = Duration::from_secs(5);
/// ... and this for each record: some hundred times what reading one takes.
const AGE_PER_RECORD: Duration = Duration::from_micros(250);

/// What a weighing found.
#[derive(Clone, Copy, Debug)]
pub struct Weighed {
    pub bytes: u64,
    pub is_divisible: bool,
    /// From then on any change is reason for another.
    old_at: Instant,
}

/// What is known of one replica.
#[derive(Debug, Default)]
pub(super) struct Scale {
    known: Mutex<Known>,
    /// Bytes of the entries that were applied since the last weighing began.
    changed: AtomicU64,
}

#[derive(Debug, Default)]
struct Known {
    last: Option<Weighed>,
    is_busy: bool,
}

impl Scale {
    pub(super) fn note(&self, entry_bytes: usize) {
        self.changed
            .fetch_add(entry_bytes as u64, Ordering::Relaxed);
    }

    /// The region holds something else now.
    pub(super) fn forget(&self) {
        self.known.lock().last = None;
    }

    /// Whether the caller is to weigh.
    fn begin(&self, now: Instant) -> bool {
        let (mut known, changed) = (self.known.lock(), self.changed.load(Ordering::Relaxed));
        let is_old = |last: Weighed| changed > last.bytes / CHANGED_PART || now >= last.old_at;
        let is_due = !known.is_busy && known.last.is_none_or(|last| changed > 0 && is_old(last));
        known.is_busy |= is_due;
        is_due
    }
}

impl<R: Runtime> GroupState<R> {
    /// How large it was lately; who asks has it weighed when that is due.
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

    /// The bytes of each of its places now; `None` when they can't be read, or it holds something else meanwhile.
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
