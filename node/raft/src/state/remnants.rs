//! Creates, divides, reads and releases a node's remnants (P5).
//!
//! The list changes in the same commit as the replica that gives up or takes over a range, so a power cut leaves one of
//! the two. No replica shares a key with a listed remnant, and only one difference at a time has it as its base.

use polyfs_net::runtime::Runtime;
use polyfs_region::split::{self, ChildRegion};
use polyfs_schema::catch_up::{Remnant, StagedDifference};
use polyfs_schema::command::{Descriptor, RegionRecord};
use polyfs_schema::ids::{GroupId, Lineage, ReplicaId};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::place::Places;
use polyfs_schema::records::key;
use polyfs_schema::request::Space;
use polyfs_schema::stale::Horizons;
use polyfs_schema::stored::Stored as _;
use polyfs_schema::time::Timestamp;
use polyfs_store::state::{StateBatch, StateView, StoreError};

use super::children::INHERITED;
use super::{GroupState, ReplicaRecord, SharedState, Waiting};
use crate::holding::Holding;
use crate::kv::ViewKv;
use crate::node_records::HORIZONS_RECORD;
use crate::staging::remnants::{self, is_base_of, timeline_key};

impl<R: Runtime> SharedState<R> {
    /// The ranges that this node's replicas have given up in splits, and that no other has replaced yet.
    #[must_use]
    pub fn remnants(&self) -> Vec<Remnant> {
        self.inner.remnants.lock().clone()
    }

    /// Reads a remnant, on any thread. `None` if that fails, or if it is no longer listed.
    pub fn read_remnant<T>(
        &self,
        remnant: &Remnant,
        read: impl FnOnce(&dyn KvRead) -> Result<T, KvError>,
    ) -> Option<T> {
        let (view, waiting) = (self.db().view().ok()?, Waiting::default());
        let is_listed = self.inner.remnants.lock().contains(remnant);
        let state = is_listed.then(|| ViewKv::new(&view, remnants::holding(remnant), &waiting))?;
        let found = read(&state).ok();
        found.filter(|_| state.failure().is_none() && self.poisoned().is_none())
    }

    /// Deletes the selected remnants, and stores the others if the feature level has come to allow that.
    ///
    /// # Errors
    /// Failures of the store.
    pub async fn release_remnants(
        &self,
        is_selected: &(dyn Fn(&Remnant) -> bool + Sync),
    ) -> Result<(), StoreError> {
        let _turn = self.turn().await;
        let mut all = self.remnants();
        all.retain(|it| !is_selected(it));
        if all == self.remnants() && all == remnants::list(&self.db().view()?)? {
            return Ok(());
        }
        self.commit_with_remnants(self.db().begin()?, all, None)
    }

    /// Commits a batch together with a new list, whose additions inherit the proven horizon of `source`. The caller holds
    /// the commit lock.
    pub(super) fn commit_with_remnants(
        &self,
        mut batch: StateBatch<'_, R::Dir>,
        all: Vec<Remnant>,
        source: Option<(GroupId, ReplicaId)>,
    ) -> Result<(), StoreError> {
        // Held across the commit, so that a reader whose view has it also gets the new list.
        let mut listed = self.inner.remnants.lock();
        if !(listed.is_empty() && all.is_empty()) {
            remnants::save(&mut batch, &all)?;
        }
        batch.commit()?;
        self.mark_changed();
        for old in listed.iter().filter(|it| !all.contains(it)) {
            remnants::holding(old)
                .lineages()
                .for_each(|it| self.sweep_later(it));
        }
        if let Some(source) = source {
            for new in all.iter().filter(|it| !listed.contains(it)) {
                self.timeline().note_split(source, timeline_key(new));
            }
        }
        *listed = all;
        Ok(())
    }

    /// A remnant with exactly this range that is no difference's base, cut from a wider one if necessary. The caller holds
    /// the commit lock.
    pub(crate) fn isolate_remnant(
        &self,
        space: Space,
        places: Places,
    ) -> Result<Option<Remnant>, StoreError> {
        let (mut all, differences) = (self.remnants(), self.differences()?);
        let Some(position) = all.iter().rposition(|it| {
            (it.region.space == space && it.region.places.covers(places))
                && !differences.iter().any(|staged| is_base_of(it, staged))
        }) else {
            return Ok(None);
        };
        let whole = all.remove(position);
        if whole.region.places == places {
            return Ok(Some(whole));
        }
        let Places { start, end } = whole.region.places;
        let edges = [start, places.start, places.end, end];
        let (view, mut batch) = (self.db().view()?, self.db().begin()?);
        let pieces = self.divide(&view, &mut batch, &whole, &edges)?;
        let isolated = pieces.iter().find(|it| it.region.places == places).cloned();
        if isolated.is_some() {
            all.extend(pieces);
            self.commit_with_remnants(batch, all, Some(timeline_key(&whole)))?;
        }
        Ok(isolated)
    }

