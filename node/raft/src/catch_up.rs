//! Receives the difference between a replica's state and its leader's (P5).
//!
//! A *pass* compares every key with one view of one leader. What it has staged outlives it, also across a restart, and the
//! next pass compares with that. Only a complete pass is installed.

use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use polyfs_net::log_event::LogEvent;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_region::legacy::Rule;
use polyfs_schema::catch_up::{
    CatchUpRequest, CatchUpResponse, Remnant, StagedDifference, StatePatch,
};
use polyfs_schema::ids::Lineage;
use polyfs_schema::place::Places;
use polyfs_schema::request::Space;
use polyfs_schema::time::Instant;
use polyfs_store::disk::{Dir, DiskError};
use polyfs_store::state::StoreError;

use crate::holding::Holding;
use crate::raft_state::read_state;
use crate::snapshot::{DISK_FULL_KEPT, Snapshot, SnapshotOf};
use crate::staging::{self, Overlay, PATCH_CHUNKS_MAX, RANGE_KEYS, remnants};
use crate::state::{GroupState, is_current};
use crate::types::{SnapshotMeta, TypeConfig, Vote};

/// A replica's Raft instance.
pub(crate) type Raft<R> = openraft::Raft<TypeConfig<R>, GroupState<R>>;

/// No pass begins for this long after one has found the disk full.
const DISK_FULL_PAUSE: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
struct Pass {
    id: u64,
    leader: Vote,
    space: Space,
    staged: StagedDifference,
}

#[derive(Default)]
struct Progress {
    pass: Option<Pass>,
    /// The bytes that this process has staged of the current difference.
    received: u64,
    disk_full_at: Option<Instant>,
    /// The range of the last pass that found the disk full.
    blocked: Option<(Space, Places)>,
    /// The replica's state has proved unusable as a base, so it needs a full copy.
    avoids_base: bool,
}

/// Receives differences for one replica.
pub(crate) struct DifferenceReceiver<R: Runtime> {
    state: GroupState<R>,
    progress: Mutex<Progress>,
}

impl<R: Runtime> DifferenceReceiver<R> {
    pub(crate) fn new(state: GroupState<R>) -> Self {
        Self {
            state,
            progress: Mutex::default(),
        }
    }

    fn current(&self) -> Option<Pass> {
        let pass = self.progress.lock().pass?;
        (is_current(&pass.staged, &self.state.record()) && self.state.not_ended().is_ok())
            .then_some(pass)
    }

    /// The difference of this pass, unless the pass is over.
    pub(crate) fn staged(&self, id: u64) -> Option<StagedDifference> {
        self.current().filter(|it| it.id == id).map(|it| it.staged)
    }

    /// The bytes received of an incomplete difference. At least 1, which tells the master that the replica lags.
    pub(crate) fn received(&self) -> u64 {
        self.current()
            .map_or(0, |_| self.progress.lock().received.max(1))
    }

    /// Whether a pass has recently failed for lack of disk space.
    pub(crate) fn lacks_space(&self) -> bool {
        self.was_full_within(DISK_FULL_KEPT)
    }

    fn was_full_within(&self, span: Duration) -> bool {
        let at = self.progress.lock().disk_full_at;
        at.is_some_and(|at| self.state.log.runtime().now().mono.since(at) < span)
    }

    /// Begins a pass, which ends any other.
    pub(crate) async fn begin(
        &self,
        id: u64,
        leader: Vote,
        region: (Space, Places),
    ) -> CatchUpResponse {
        let _turn = self.state.shared.turn().await;
        let (gate, previous) = (&self.state.gate, self.current().map(|it| it.leader));
        if gate.is_offered()
            || gate.version().is_none()
            || self.state.not_ended().is_err()
            || self.was_full_within(DISK_FULL_PAUSE)
            || previous.is_some_and(|it| it.leader_id.term > leader.leader_id.term)
        {
            return CatchUpResponse::Aborted;
        }
        if previous.is_some_and(|it| it != leader) {
            tracing::info!(name: LogEvent::SnapshotSenderChanged.name(), "leader changed during a snapshot transfer");
        }
        self.progress.lock().pass = None;
        match self.find_or_create(region) {
            Ok((staged, is_new)) => {
                polyfs_log::debug!(?staged, is_new, "receiving a difference");
                self.progress.lock().pass = Some(Pass {
                    id,
                    leader,
                    space: region.0,
                    staged,
                });
                let is_empty = is_new && staged.base.is_none();
                CatchUpResponse::Begun { is_empty }
            }
            Err(error) => {
                self.state.log.health().node_failed(&error);
                CatchUpResponse::Aborted
            }
        }
    }

