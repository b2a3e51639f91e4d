//! Reads and receives snapshots of a replica's state.
//!
//! A snapshot is a pinned view of the state, not a file. Its metadata always matches that view exactly, because
//! openraft credits the follower with the metadata that it was given.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use polyfs_net::log_event::LogEvent;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::SnapshotPiece;
use polyfs_schema::codec::DecodeError;
use polyfs_schema::ids::{GroupId, Lineage};
use polyfs_schema::limits::{CHUNK_BYTES, FRAME_HEADER_BYTES_MAX, PAGE_BYTES};
use polyfs_schema::time::Instant;
use polyfs_store::disk::{Dir, DiskError};
use polyfs_store::state::{LineageState, RegionKv, StateView, StoreError};

use super::holding::Holding;
use super::state::{ReplicaRecord, SharedState};
use super::types::{LeaderTerm, LogId, Membership, SnapshotMeta, Vote};
use crate::health::Health;

/// A snapshot, as openraft passes it around.
pub type SnapshotOf<R> = openraft::storage::Snapshot<LeaderTerm, Membership, Snapshot<R>>;

/// Where a snapshot's content is.
pub enum Snapshot<R: Runtime> {
    /// Nowhere: only its metadata counts. When it is installed, it stands for a staged difference.
    Known,
    /// In a view of this node's state. Damage is reported to the `Health`.
    Pinned(Arc<StateView<R::Dir>>, Holding, Health),
    /// Received, under a lineage of its own, not yet current (P5).
    Staged(Lineage),
}

impl<R: Runtime> Snapshot<R> {
    /// The lineage it was received under.
    #[must_use]
    pub fn staged(&self) -> Option<Lineage> {
        match self {
            Self::Staged(lineage) => Some(*lineage),
            Self::Known | Self::Pinned(..) => None,
        }
    }
}

/// Pins a group's current state, with its matching metadata. `None` if it has applied nothing.
///
/// # Errors
/// When the state can't be read.
pub(super) fn pin<R: Runtime>(
    state: &SharedState<R>,
    group: GroupId,
    health: &Health,
) -> Result<Option<SnapshotOf<R>>, StoreError> {
    let view = state.db().view()?;
    let Some(record) = view.get_group(group)? else {
        return Ok(None);
    };
    let record = ReplicaRecord::decode(&record)?;
    if record.applied.is_none() {
        return Ok(None);
    }
    let snapshot = Snapshot::Pinned(Arc::new(view), record.holding(), health.clone());
    Ok(Some(SnapshotOf::<R> {
        meta: record.meta(),
        snapshot,
    }))
}

/// The piece count that a receiver reports if it needs no piece.
pub(super) const ALL_PIECES: u64 = u64::MAX;
/// The timeout for one piece.
pub(super) const PIECE_DEADLINE: Duration = Duration::from_secs(5);
/// One more piece is in flight for each such part of the round trip, up to [`PIECES_AHEAD_MAX`].
pub(super) const ROUND_TRIP_PER_PIECE: Duration = Duration::from_millis(20);
pub(super) const PIECES_AHEAD_MAX: u64 = 5;
/// A piece that has overtaken its predecessor at the receiver checks for it this often.
const REORDER_PAUSE: Duration = Duration::from_millis(5);
/// A piece that found the disk full is remembered this long, which spans the start of the sender's next attempt.
pub(super) const DISK_FULL_KEPT: Duration = Duration::from_secs(20);
/// The most key-value pairs in one piece.
const PAIRS_MAX: usize = 256;
/// Their most bytes, since they travel in a frame's header. One pair is far smaller.
const PAIR_BYTES_MAX: usize = FRAME_HEADER_BYTES_MAX / 4;
/// The chunk bytes at which a piece is complete.
const PIECE_BYTES_MAX: usize = 1 << 20;

/// The content of a [`SnapshotPiece`], and its frame's payload.
#[derive(Default, PartialEq)]
pub(super) struct Piece {
    pub(super) pairs: Vec<(Bytes, Bytes)>,
    pub(super) chunks: Vec<(Bytes, u64, u32)>,
    pub(super) payload: Vec<Bytes>,
}

