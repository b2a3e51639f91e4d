//! Decides which groups are rebuilt, from which replica, and what may be lost.
//!
//! A data region that still has its quorum is left alone. Every other group restarts with its freshest replica as the
//! only voter; that includes the master group and all metadata regions, because they are repaired together. The other
//! survivors become learners, and keep their bytes until a snapshot has replaced them.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;

use polyfs_master::entry::Role;
use polyfs_master::state::{Group, MasterState, Replica};
use polyfs_region::offline::{self, Draft, Edits, Extract, Repairs, SurvivingShards};
use polyfs_schema::command::Descriptor;
use polyfs_schema::ids::{ClusterId, Epoch, GroupId, NodeId};
use polyfs_schema::kv::KvError;
use polyfs_schema::place::{Ino, Places};
pub use polyfs_schema::recovery::{GroupPlan, Plan, Seat};
use polyfs_schema::request::Space;
use thiserror::Error;

use super::{HeldShards, Inventory, ReplicaSummary, master, tiles};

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
        "node {0} was fenced out by an earlier recovery; leave it out, and read its files with `polyfs salvage`"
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
    extract: &'a Extract,
}

/// Plans the recovery, whatever the order of the inventories. `root` is the root of the first volume.
///
/// # Errors
/// As [`PlanError`].
pub fn plan(inventories: &[Inventory], root: Ino) -> Result<(Plan, Loss), PlanError> {
    plan_with_shards(inventories, &HeldShards::new(), root)
}

/// As [`plan()`], with the shards that the survivors really hold, which a stale layout may not name.
///
/// # Errors
/// As [`PlanError`].
pub fn plan_with_shards(
    inventories: &[Inventory],
    shards: &HeldShards,
    root: Ino,
) -> Result<(Plan, Loss), PlanError> {
    let mut survivors: Vec<&Inventory> = inventories.iter().collect();
    survivors.sort_by_key(|survivor| survivor.node);
    let all = candidates(&survivors);
    if all.iter().all(|it| it.summary.region.is_none()) {
        return Err(PlanError::NothingLeft);
    }
    let mut masters = all.clone();
    masters.retain(|it| it.summary.region.is_none());
    masters.sort_by_key(|it| Reverse((it.summary.last, it.summary.defect.is_none())));
    let old = masters
        .first()
        .and_then(|it| MasterState::from_pieces(it.on.master.clone()));
    let old = old.unwrap_or_else(|| master::blank(survivors[0], root));
    let cluster = master::next_cluster(&old, &survivors)?;
    if let Some(pair) = survivors.windows(2).find(|two| two[0].node == two[1].node) {
        return Err(PlanError::Duplicate(pair[0].node));
    }
    let mut planner = Planner {
        state: master::restart(&old, cluster, &survivors, root)?,
        old: &old,
        home: survivors[0].node,
        is_mixed: survivors.iter().any(|it| it.cluster != old.header.cluster),
        rebuilt: Vec::new(),
        lost: Vec::new(),
    };
    planner.rebuild(GroupId::MASTER, None, &masters);
    let (empty, mut drafts, mut groups) = (Extract::default(), Vec::new(), Vec::new());
    let mut held = alloc::collections::BTreeSet::new();
    let mut pins = super::clones::Pins::default();
    let mut eras = super::snapshots::Eras::default();
    let summaries: Vec<_> = all.iter().map(|it| it.summary).collect();
    for space in [Space::Meta, Space::Data] {
        for tile in tiles(space, &summaries) {
            let sources: Vec<_> = tile.sources.iter().map(|index| all[*index]).collect();
            let (group, descriptor) = planner.region(space, tile.places, &sources);
            let extract = sources.first().map_or(&empty, |it| it.extract);
            held.extend(super::volumes::held_by(extract)?);
            eras.add(extract)?;
            pins.add(extract)?;
            drafts.push(Draft::new(descriptor, extract));
            groups.push(group);
        }
    }
    if planner.lost.is_empty() {
        return Err(PlanError::NothingLost);
    }
    let Planner {
        mut state,
        mut rebuilt,
        lost,
        ..
    } = planner;
    let is_stale = lost.iter().any(|it| it.space.is_none());
    let volumes = super::volumes::reconcile(&mut state, &held, is_stale);
    let mut shards = SurvivingShards::new(state.nodes.keys().copied(), shards);
    for (draft, group) in drafts.iter_mut().zip(&groups) {
        shards.reconcile(draft, rebuilt.iter().any(|it| it.group == *group))?;
    }
    if shards.has_blocks {
        state.catalog.add_erasure_policies(BTreeMap::new());
    }
    let repairs = offline::repair_labelled(
        &mut drafts,
        &volumes,
        &shards.lost,
        super::digest(&cluster.0.to_le_bytes()),
    )?;
    let mut drafts: BTreeMap<_, _> = groups.into_iter().zip(drafts).collect();
    for group in &mut rebuilt {
        group.edits = drafts
            .remove(&group.group)
            .map(Draft::into_edits)
            .unwrap_or_default();
    }
    eras.reconcile(&mut state.snapshots, repairs.last_change);
    // Regions keep the eras of a purged volume, so a new volume must not get its ID.
    let with_eras = state.snapshots.iter().map(|(id, _)| id);
    state.header.last_volume = with_eras.fold(state.header.last_volume, Ord::max);
    pins.restore(&mut state.snapshots);
    master::record_event(&mut state, old.header.cluster, repairs.last_change);
    let nodes = fenced_nodes(&survivors, &old, &state);
    let plan = Plan {
        cluster,
        stores: survivors.iter().map(|it| it.store).collect(),
        kept: drafts.into_keys().collect(),
        rebuilt,
        master: state.pieces().collect(),
    };
    let loss = Loss {
        nodes,
        groups: lost,
        repairs,
    };
    Ok((plan, loss))
}