    /// The replica's difference, and whether it is new.
    fn find_or_create(
        &self,
        (space, places): (Space, Places),
    ) -> Result<(StagedDifference, bool), StoreError> {
        let (shared, group, record) = (&self.state.shared, self.state.group, self.state.record());
        for old in shared.differences()?.iter().filter(|it| it.group == group) {
            if is_current(old, &record) && old.places == places {
                return Ok((*old, false));
            }
            shared.discard(old)?;
        }
        let base = self.choose_base(space, places)?;
        let staged = StagedDifference {
            group,
            replica: record.replica,
            applied: record.applied.map(|id| id.index()),
            places,
            base: base.map(|(it, _)| (it.lineage, it.share)),
            is_stamped: base.is_some_and(|(_, is_stamped)| is_stamped),
            changes: self.new_lineage(),
            masks: self.new_lineage(),
            is_merging: false,
        };
        let mut batch = shared.db().begin()?;
        staging::set(&mut batch, staged.changes, Some(staged))?;
        batch.commit()?;
        shared.mark_changed();
        self.progress.lock().received = 0;
        Ok((staged, true))
    }

    fn new_lineage(&self) -> Lineage {
        Lineage(self.state.log.runtime().random())
    }

    /// An older state of this range, and whether it has reached level 9.
    fn choose_base(
        &self,
        space: Space,
        places: Places,
    ) -> Result<Option<(Holding, bool)>, StoreError> {
        if self.progress.lock().avoids_base {
            return Ok(None);
        }
        let shared = &self.state.shared;
        let (holding, level) = match self.state.descriptor() {
            Some(own) if !own.places.covers(places) => return Ok(None),
            Some(own) => {
                let holding = match own.places == places {
                    true => self.state.holding(),
                    false => self.state.holding().cut_to(places),
                };
                (holding, self.state.read(polyfs_region::level).ok())
            }
            None => {
                let Some(mut remnant) = shared.isolate_remnant(space, places)? else {
                    return Ok(None);
                };
                let level = shared.read_remnant(&remnant, polyfs_region::level);
                // The records without a place are all sent, since they belong to another group.
                remnant.own = self.new_lineage();
                (remnants::holding(&remnant), level)
            }
        };
        Ok(level.map(|level| (holding, Rule::Stamps.holds_at(level))))
    }

    /// The replica is being removed. If it lacked space, its successor needs that of the old state.
    pub(crate) async fn close(&self) {
        let Some((space, places)) = self.progress.lock().blocked else {
            return;
        };
        let is_in_range =
            |it: &Remnant| it.region.space == space && it.region.places.overlap(places).is_some();
        if let Err(error) = self.state.shared.release_remnants(&is_in_range).await {
            self.state.log.health().node_failed(&error);
        }
    }

    /// Handles a request of a pass.
    pub(crate) async fn respond(
        &self,
        id: u64,
        request: CatchUpRequest,
        payload: Bytes,
    ) -> CatchUpResponse {
        let result = match request {
            CatchUpRequest::Stage(patch) => self.stage(id, &patch, &payload).await,
            query => self.query(id, query).await,
        };
        match result {
            Ok(response) => response,
            Err(error) => {
                tracing::warn!(group = %self.state.group, %error, "cannot receive a difference");
                let _turn = self.state.shared.turn().await;
                if let Err(error) = self.abort(id, error) {
                    self.state.log.health().node_failed(&error);
                }
                CatchUpResponse::Aborted
            }
        }
    }

