//! Decides which groups are rebuilt, from which replica, and what may be lost.
//!
//! A data region that still has its quorum is left alone, unless a repair changes it. Every other group restarts with its
//! freshest replica as the only voter; that includes the master group and all metadata regions, because they are repaired
//! together. The other survivors become learners, and keep their bytes until a snapshot has replaced them.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;

use polyfs_collections::{CompactCollect as _, CompactSort as _, SortedMap, SortedSet};
use polyfs_master::entry::Role;
use polyfs_master::state::{Group, MasterState, Replica};
use polyfs_region::erasure::sealed;
use polyfs_region::offline::{
    self, DataSurvivor, Draft, Edits, Extract, RepairContext, Repairs, ResealedLayouts, ShardList,
    SurvivingShards,
};
use polyfs_schema::command::Descriptor;
use polyfs_schema::ids::{ClusterId, Epoch, GroupId, NodeId, VolumeId};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::place::{Ino, Place, Places};
use polyfs_schema::placement::ENCRYPTED;
pub use polyfs_schema::recovery::{GroupPlan, Plan, Seat};
use polyfs_schema::request::{ChunkName, Space};
use thiserror::Error;

use super::clones::Pins;
use super::snapshots::Eras;
use super::survivors::{Survivor, Survivors};
use super::tiling::{is_unsplit_pool, tiles_with_pools};
use super::{Inventory, ReplicaSummary, digest, impact, master, pools, successor, volumes};

/// A rebuilt group skips this many terms, so it outranks old members that went on electing.
const TERM_GAP: u64 = 1 << 16;

/// What the operator accepts with a plan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Loss {
    /// The nodes that are fenced out, with their last addresses.
    pub nodes: BTreeMap<NodeId, String>,
    /// The groups without a quorum among the survivors.
    pub groups: Vec<LostGroup>,
    /// The known damage to files.
    pub repairs: Repairs,
}

/// A plan with all that the operator must know before accepting it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The changes to the survivors.
    pub plan: Plan,
    /// Their cost.
    pub loss: Loss,
    /// The paths of files that lose a sealed block which `polyfs salvage` may read, but only before the recovery.
    pub salvageable: Vec<Vec<u8>>,
    /// The paths of files that changed after the last entry of a data survivor, and so may hold older bytes.
    pub outdated: Vec<Vec<u8>>,
    /// The lost blocks that may survive in a narrower encoding, including those that only snapshots read. Planning with the
    /// resealed layouts decides them.
    pub unexamined_blocks: usize,
    /// Whether some of the salvageable or unexamined content is known to be readable.
    pub destroys_readable: bool,
    /// For each region of a pool in `loss`: the labels of the volumes that read from it.
    pub pool_readers: BTreeMap<GroupId, Vec<String>>,
    /// The labels of the volumes that use a region without a surviving replica.
    pub affected_volumes: BTreeSet<String>,
}

/// A group without a quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostGroup {
    /// Its ID after the recovery.
    pub group: GroupId,
    /// What it holds; `None` for the master group.
    pub space: Option<Space>,
    /// Its freshest replica; `None` if none survived.
    pub source: Option<(NodeId, ReplicaSummary)>,
}

/// Why there is no plan.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum PlanError {
    /// Every group has a quorum.
    #[error("nothing to recover: these nodes hold a quorum of every group. Start them")]
    NothingLost,
    /// No survivor holds a region.
    #[error(
        "these nodes hold no replica of any region; name the data directories of the other survivors"
    )]
    NothingLeft,
    /// Unrelated clusters.
    #[error("the nodes belong to different clusters, {0} and {1}; name the nodes of one cluster")]
    OtherCluster(ClusterId, ClusterId),
    /// Two inventories of one node.
    #[error("node {0} is named twice; name only its newest data directory or report")]
    Duplicate(NodeId),
    /// A member that an earlier recovery left out.
    #[error(
        "node {0} was fenced out by an earlier recovery; leave it out, and read its files with `polyfs salvage --data DIR --to OUT`"
    )]
    Fenced(NodeId),
    /// A record cannot be decoded.
    #[error(transparent)]
    State(#[from] KvError),
}

#[derive(Clone, Copy)]
struct Candidate<'a> {
    on: &'a Inventory,
    summary: &'a ReplicaSummary,
    extract: &'a dyn KvRead,
}