/// A position in a view: all keys come first, then all chunks. The same state always yields the same pieces.
#[derive(Default)]
pub(super) struct Cursor {
    from: Vec<u8>,
    in_chunks: bool,
    done: bool,
    /// The number of pieces so far.
    pub(super) pieces: u64,
    /// The number of pieces that the receiver has. Their data is not read.
    skip: u64,
}

fn after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Drops pairs that are too many for one piece; the first always stays.
fn fit(pairs: &mut Vec<(Vec<u8>, Vec<u8>)>) {
    let mut bytes = 0;
    let mut fits = |(key, value): &(Vec<u8>, Vec<u8>)| {
        bytes += key.len() + value.len();
        bytes <= PAIR_BYTES_MAX
    };
    let count = pairs.iter().take_while(|pair| fits(pair)).count();
    pairs.truncate(count.max(1));
}

impl Cursor {
    /// A cursor for a receiver that already has `skip` pieces.
    pub(super) fn skipping(skip: u64) -> Self {
        Self {
            skip,
            ..Self::default()
        }
    }

    /// Reads the next piece that the receiver lacks, and returns the cursor after it.
    pub(super) fn read<D: Dir>(
        mut self,
        view: &StateView<D>,
        holding: Holding,
    ) -> Result<(Self, Option<Piece>), StoreError> {
        loop {
            let next = self.next(view, holding)?;
            self.pieces += u64::from(next.is_some());
            if next.is_none() || self.pieces > self.skip {
                return Ok((self, next));
            }
        }
    }

    fn next<D: Dir>(
        &mut self,
        view: &StateView<D>,
        holding: Holding,
    ) -> Result<Option<Piece>, StoreError> {
        if !self.in_chunks {
            let mut pairs = holding.scan(view, (&self.from, None), PAIRS_MAX)?;
            fit(&mut pairs);
            if let Some((last, _)) = pairs.last() {
                self.from = after(last);
                let pairs = pairs
                    .into_iter()
                    .map(|(key, value)| (key.into(), value.into()));
                return Ok(Some(Piece {
                    pairs: pairs.collect(),
                    ..Piece::default()
                }));
            }
            self.in_chunks = true;
            self.from.clear();
        }
        if self.done {
            return Ok(None);
        }
        let (mut chunks, mut payload, mut bytes) = (vec![], vec![], 0);
        while bytes < PIECE_BYTES_MAX {
            let keys = holding.chunk_keys(view, &self.from, 1)?;
            let Some(key) = keys.into_iter().next() else {
                self.done = true;
                break;
            };
            self.from = after(&key);
            let map = view.chunk_map(holding.lineage, &key)?;
            let before = chunks.len();
            for piece in map.iter().flat_map(|map| map.pieces()) {
                let pages = piece.pages();
                let offset = u64::from(pages.start) * PAGE_BYTES as u64;
                let len = usize::from(pages.end - pages.start) * PAGE_BYTES;
                let own = u32::try_from(len).expect("a chunk is 1 MiB");
                chunks.push((Bytes::copy_from_slice(&key), offset, own));
                if self.pieces >= self.skip {
                    payload.push(view.read_chunk(holding.lineage, &key, offset, len)?);
                }
                bytes += len;
            }
            // The chunk exists and is all zeros. If the receiver lacked it, a read would report data loss.
            if chunks.len() == before {
                chunks.push((key.into(), 0, 0));
                bytes += PAGE_BYTES;
            }
        }
        Ok((!chunks.is_empty()).then_some(Piece {
            pairs: vec![],
            chunks,
            payload,
        }))
    }
}

/// Writes a piece and its payload into the state. After an error the batch must be dropped.
///
/// # Errors
/// If the piece and its payload do not match; I/O errors.
pub fn take_in<D: Dir>(
    state: &mut LineageState<'_, D>,
    piece: &SnapshotPiece,
    mut payload: Bytes,
) -> Result<(), StoreError> {
    for (key, value) in &piece.pairs {
        state.put(key, value)?;
    }
    for (key, offset, bytes) in &piece.chunks {
        let bytes = usize::try_from(*bytes).expect("usize has at least 32 bits");
        let end = offset.checked_add(bytes as u64);
        if bytes > payload.len() || end.is_none_or(|end| end > CHUNK_BYTES) {
            return Err(DecodeError::Invalid("snapshot piece").into());
        }
        state.write_small(key, *offset, &payload.split_to(bytes))?;
    }
    Ok(())
}