    async fn query(&self, id: u64, query: CatchUpRequest) -> Result<CatchUpResponse, StoreError> {
        let Some(staged) = self.staged(id) else {
            return Ok(CatchUpResponse::Aborted);
        };
        let view = self.state.shared.db().view()?;
        let read = move || read(&Overlay::staged(&view, staged), query);
        self.state.log.runtime().blocking(Lane::Read, read).await
    }

    async fn stage(
        &self,
        id: u64,
        patch: &StatePatch,
        payload: &[u8],
    ) -> Result<CatchUpResponse, StoreError> {
        let shared = &self.state.shared;
        let _turn = shared.turn().await;
        let Some(staged) = self.staged(id) else {
            return Ok(CatchUpResponse::Aborted);
        };
        let mut batch = shared.db().begin()?;
        staging::stage(&mut batch, &staged, patch, payload)?;
        batch.commit()?;
        shared.mark_changed();
        self.progress.lock().received += patch.bytes() as u64;
        Ok(CatchUpResponse::Staged)
    }

    /// Handles a failed request, under the commit lock. Returns the errors that concern the whole node.
    fn abort(&self, id: u64, error: StoreError) -> Result<(), StoreError> {
        let Some(Pass { space, staged, .. }) = self.current().filter(|it| it.id == id) else {
            return Ok(());
        };
        let (shared, mut progress) = (&self.state.shared, self.progress.lock());
        match error {
            StoreError::Disk(DiskError::Full) => {
                progress.disk_full_at = Some(self.state.log.runtime().now().mono);
                progress.blocked = Some((space, staged.places));
                // Differences that do not fit together may fit in turn, so the others make way for the oldest.
                if matches!(&shared.differences()?[..], [oldest, _, ..] if *oldest == staged) {
                    return Ok(());
                }
            }
            StoreError::Corrupt { .. } | StoreError::Decode(_) => progress.avoids_base = true,
            error => return Err(error),
        }
        progress.pass = None;
        shared.discard(&staged)
    }

    /// Has openraft install a complete pass. Returns the replica's vote, or `None` if the leader must begin again.
    pub(crate) async fn install(
        &self,
        raft: &Raft<R>,
        id: u64,
        meta: SnapshotMeta,
    ) -> Option<Vote> {
        let Pass { leader, staged, .. } = self.current().filter(|it| it.id == id)?;
        let Progress { received, .. } = std::mem::take(&mut *self.progress.lock());
        self.state.gate.offer(staged, meta.last_log_id);
        // An entry that is committed and not yet applied would change the base first.
        let committed = read_state(raft, |state| state.local_committed().map(|id| id.index()));
        let mut vote = None;
        if committed.await.is_ok_and(|it| it <= staged.applied) {
            let snapshot = Snapshot::Known;
            let installed = raft.install_full_snapshot(leader, SnapshotOf::<R> { meta, snapshot });
            vote = installed.await.ok().map(|response| response.vote);
        }
        self.state.gate.withdraw(&staged);
        if vote == Some(leader) {
            let has_base = staged.base.is_some();
            tracing::info!(group = %staged.group, received, has_base, "caught up by difference");
        }
        vote
    }
}

fn read<D: Dir>(
    state: &Overlay<'_, D>,
    query: CatchUpRequest,
) -> Result<CatchUpResponse, StoreError> {
    Ok(match query {
        CatchUpRequest::Compare {
            table,
            from,
            to,
            expected,
        } if to.as_ref().is_none_or(|to| from < *to) => {
            // More than the leader lists, so that a few deleted keys do not shorten the range.
            let own = state.list(table, (&from[..], to.as_deref()), RANGE_KEYS * 3 / 2)?;
            let differs = own.rest.is_some() || own.fingerprint() != expected;
            CatchUpResponse::Compared(differs.then_some(own))
        }
        CatchUpRequest::HashPages(keys) if keys.len() <= PATCH_CHUNKS_MAX => {
            let hashes = keys.iter().map(|key| state.page_hashes(key));
            CatchUpResponse::Hashed(hashes.collect::<Result<_, _>>()?)
        }
        _ => CatchUpResponse::Aborted,
    })
}
