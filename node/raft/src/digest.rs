//! Digests of a replica's state at an exact log index, taken while writes go on.
//!
//! A comparison pins a view when it begins, and another after each blank entry. The leader's next blank entry therefore gives
//! all replicas a view of the same index. Views hold back freed space, so a comparison expires unless it is polled.

use std::sync::Arc;
use std::time::Duration;

use crc_fast::{CrcAlgorithm, checksum};
use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_schema::limits::PAGE_BYTES;
pub use polyfs_schema::scrub::{Digest, DigestProgress};
use polyfs_schema::time::Instant;
use polyfs_store::disk::Dir;
use polyfs_store::state::{StateView, StoreError};

use super::holding::Holding;
use super::state::{GroupState, ReplicaRecord};

const EXPIRES_AFTER: Duration = Duration::from_secs(30);
const COMPARISONS_MAX: usize = 16;
const VIEWS_MAX: usize = 16;
/// Read in one step.
const RECORDS: usize = 1024;
const CHUNKS: usize = 8;

type View<R> = (Arc<StateView<<R as Runtime>::Dir>>, Holding);

struct Comparison<R: Runtime> {
    polled: Instant,
    views: SortedMap<u64, View<R>>,
    /// `None` until the index is chosen and applied.
    progress: Option<DigestProgress>,
}

/// The comparisons of one replica, by the token that the caller chose.
pub struct Digests<R: Runtime>(Mutex<SortedMap<u64, Comparison<R>>>);

fn pin<R: Runtime>(state: &GroupState<R>) -> Option<(ReplicaRecord, View<R>)> {
    state.gate.version()?;
    let view = state.shared.db().view().ok()?;
    let record = ReplicaRecord::decode(&view.get_group(state.group).ok()??).ok()?;
    let holding = record.holding();
    Some((record, (Arc::new(view), holding)))
}

impl<R: Runtime> Digests<R> {
    pub(super) fn new() -> Self {
        Self(Mutex::default())
    }

    /// Begins a comparison; returns the record of the state that it has pinned.
    pub fn begin(&self, state: &GroupState<R>, token: u64) -> Option<ReplicaRecord> {
        let (mut all, runtime) = (self.0.lock(), state.log.runtime().clone());
        let (record, view) = pin(state).filter(|_| all.len() < COMPARISONS_MAX)?;
        let comparison = Comparison {
            polled: runtime.now().mono,
            views: SortedMap::from([(record.applied_index(), view)]),
            progress: None,
        };
        all.insert(token, comparison);
        let digests = Arc::clone(&state.digests);
        state.log.runtime().spawn(async move {
            while digests.0.lock().contains_key(&token) {
                runtime.sleep(EXPIRES_AFTER).await;
                let now = runtime.now().mono;
                digests
                    .0
                    .lock()
                    .retain(|_, it| now.since(it.polled) < EXPIRES_AFTER);
            }
        });
        Some(record)
    }

    /// Ends a comparison, and releases its view.
    pub fn end(&self, token: u64) {
        self.0.lock().remove(&token);
    }

    /// To be called after a blank entry is applied, before the next entry is.
    pub(super) fn blank_applied(&self, state: &GroupState<R>) {
        for comparison in self.0.lock().values_mut() {
            if comparison.progress.is_none()
                && comparison.views.len() < VIEWS_MAX
                && let Some((record, view)) = pin(state)
            {
                comparison.views.insert(record.applied_index(), view);
            }
        }
    }

    /// Starts the digest at `index` as soon as that is applied, and reports on it.
    pub fn poll(&self, state: &GroupState<R>, token: u64, index: u64) -> DigestProgress {
        let (applied, runtime) = (state.applied_index(), state.log.runtime());
        let mut all = self.0.lock();
        let Some(comparison) = all.get_mut(&token) else {
            return DigestProgress::Failed("the comparison was interrupted".into());
        };
        comparison.polled = runtime.now().mono;
        if let Some(view) = comparison.views.remove(&index) {
            comparison.views.clear();
            comparison.progress = Some(DigestProgress::Reading(0));
            runtime.spawn(Arc::clone(&state.digests).compute(runtime.clone(), token, view));
        }
        comparison
            .progress
            .clone()
            .unwrap_or_else(|| match applied > index {
                true => DigestProgress::Failed(format!("a snapshot has skipped index {index}")),
                false => DigestProgress::Behind(applied),
            })
    }

    async fn compute(self: Arc<Self>, runtime: R, token: u64, (view, holding): View<R>) {
        let (mut next, mut steps) = (Some(Cursor::default()), 0);
        while let Some(mut cursor) = next.take() {
            let view = Arc::clone(&view);
            let step = move || cursor.step(&view, holding).map(|more| (more, cursor));
            steps += 1;
            let progress = match runtime.blocking(Lane::Read, step).await {
                Ok((true, cursor)) => {
                    next = Some(cursor);
                    DigestProgress::Reading(steps)
                }
                Ok((false, cursor)) => DigestProgress::Done(cursor.digest),
                Err(error) => DigestProgress::Failed(error.to_string()),
            };
            match self.0.lock().get_mut(&token) {
                Some(comparison) => comparison.progress = Some(progress),
                None => return,
            }
        }
    }
}

/// The next record and chunk to read, and the digest of all before them.
#[derive(Default)]
struct Cursor {
    record: Vec<u8>,
    chunk: Vec<u8>,
    digest: Digest,
}

/// Two polynomials, because a CRC is blind to data that ends in the same CRC of itself.
fn crc_pair(bytes: &[u8]) -> u128 {
    let [high, low] = [CrcAlgorithm::Crc64Nvme, CrcAlgorithm::Crc64Xz]
        .map(|crc| u128::from(checksum(crc, bytes)));
    high << 64 | low
}

fn chain(hash: &mut u128, bytes: &[u8]) {
    let pair = [*hash, crc_pair(bytes)].map(u128::to_le_bytes);
    *hash = crc_pair(pair.as_flattened());
}

impl Cursor {
    /// Returns whether more may follow.
    fn step<D: Dir>(&mut self, view: &StateView<D>, holding: Holding) -> Result<bool, StoreError> {
        let records = holding.scan(view, (&self.record, None), RECORDS)?;
        for (key, value) in &records {
            chain(&mut self.digest.records, key);
            chain(&mut self.digest.records, value);
            self.record = [key, &[0][..]].concat();
        }
        let chunks = holding.chunk_keys(view, &self.chunk, CHUNKS)?;
        for key in &chunks {
            chain(&mut self.digest.chunks, key);
            let map = view.chunk_map(holding.lineage, key)?;
            for piece in map.iter().flat_map(|map| map.pieces()) {
                let pages = piece.pages();
                let offset = u64::from(pages.start) * PAGE_BYTES as u64;
                let bytes =
                    view.read_chunk(holding.lineage, key, offset, pages.len() * PAGE_BYTES)?;
                // One replica may store a page of zeros where another has a hole.
                let pages = pages.zip(bytes.chunks(PAGE_BYTES));
                for (number, page) in pages.filter(|(_, page)| **page != [0; PAGE_BYTES]) {
                    chain(&mut self.digest.chunks, &number.to_le_bytes());
                    chain(&mut self.digest.chunks, page);
                }
            }
            self.chunk = [key, &[0][..]].concat();
        }
        Ok(!records.is_empty() || !chunks.is_empty())
    }
}