/// A snapshot that is being received.
#[derive(Debug)]
pub(super) struct Staging {
    /// The leader that began it.
    from: Vote,
    last: Option<LogId>,
    lineage: Lineage,
    pieces: u64,
}

/// Receives snapshots for one replica.
pub(super) struct SnapshotReceiver<R: Runtime> {
    state: SharedState<R>,
    runtime: R,
    staging: futures::lock::Mutex<Option<Staging>>,
    /// The replica is being destroyed. Set under the staging lock.
    closed: AtomicBool,
    /// The bytes received of the current snapshot.
    received: AtomicU64,
    /// When a piece last found the disk full, unless a snapshot was completed since.
    disk_full_at: Mutex<Option<Instant>>,
}

impl<R: Runtime> SnapshotReceiver<R> {
    pub(super) fn new(state: SharedState<R>, runtime: R) -> Self {
        Self {
            state,
            runtime,
            staging: futures::lock::Mutex::new(None),
            closed: AtomicBool::new(false),
            received: AtomicU64::new(0),
            disk_full_at: Mutex::new(None),
        }
    }

    /// The bytes received of an incomplete snapshot.
    pub(super) fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }

    /// Whether a snapshot has recently failed for lack of disk space.
    pub(super) fn lacks_space(&self) -> bool {
        let at = *self.disk_full_at.lock();
        at.is_some_and(|at| self.runtime.now().mono.since(at) < DISK_FULL_KEPT)
    }

    /// Deletes the staged snapshot, and rejects all later ones.
    pub(super) async fn close(&self) {
        let mut staging = self.staging.lock().await;
        self.closed.store(true, Ordering::Relaxed);
        if let Some(staged) = staging.take() {
            self.forget(staged.lineage);
        }
    }

    /// Deletes the staged snapshot.
    pub(super) async fn abandon(&self) {
        if let Some(staged) = self.staging.lock().await.take() {
            self.received.store(0, Ordering::Relaxed);
            self.forget(staged.lineage);
        }
    }

    /// Returns how many pieces of this snapshot are staged, and drops those of any other. `None` once closed.
    pub(super) async fn begin(&self, from: Vote, meta: &SnapshotMeta) -> Option<u64> {
        let mut staging = self.staging.lock().await;
        if self.closed.load(Ordering::Relaxed) {
            return None;
        }
        if staging.as_ref().is_some_and(|staging| staging.from != from) {
            tracing::info!(name: LogEvent::SnapshotSenderChanged.name(), "leader changed during a snapshot transfer");
        }
        if let Some(old) = staging.take_if(|staging| staging.last != meta.last_log_id) {
            self.received.store(0, Ordering::Relaxed);
            self.forget(old.lineage);
        }
        let last = meta.last_log_id;
        let fresh = || Staging {
            from,
            last,
            lineage: Lineage(self.runtime.random()),
            pieces: 0,
        };
        Some(staging.get_or_insert_with(fresh).pieces)
    }

    /// Stores the next piece, and returns how many are staged.
    pub(super) async fn piece(
        &self,
        piece: SnapshotPiece,
        payload: Bytes,
    ) -> Result<u64, StoreError> {
        // Pieces arrive in order, but each is handled by its own task.
        let give_up = self.runtime.now().mono + PIECE_DEADLINE;
        let is_early = |staged: &Staging| {
            let ahead = piece.number.saturating_sub(staged.pieces);
            staged.last == piece.last && (1..=PIECES_AHEAD_MAX).contains(&ahead)
        };
        while self.staging.lock().await.as_ref().is_some_and(is_early)
            && self.runtime.now().mono < give_up
        {
            self.runtime.sleep(REORDER_PAUSE).await;
        }
        let mut staging = self.staging.lock().await;
        let Some(staging) = staging
            .as_mut()
            .filter(|staging| staging.last == piece.last)
        else {
            return Ok(0);
        };
        if staging.pieces != piece.number {
            return Ok(staging.pieces);
        }
        assert!(
            !self.closed.load(Ordering::Relaxed),
            "a destroyed replica stages no snapshot"
        );
        let _turn = self.state.turn().await;
        let mut batch = self.state.db().begin()?;
        let taken = take_in(&mut batch.lineage(staging.lineage)?, &piece, payload);
        let stored = taken.and_then(|()| batch.commit());
        if stored == Err(StoreError::Disk(DiskError::Full)) {
            *self.disk_full_at.lock() = Some(self.runtime.now().mono);
        }
        stored?;
        self.state.mark_changed();
        staging.pieces += 1;
        self.received
            .fetch_add(piece.bytes() as u64, Ordering::Relaxed);
        Ok(staging.pieces)
    }

    /// Deletes a snapshot that was not installed.
    pub(super) fn forget(&self, lineage: Lineage) {
        self.state.sweep_later(lineage);
    }

    /// Takes the snapshot, if it is complete.
    pub(super) async fn end(&self, meta: SnapshotMeta, pieces: u64) -> Option<SnapshotOf<R>> {
        let mut staging = self.staging.lock().await;
        let staged = staging
            .take_if(|staging| staging.last == meta.last_log_id && staging.pieces == pieces)?;
        self.received.store(0, Ordering::Relaxed);
        *self.disk_full_at.lock() = None;
        Some(SnapshotOf::<R> {
            meta,
            snapshot: Snapshot::Staged(staged.lineage),
        })
    }
}