/// Plans the recovery, whatever the order of the survivors. `root` is the root of the first volume. `resealed` needs the
/// content of shards, so it is known only if one machine has all survivors.
///
/// Memory holds only the plan and the losses. `progress` gets the number of records read since its last call.
///
/// # Errors
/// As [`PlanError`].
pub fn propose_spilling(
    spilled: &mut Survivors,
    resealed: Option<&ResealedLayouts>,
    root: Ino,
    progress: &dyn Fn(usize),
) -> Result<Proposal, PlanError> {
    spilled.compact()?;
    let (opened, shards, scratch) = (spilled.open(progress)?, &spilled.shards, &spilled.scratch);
    let survivors: Vec<&Inventory> = opened.iter().map(|it| it.inventory).collect();
    // A witness replica has only a position in its group's log.
    let (witnesses, all): (Vec<_>, Vec<_>) =
        (candidates(&opened).into_iter()).partition(|it| it.summary.replica.is_witness());
    if all.iter().all(|it| it.summary.region.is_none()) {
        return Err(PlanError::NothingLeft);
    }
    let mut masters = all.clone();
    masters.retain(|it| it.summary.region.is_none());
    masters.compact_sort_by_key(|it| Reverse((it.summary.last, it.summary.defect.is_none())));
    let old = masters
        .first()
        .and_then(|it| MasterState::from_pieces(it.on.master.clone()));
    let old = old.unwrap_or_else(|| master::blank(survivors[0], root));
    let cluster = master::next_cluster(&old, &opened)?;
    if let Some(pair) = survivors.windows(2).find(|two| two[0].node == two[1].node) {
        return Err(PlanError::Duplicate(pair[0].node));
    }
    let mut planner = Planner {
        state: master::restart(&old, cluster, &opened, root)?,
        old: &old,
        home: home(&old, &survivors),
        is_mixed: survivors.iter().any(|it| it.cluster != old.header.cluster),
        rebuilt: Vec::new(),
        positions: SortedMap::new(),
        lost: Vec::new(),
    };
    planner.rebuild(GroupId::MASTER, None, &masters);
    let empty = Extract::default();
    let mut regions = Regions::choose(&mut planner, &all, &empty)?;
    if planner.lost.is_empty() {
        return Err(PlanError::NothingLost);
    }
    let is_stale = planner.lost.iter().any(|it| it.space.is_none());
    let cluster = planner.close(is_stale, survivors[0].node);
    let volumes = volumes::reconcile(&mut planner.state, &regions.volumes, is_stale);
    let mut context = RepairContext::new(planner.state.level);
    context.eras = regions.eras.newest(&planner.state.snapshots);
    context.data_survivors = regions.data_survivors(&planner.lost, &witnesses)?;
    let shards = regions.match_shards(&mut planner, shards, resealed, &mut context)?;
    let seed = digest(&cluster.0.to_le_bytes());
    let (repairs, warnings) =
        offline::repair_spilling(&mut regions.drafts, &volumes, &context, seed, scratch)?;
    let mut kept = BTreeSet::new();
    for (chosen, draft) in regions.chosen.iter().zip(regions.drafts) {
        if planner.plan_of(chosen.group).is_none() && draft.changes_places() {
            planner.rebuild(chosen.group, Some(&chosen.region), &chosen.sources);
            // An older release would keep this group. Survivors that run it must not take the two plans for one.
            planner.state.header.cluster = successor(cluster, seed);
        }
        match planner.plan_of(chosen.group) {
            Some(group) => group.edits = draft.into_edits(),
            None => kept.extend([chosen.group]),
        }
    }
    let mut state = planner.state;
    regions
        .eras
        .reconcile(&mut state.snapshots, repairs.last_change);
    // Regions keep the eras of a purged volume, so a new volume must not get its ID.
    let with_eras = state.snapshots.iter().map(|(id, _)| id);
    state.header.last_volume = with_eras.fold(state.header.last_volume, Ord::max);
    regions.pins.restore(&mut state.snapshots);
    master::record_event(&mut state, old.header.cluster, repairs.last_change);
    Ok(Proposal {
        pool_readers: impact::pool_readers(&state, &planner.lost),
        affected_volumes: impact::affected_volumes(&state, &planner.lost),
        plan: Plan {
            cluster: state.header.cluster,
            stores: survivors.iter().map(|it| it.store).compact_collect(),
            kept,
            rebuilt: planner.rebuilt,
            master: state.pieces().collect(),
        },
        loss: Loss {
            nodes: fenced_nodes(&survivors, &old, &state),
            groups: planner.lost,
            repairs,
        },
        unexamined_blocks: shards.unexamined().len(),
        destroys_readable: shards.has_decodable()
            || !shards.underused().is_empty()
            || !warnings.salvageable.is_empty() && context.salvageable != *shards.unexamined(),
        salvageable: warnings.salvageable,
        outdated: warnings.outdated,
    })
}

