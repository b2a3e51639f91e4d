//! Reading the applied state of a group.
//!
//! A failed read is reported as damage of the replica. Callers that must not block can ask whether a read would wait
//! for the disk, and prefetch it.

use bytes::Bytes;
use parking_lot::Mutex;
use polyfs_net::runtime::Runtime;
use polyfs_region as region;
use polyfs_region::split;
use polyfs_schema::command::Descriptor;
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::request::{ChunkName, DataReply, Request};
use polyfs_schema::security::Rights;
use polyfs_schema::split::Split;
use polyfs_schema::stale::AppliedPosition;
use polyfs_store::state::StateView;

use super::GroupState;
use super::fetched::{Fetched, Part};
use crate::holding::Holding;
use crate::kv::{ViewKv, chunk_key, failed};
use crate::types::term_of;

/// A region's descriptor and its last split.
type Shape = (Descriptor, Option<Split>);
/// Cached, because every heartbeat needs it and it changes only with the replica's holding.
pub(super) type KnownShape = Mutex<Option<(Holding, Shape)>>;

/// A part of a chunk.
#[derive(Clone, Copy, Debug)]
pub struct ChunkPart {
    chunk: ChunkName,
    offset: u64,
    bytes: usize,
}

impl ChunkPart {
    /// None when it would leave the chunk.
    pub fn new(chunk: ChunkName, offset: u32, bytes: u32) -> Option<Self> {
        ChunkName::has_room_for(offset, bytes).then_some(Self {
            chunk,
            offset: u64::from(offset),
            bytes: usize::try_from(bytes).expect("usize has at least 32 bits"),
        })
    }
}

/// Discards a result that has met damaged file data, and has that repaired.
fn unless_damaged<T>(state: &dyn KvRead, result: Result<T, KvError>) -> Result<T, KvError> {
    match state.request_repair() {
        true => Err(KvError::Failed("a chunk is being repaired".into())),
        false => result,
    }
}

impl<R: Runtime> GroupState<R> {
    /// Reads the applied state.
    ///
    /// # Errors
    /// When the store fails, or `read` does.
    pub fn read<T>(
        &self,
        read: impl FnOnce(&dyn KvRead) -> Result<T, KvError>,
    ) -> Result<T, KvError> {
        self.read_view(std::convert::identity, read)
    }

    /// As [`Self::read`], through a view that `configure` has changed.
    fn read_view<T>(
        &self,
        configure: fn(StateView<R::Dir>) -> StateView<R::Dir>,
        read: impl FnOnce(&dyn KvRead) -> Result<T, KvError>,
    ) -> Result<T, KvError> {
        // Its empty state must never pass for that of its region, in which an absent chunk may be a hole (P25).
        if self.record.lock().replica.is_witness() {
            return Err(KvError::Failed("a witness replica has no state".into()));
        }
        let (view, holding) = self.view()?;
        self.read_in(&configure(view), holding, read)
    }

    /// Pins the current state, unless a difference is being merged into it.
    pub(super) fn view(&self) -> Result<(StateView<R::Dir>, Holding), KvError> {
        let (version, holding) = (self.gate.version(), self.holding());
        let view = self.shared.db().view();
        if version.is_none() || self.gate.version() != version {
            return Err(KvError::Failed(
                "the replica is installing a snapshot".into(),
            ));
        }
        let view = view.map_err(|error| KvError::Failed(error.to_string()))?;
        Ok((view, holding))
    }

    /// Reads a view, and reports the damage that it meets.
    pub(super) fn read_in<T>(
        &self,
        view: &StateView<R::Dir>,
        holding: Holding,
        read: impl FnOnce(&dyn KvRead) -> Result<T, KvError>,
    ) -> Result<T, KvError> {
        let kv =
            ViewKv::new(view, holding, &self.waiting).with_health(self.log.health(), self.group);
        let read = read(&kv);
        for (key, error) in kv.take_repairs() {
            self.log
                .health()
                .chunk_failed(self.group, &key, &error, true);
        }
        if let Some(failure) = kv.failure() {
            self.log.health().store_failed(self.group, &failure);
            return Err(failed(failure));
        }
        read
    }