fn candidates<'a>(survivors: &[&'a Inventory]) -> Vec<Candidate<'a>> {
    let mut all = Vec::new();
    for &on in survivors {
        let replicas = on.replicas.iter();
        all.extend(replicas.map(|(summary, extract)| Candidate {
            on,
            summary,
            extract,
        }));
    }
    all
}

fn fenced_nodes(
    survivors: &[&Inventory],
    old: &MasterState,
    state: &MasterState,
) -> BTreeMap<NodeId, String> {
    let addresses = survivors.iter().flat_map(|it| it.addresses.clone());
    let mut nodes: BTreeMap<_, _> = addresses.collect();
    nodes.extend(old.addresses().map(|(id, address)| (id, address.into())));
    nodes.retain(|id, _| !state.nodes.contains_key(id) && !old.removed.contains_key(id));
    nodes
}

struct Planner<'a> {
    old: &'a MasterState,
    state: MasterState,
    /// The node for groups without a surviving replica.
    home: NodeId,
    /// The survivors have different cluster IDs, so they cannot form a quorum.
    is_mixed: bool,
    rebuilt: Vec<GroupPlan>,
    lost: Vec<LostGroup>,
}

impl Planner<'_> {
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
        let (group, region) = match held {
            Some((group, region)) if region.places == places => (group, region),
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
        self.state.header.last_replica.0 += 1;
        let replica = self.state.header.last_replica;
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
        let learners: Vec<Seat> = peers.map(|it| self.seat(it.on.node)).collect();
        let roles = learners.iter().map(|seat| (*seat, Role::Learner));
        let placed = |(Seat { node, replica }, role)| (replica, Replica { node, role });
        let record = Group {
            region: region.map(|it| (it.space, it.places)),
            epoch: region.map_or(Epoch(1), |it| it.epoch),
            replicas: roles.chain([(voter, Role::Voter)]).map(placed).collect(),
            version: self.state.header.map_version,
            split: Vec::new(),
        };
        self.state.groups.insert(group, record);
        let ends = sources.iter().map(|it| it.summary.last);
        let (term, index) = ends.fold((0, 0), |max, end| (end.0.max(max.0), end.1.max(max.1)));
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