/// A region of the recovered cluster.
struct Chosen<'a> {
    group: GroupId,
    region: Descriptor,
    /// Freshest first.
    sources: Vec<Candidate<'a>>,
}

/// All regions of the recovered cluster, and what their freshest replicas know that the master may not.
#[derive(Default)]
struct Regions<'a> {
    /// Metadata regions first, each space in order.
    chosen: Vec<Chosen<'a>>,
    /// In the same order.
    drafts: Vec<Draft<'a>>,
    volumes: BTreeSet<VolumeId>,
    eras: Eras,
    pins: Pins,
}

impl<'a> Regions<'a> {
    fn choose(
        planner: &mut Planner<'_>,
        all: &[Candidate<'a>],
        empty: &'a dyn KvRead,
    ) -> Result<Self, KvError> {
        let mut regions = Self::default();
        let mut all = all.to_vec();
        all.retain(|it| {
            // An interrupted recovery may have given a new ID to a region with data.
            it.on.cluster != planner.old.header.cluster
                || !(is_unsplit_pool(it.summary) && planner.old.is_unmapped(it.summary.group))
        });
        let summaries: Vec<_> = all.iter().map(|it| it.summary).collect();
        for space in [Space::Meta, Space::Data] {
            let pools = match space {
                Space::Meta => BTreeSet::new(),
                Space::Data => {
                    let origins = regions.pins.snapshots().map(|it| it.volume);
                    let needed = regions.volumes.iter().copied().chain(origins);
                    let replicas = all.iter().map(|it| (it.summary, it.extract));
                    pools::reconcile(&mut planner.state, needed, replicas)?
                }
            };
            for tile in tiles_with_pools(space, &summaries, &pools) {
                let sources: Vec<_> = tile.sources.iter().map(|index| all[*index]).collect();
                let (group, region) = planner.region(space, tile.places, &sources);
                let extract = sources.first().map_or(empty, |it| it.extract);
                regions.volumes.extend(volumes::held_by(extract)?);
                regions.eras.add(extract)?;
                regions.pins.add(extract)?;
                regions.drafts.push(Draft::over(region.clone(), extract));
                regions.chosen.push(Chosen {
                    group,
                    region,
                    sources,
                });
            }
        }
        for snapshot in regions.pins.snapshots() {
            regions.eras.add_borrowed(snapshot);
        }
        Ok(regions)
    }

    /// What is known about the age of each data region that has a replica but no quorum.
    fn data_survivors(
        &self,
        lost: &[LostGroup],
        witnesses: &[Candidate<'_>],
    ) -> Result<BTreeMap<Place, DataSurvivor>, KvError> {
        let mut nodes = SortedMap::<NodeId, DataSurvivor>::new();
        for chosen in &self.chosen {
            let mut freshest = None;
            for source in &chosen.sources {
                let time = offline::last_entry_time(source.extract)?;
                let node = nodes.entry(source.on.node).or_default();
                let stamp = offline::last_entry_stamp(source.extract)?;
                node.is_behind |= stamp < *freshest.get_or_insert(stamp);
                node.node_time = node.node_time.max(time);
            }
        }
        let lost: SortedSet<_> = lost.iter().map(|it| it.group).collect();
        let mut witnessed = SortedMap::<GroupId, (u64, u64)>::new();
        for Candidate { summary, .. } in witnesses {
            let last = witnessed.entry(summary.group).or_default();
            *last = summary.last.max(*last);
        }
        let mut survivors = BTreeMap::new();
        for chosen in &self.chosen {
            if let Some(source) = chosen.sources.first()
                && chosen.region.space == Space::Data
                && lost.contains(&chosen.group)
            {
                let mut survivor = nodes[&source.on.node];
                survivor.is_behind |= source.summary.defect.is_some()
                    || witnessed.get(&source.summary.group) > Some(&source.summary.last);
                survivors.insert(Place(chosen.region.places.start), survivor);
            }
        }
        Ok(survivors)
    }

    /// Points the layouts at the surviving shards, and adds the blocks that are lost nevertheless to `context`.
    fn match_shards(
        &mut self,
        planner: &mut Planner<'_>,
        held: &ShardList,
        resealed: Option<&ResealedLayouts>,
        context: &mut RepairContext,
    ) -> Result<SurvivingShards, KvError> {
        let mut shards = SurvivingShards::of_list(planner.state.nodes.keys().copied(), held);
        if let Some(layouts) = resealed {
            shards.set_resealed(layouts.clone());
        }
        for (draft, chosen) in self.drafts.iter_mut().zip(&self.chosen) {
            shards.reconcile_with(draft, planner.plan_of(chosen.group).is_some(), Some(held))?;
        }
        if shards.has_blocks {
            planner.state.catalog.add_erasure_policies(BTreeMap::new());
        }
        for chunk in &shards.lost {
            if shards.unexamined().contains(chunk)
                || shards.underused().contains(chunk)
                || self.has_stale_pages(chunk)?
            {
                context.salvageable.insert(*chunk);
            }
        }
        context.lost_blocks.clone_from(&shards.lost);
        Ok(shards)
    }

    /// Whether a replica has missed the sealing of a chunk. It drops the pages when it catches up.
    fn has_stale_pages(&self, chunk: &ChunkName) -> Result<bool, KvError> {
        let holds = |it: &&Chosen<'_>| {
            it.region.space == Space::Data && it.region.places.contains(chunk.place())
        };
        for source in self.chosen.iter().filter(holds).flat_map(|it| &it.sources) {
            if offline::has_chunk(source.extract, chunk)?
                && sealed::block(source.extract, chunk)?.is_none_or(|it| it.layout.is_none())
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn candidates<'a>(survivors: &'a [Survivor<'a>]) -> Vec<Candidate<'a>> {
    let mut all = Vec::new();
    for survivor in survivors {
        let on = survivor.inventory;
        let replicas = on.replicas.iter().zip(&survivor.extracts);
        all.extend(replicas.map(|((summary, _), extract)| Candidate {
            on,
            summary,
            extract,
        }));
    }
    all
}

fn home(old: &MasterState, survivors: &[&Inventory]) -> NodeId {
    let nodes = survivors.iter().map(|it| it.node);
    let best = nodes.min_by_key(|it| (!old.has_tag(*it, Some(ENCRYPTED)), old.is_witness(*it)));
    best.unwrap_or(survivors[0].node)
}

fn fenced_nodes(
    survivors: &[&Inventory],
    old: &MasterState,
    state: &MasterState,
) -> BTreeMap<NodeId, String> {
    let addresses = survivors.iter().flat_map(|it| it.addresses.clone());
    let mut nodes: BTreeMap<_, _> = addresses.compact_collect();
    nodes.extend(old.addresses().map(|(id, address)| (id, address.into())));
    nodes.retain(|id, _| !state.nodes.contains_key(id) && !old.removed.contains_key(id));
    nodes
}

struct Planner<'a> {
    old: &'a MasterState,
    state: MasterState,
    /// The node for groups without a surviving replica. It is encrypted if possible: they may get an encrypted volume's files.
    home: NodeId,
    /// The survivors have different cluster IDs, so they cannot form a quorum.
    is_mixed: bool,
    rebuilt: Vec<GroupPlan>,
    /// Indexes into `rebuilt`.
    positions: SortedMap<GroupId, usize>,
    lost: Vec<LostGroup>,
}

impl Planner<'_> {
    /// Drops the tokens of a stale master, and returns the cluster ID. An older release keeps them, and takes the `first`
    /// survivor for the home. Survivors that run it must not take the two plans for one.
    fn close(&mut self, is_stale: bool, first: NodeId) -> ClusterId {
        let cluster = &mut self.state.header.cluster;
        if is_stale && !self.state.tokens.is_empty() {
            // Any of them may have been revoked in the lost part of the master's log.
            self.state.tokens.clear();
            *cluster = successor(*cluster, digest(b"tokens"));
        }
        if self.home != first && self.lost.iter().any(|it| it.source.is_none()) {
            *cluster = successor(*cluster, digest(b"home"));
        }
        *cluster
    }

    /// `None` for a group that is kept.
    fn plan_of(&mut self, group: GroupId) -> Option<&mut GroupPlan> {
        let index = *self.positions.get(&group)?;
        self.rebuilt.get_mut(index)
    }

    /// Whether the group could elect a leader. Its freshest survivor then has every committed entry.
    fn has_quorum(&self, group: GroupId, sources: &[Candidate<'_>]) -> bool {
        let freshest = sources.first().map(|it| it.summary);
        !self.is_mixed
            && freshest.is_some_and(|it| {
                it.group == group && it.has_quorum(sources.iter().map(|it| it.summary))
            })
    }

    /// The master's record of a data region that needs no change: it has a quorum, and its survivors match the record.
    fn intact(
        &self,
        group: GroupId,
        region: &Descriptor,
        sources: &[Candidate<'_>],
    ) -> Option<Group> {
        let known = self.old.groups.get(&group)?;
        let matches = |it: &Candidate<'_>| {
            known.replicas.contains_key(&it.summary.replica)
                && it.summary.region.as_ref() == Some(region)
                && !it.summary.split_pending
        };
        let is_intact = known.region == Some((Space::Data, region.places))
            && known.epoch == region.epoch
            && sources.iter().all(matches)
            && self.has_quorum(group, sources);
        is_intact.then(|| known.clone())
    }

    fn region(
        &mut self,
        space: Space,
        places: Places,
        sources: &[Candidate<'_>],
    ) -> (GroupId, Descriptor) {
        let freshest = sources.first().map(|it| it.summary);
        let held = freshest.and_then(|it| Some((it.group, it.region.clone()?)));
        let is_remnant = freshest.is_some_and(ReplicaSummary::is_remnant);
        let (group, region) = match held {
            Some((group, region)) if region.places == places && !is_remnant => (group, region),
            wider => {
                self.state.header.last_group.0 += 1;
                let epoch = Epoch(wider.map_or(0, |(_, region)| region.epoch.0) + 1);
                (
                    self.state.header.last_group,
                    Descriptor {
                        space,
                        places,
                        epoch,
                    },
                )
            }
        };
        match self.intact(group, &region, sources) {
            Some(known) => drop(self.state.groups.insert(group, known)),
            None => self.rebuild(group, Some(&region), sources),
        }
        (group, region)
    }

    fn seat(&mut self, node: NodeId) -> Seat {
        let replica = self.state.header.last_replica.issue(false);
        Seat { node, replica }
    }

    fn rebuild(&mut self, group: GroupId, region: Option<&Descriptor>, sources: &[Candidate<'_>]) {
        let freshest = sources.first();
        if !self.has_quorum(group, sources) {
            self.lost.push(LostGroup {
                group,
                space: region.map(|it| it.space),
                source: freshest.map(|it| (it.on.node, it.summary.clone())),
            });
        }
        let voter = self.seat(freshest.map_or(self.home, |it| it.on.node));
        let is_peer =
            |it: &&Candidate<'_>| it.summary.group == group && it.summary.region.as_ref() == region;
        let peers = sources.iter().skip(1).filter(is_peer);
        let peers = peers.filter(|it| !it.summary.is_remnant());
        let learners: Vec<Seat> = peers.map(|it| self.seat(it.on.node)).collect();
        let roles = learners.iter().map(|seat| (*seat, Role::Learner));
        let placed = |(Seat { node, replica }, role)| (replica, Replica { node, role });
        let record = Group {
            region: region.map(|it| (it.space, it.places)),
            epoch: region.map_or(Epoch(1), |it| it.epoch),
            replicas: roles
                .chain([(voter, Role::Voter)])
                .map(placed)
                .compact_collect(),
            version: self.state.header.map_version,
            split: Vec::new(),
        };
        self.state.groups.insert(group, record);
        let ends = sources.iter().map(|it| it.summary.last);
        let (term, index) = ends.fold((0, 0), |max, end| (end.0.max(max.0), end.1.max(max.1)));
        self.positions.insert(group, self.rebuilt.len());
        self.rebuilt.push(GroupPlan {
            group,
            places: region.map(|it| it.places),
            start: (term + TERM_GAP, index + 1),
            voter,
            source: freshest.map(|it| (it.summary.group, it.summary.last)),
            edits: Edits::new(),
            learners,
        });
    }
}