    /// The term and index of the last applied entry.
    pub fn applied_entry(&self) -> (u64, u64) {
        let applied = self.record.lock().applied;
        applied.map_or((0, 0), |id| (term_of(id), id.index()))
    }

    /// The last applied entry and its voters, without copying the record.
    pub(crate) fn applied_position(&self) -> AppliedPosition {
        let record = self.record.lock();
        let sets = record.membership.membership().get_joint_config().iter();
        AppliedPosition {
            index: record.applied_index(),
            voters: sets
                .map(|set| set.iter().copied().map(ReplicaId).collect())
                .collect(),
        }
    }

    /// The data for a read with a log position, if this replica has it intact. May run on any thread.
    pub fn serve_read(
        &self,
        rights: Option<Rights>,
        request: &Request,
    ) -> Option<(DataReply, Bytes)> {
        // The record changes after the state, so the view includes this entry.
        let (holding, applied) = (self.holding(), self.applied_entry());
        // Other reads fill the page cache, since the group's task may repeat them and must not wait for the disk.
        let read = self.read_view(StateView::streaming, |state| {
            unless_damaged(
                state,
                region::replica_read::respond(state, applied, rights, request),
            )
        });
        read.ok()?.filter(|_| self.still_holds(holding))
    }

    /// [`Self::read`] for any thread. `None` if it fails, or the replica's state was replaced meanwhile.
    pub fn read_intact<T>(
        &self,
        read: impl FnOnce(&dyn KvRead) -> Result<T, KvError>,
    ) -> Option<T> {
        let holding = self.holding();
        self.read(|state| unless_damaged(state, read(state)))
            .ok()
            .filter(|_| self.still_holds(holding))
    }

    /// After a snapshot, a split or the replica's removal, the keys that a read saw may have been partly deleted.
    fn still_holds(&self, holding: Holding) -> bool {
        self.holding() == holding && self.not_ended().is_ok() && self.shared.poisoned().is_none()
    }

    /// Its region's descriptor; `None` for the master group, an empty replica and a witness replica.
    #[must_use]
    pub fn descriptor(&self) -> Option<Descriptor> {
        self.shape(|(descriptor, _)| descriptor.clone())
    }

    /// The split that gave its region its epoch, if this region was the parent.
    pub fn last_split(&self) -> Option<Split> {
        self.shape(|(_, split)| split.clone())?
    }

    fn shape<T>(&self, take: impl FnOnce(&Shape) -> T) -> Option<T> {
        let (holding, mut known) = (self.holding(), self.shape.lock());
        // During an installation the region keeps its former shape.
        if self.group != GroupId::MASTER
            && self.gate.version().is_some()
            && known.as_ref().is_none_or(|(of, _)| *of != holding)
        {
            let read = self.read(|state| Ok((region::descriptor(state)?, split::last(state)?)));
            *known = read.ok().map(|shape| (holding, shape));
        }
        known.as_ref().map(|(_, shape)| take(shape))
    }

    /// Whether reading a part of a chunk would probably block on the disk.
    pub fn read_waits(&self, part: &ChunkPart) -> bool {
        if self.is_cold() {
            return true;
        }
        let lineage = self.record.lock().lineage;
        let view = self.shared.db().view();
        let waits = view.and_then(|view| {
            view.chunk_read_waits(lineage, &chunk_key(&part.chunk), part.offset, part.bytes)
        });
        waits.unwrap_or(false)
    }

    /// Prefetches a part of a chunk; `None` if there is nothing to keep. The request repeats a failed read, and reports
    /// it.
    pub fn fetch(&self, part: &ChunkPart) -> Option<Fetched> {
        let part = Part {
            lineage: self.record.lock().lineage,
            key: chunk_key(&part.chunk),
            offset: part.offset,
            len: part.bytes,
        };
        let view = self.shared.db().view().ok()?;
        let map = view.chunk_map(part.lineage, &part.key).ok()??;
        let bytes = view.read_chunk(part.lineage, &part.key, part.offset, part.len);
        self.waiting.hold(part, map, bytes.ok()?)
    }

    /// Offers prefetched data to the next requests. Call it with none afterwards.
    pub fn offer(&self, fetched: Vec<Fetched>) {
        self.waiting.offer(fetched);
    }
}