    /// Writes the remnants between `edges`. An unreadable state yields none.
    fn divide(
        &self,
        view: &StateView<R::Dir>,
        batch: &mut StateBatch<'_, R::Dir>,
        whole: &Remnant,
        edges: &[u32],
    ) -> Result<Vec<Remnant>, StoreError> {
        let ranges = edges.iter().zip(&edges[1..]);
        let ranges =
            ranges.filter_map(|(&start, &end)| (start < end).then_some(Places { start, end }));
        let (ranges, waiting) = (Vec::from_iter(ranges), Waiting::default());
        let state = ViewKv::new(view, remnants::holding(whole), &waiting);
        let records = split::detach(&state, &ranges).unwrap_or_else(|error| {
            tracing::warn!(group = %whole.group, %error, "cannot keep the old state of a split region");
            Vec::new()
        });
        let mut pieces = Vec::new();
        for (places, records) in ranges.into_iter().zip(records) {
            let mut piece = whole.clone();
            (piece.region.places, piece.own) = (places, Lineage(self.inner.runtime.random()));
            remnants::write(batch, &piece, &records)?;
            pieces.push(piece);
        }
        Ok(pieces)
    }

    /// The timeline's key for the state from before a split that has this range of data: a remnant, or a replica that has
    /// yet to apply the split. A child that is filled supersedes it for stale mounts, and must not be proven for less.
    pub(super) fn former_holder(
        &self,
        view: &StateView<R::Dir>,
        places: Places,
    ) -> Option<(GroupId, ReplicaId)> {
        let covers = |it: &Descriptor| it.space == Space::Data && it.places.covers(places);
        let remnant = self.remnants().into_iter().rfind(|it| covers(&it.region));
        remnant.map(|it| timeline_key(&it)).or_else(|| {
            let waiting = Waiting::default();
            view.groups().ok()?.into_iter().find_map(|(group, record)| {
                let record = ReplicaRecord::decode(&record).ok()?;
                let state = ViewKv::new(view, record.holding(), &waiting);
                let region = polyfs_region::descriptor(&state).ok()?;
                (group != GroupId::MASTER && covers(&region)).then_some((group, record.replica))
            })
        })
    }

    /// A replica's estimated horizon, as it was last saved.
    fn saved_horizon(&self, replica: (GroupId, ReplicaId)) -> Option<Timestamp> {
        let saved = Horizons::from_stored(&self.get_node(HORIZONS_RECORD).ok()??).ok()?;
        saved.0.get(&replica).copied()
    }
}

impl<R: Runtime> GroupState<R> {
    /// The list that goes with the installation of `new`: without its base, and with the range that the replica gives up.
    /// `view` must show the old state.
    pub(super) fn remnants_after_install(
        &self,
        view: &StateView<R::Dir>,
        batch: &mut StateBatch<'_, R::Dir>,
        new: Holding,
        staged: Option<&StagedDifference>,
    ) -> Result<Vec<Remnant>, StoreError> {
        let (mut all, record) = (self.shared.remnants(), self.record());
        all.retain(|it| !staged.is_some_and(|staged| is_base_of(it, staged)));
        if self.group == GroupId::MASTER {
            return Ok(all);
        }
        let region =
            |holding| polyfs_region::descriptor(&ViewKv::new(view, holding, &self.waiting)).ok();
        let kept = staged
            .map(|it| it.places)
            .or_else(|| Some(region(new)?.places));
        // The parent of a split keeps the beginning of its range.
        if let Some((old, kept)) = region(record.holding()).zip(kept)
            && old.places.start == kept.start
            && old.places.end > kept.end
        {
            let edges = [kept.end, old.places.end];
            let own = record.share.map_or(record.lineage, |it| it.own);
            let mut whole =
                Remnant::new(self.group, old, self.applied_entry(), record.lineage, own);
            whole.horizon = self.shared.saved_horizon((self.group, record.replica));
            all.extend(self.shared.divide(view, batch, &whole, &edges)?);
        }
        Ok(all)
    }

    /// Keeps the range of a split's child whose replica here was created empty while its parent lagged. The caller still
    /// holds the commit lock of the split, so one checkpoint has both.
    pub(super) fn keep_for_empty_child(
        &self,
        parent: &ReplicaRecord,
        child: &ChildRegion,
    ) -> Result<(), StoreError> {
        let (shared, group) = (&self.shared, child.birth.group);
        let is_empty = shared.record(group)?.is_some_and(|it| it.applied.is_none());
        if !is_empty {
            return Ok(());
        }
        let stored = child.records.iter().find(|it| it.0 == key::descriptor());
        let (_, stored) = stored.expect("a split describes each child");
        let region: Descriptor = RegionRecord::from_stored(stored)?.descriptor;
        let (own, source) = (
            Lineage(self.log.runtime().random()),
            (self.group, parent.replica),
        );
        let mut remnant = Remnant::new(group, region, (0, INHERITED), parent.lineage, own);
        remnant.horizon = shared.saved_horizon(source);
        let (mut all, mut batch) = (shared.remnants(), shared.db().begin()?);
        remnants::write(&mut batch, &remnant, &child.records)?;
        all.push(remnant);
        shared.commit_with_remnants(batch, all, Some(source))
    }
}