#[cfg(test)]
mod tests {
    use polyfs_memory_disk::MemoryDir;
    use polyfs_store::state::{StateConfig, StateDb};

    use super::*;

    /// Skipping the pieces that the receiver has must not change the later ones.
    #[test]
    fn a_resumed_transfer_yields_the_same_pieces() {
        let mut config = StateConfig::default();
        config.data.file_bytes = 64 << 20;
        config.data.step_bytes = 4 << 20;
        config.reserve.bytes_min = 1 << 20;
        config.reserve.part = 1 << 40;
        let opened = StateDb::open(Arc::new(MemoryDir::new(1)), config, &[]);
        let (db, lineage) = (opened.expect("it is empty").db, Lineage(5));
        let mut batch = db.begin().expect("it works");
        {
            let mut state = batch.lineage(lineage).expect("it works");
            for number in 0..600_u32 {
                let key = number.to_be_bytes();
                state.put(&key, b"value").expect("it fits");
            }
            for number in 0..6 {
                let content = Bytes::from(vec![number + 1; 600_000]);
                let written = state.write_small(&[9, number], 0, &content);
                written.expect("it fits");
            }
        }
        batch.commit().expect("it works");
        let view = db.view().expect("it works");
        let holding = Holding {
            lineage,
            share: None,
        };
        let mut cursor = Cursor::default();
        let mut whole = Vec::new();
        loop {
            let (read_to, piece) = cursor.read(&view, holding).expect("it is readable");
            cursor = read_to;
            let Some(piece) = piece else { break };
            whole.push(piece);
        }
        assert!(whole.len() > 5, "keys and chunks: {}", whole.len());
        for (skip, piece) in (0..).zip(&whole) {
            let cursor = Cursor {
                skip,
                ..Cursor::default()
            };
            let (_, next) = cursor.read(&view, holding).expect("it is readable");
            assert!(next.as_ref() == Some(piece), "piece {skip}");
        }
    }

    /// A piece with many large attributes must fit a frame, or no replica could be added.
    #[test]
    fn a_piece_of_large_values_fits_a_frame() {
        let pair = |bytes: usize| (vec![1; 40], vec![2; bytes]);
        let mut pairs: Vec<_> = (0..PAIRS_MAX).map(|_| pair(64 << 10)).collect();
        fit(&mut pairs);
        let bytes = pairs.iter().map(|(key, value)| key.len() + value.len());
        assert!(bytes.sum::<usize>() <= FRAME_HEADER_BYTES_MAX / 2 && !pairs.is_empty());
        let mut small: Vec<_> = (0..PAIRS_MAX).map(|_| pair(100)).collect();
        fit(&mut small);
        assert_eq!(small.len(), PAIRS_MAX);
        let mut huge = vec![pair(PAIR_BYTES_MAX), pair(1)];
        fit(&mut huge);
        assert_eq!(huge.len(), 1, "it goes on");
    }
}
