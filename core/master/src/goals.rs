//! Derives what each group should look like from the settings and the policies of volumes.

use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::placement::ENCRYPTED;
use polyfs_schema::planted;
use polyfs_schema::pool::Replicas;
use polyfs_schema::request::Space;

use crate::domains::Topology;
use crate::settings;
use crate::state::{Group, MasterState};

/// A cluster with this many machines is large: two of them are sometimes down together, and two more can replace them.
const LARGE_MACHINES_MIN: usize = 7;
/// The voters of a metadata region in a large cluster. Every volume needs a quorum of each such region.
const LARGE_METADATA_VOTERS: usize = 5;

/// The numbers of physical machines with a node that may vote.
#[derive(Clone, Copy)]
pub(crate) struct MachineCounts {
    /// Those with a node that is not draining. No failure changes this number.
    pub(crate) enrolled: usize,
    /// Those with a node that is not dead either.
    pub(crate) usable: usize,
}

/// The nodes of its tier that a group may use. It matters only in a cluster with a witness.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Members {
    /// All of them, as for metadata.
    #[default]
    Any,
    /// Those that hold file data.
    Storage,
    /// Those, and any witness: it holds no data, so it needs no tag.
    Witnessed,
}

/// The replicas that a group should have, given enough nodes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Goal {
    pub(crate) voters: usize,
    /// The voters that its own setting or volume asks for. It has more only where the failure domains separate them.
    pub(crate) voters_min: usize,
    /// It has voters that no setting or volume asks for. It is not under-replicated while it waits for them.
    pub(crate) is_raised: bool,
    /// Every other node of its tier has a non-voting copy.
    pub(crate) is_everywhere: bool,
    /// The nodes that may store it, as an index into [`Goals::tags`]. Tier 0 has all nodes.
    pub(crate) tier: usize,
    pub(crate) members: Members,
    /// A volume has chosen its number of replicas, towards which a witness does not count.
    pub(crate) rejects_witness: bool,
    pub(crate) prefers_ssd: bool,
    /// The owner of its pool.
    pub(crate) pool: Option<VolumeId>,
    /// Only removed volumes read from its pool.
    pub(crate) is_abandoned: bool,
}

impl Goal {
    /// The voters that it should have on nodes with this topology.
    pub(crate) fn voters_in(&self, topology: &Topology) -> usize {
        topology.voters_max(self.voters).max(self.voters_min)
    }
}

/// The goals of all groups.
pub(crate) struct Goals {
    /// The tag that each tier requires.
    pub(crate) tags: Vec<Option<String>>,
    /// Whether small pools stay on few nodes. In a smaller cluster, two failures may stop the metadata anyway.
    pub(crate) gathers_pools: bool,
    master: Goal,
    metadata: Goal,
    /// The goal of the metadata regions that have grown for a large cluster, if they may keep their voters.
    raised_metadata: Option<Goal>,
    /// Whether the other metadata regions grow to it.
    raises_metadata: bool,
    shared: Goal,
    pools: SortedMap<VolumeId, Goal>,
}

impl Goals {
    /// `topology` gives that of the enrolled nodes with a tag, or of all.
    pub(crate) fn new(
        state: &MasterState,
        machines: MachineCounts,
        topology: &dyn Fn(Option<&str>) -> Topology,
    ) -> Self {
        let settings = state.chosen();
        let (mut tags, mut pools) = (vec![None], SortedMap::new());
        tags.extend(state.metadata_tag().map(|it| Some(String::from(it))));
        let tier = tags.len() - 1;
        let (mut demand, mut is_everywhere) = (0, false);
        for (id, policy) in state.pool_policies() {
            if let Some(Replicas::Count(count)) = state.catalog.policy(id).map(|it| it.replicas) {
                demand = policy.replicas.min(usize::from(count)).max(demand);
            }
            is_everywhere |= policy.is_everywhere;
            let is_abandoned = state
                .catalog
                .get(policy.volume)
                .is_none_or(|it| !it.phase.is_live());
            // The policy of a removed volume cannot be changed, and must not hold up a drain. Its secrets remain secrets.
            let disks = policy.disks.filter(|it| !is_abandoned || it == ENCRYPTED);
            let tier = tags
                .iter()
                .position(|it| *it == disks)
                .unwrap_or(tags.len());
            tags.extend((tier == tags.len()).then_some(disks));
            let own = match state.catalog.policy(policy.volume).map(|it| it.replicas) {
                Some(Replicas::Count(count)) => usize::from(count),
                Some(Replicas::Default | Replicas::All) | None => settings.replicas,
            };
            let goal = Goal {
                voters: policy.replicas,
                voters_min: own.min(policy.replicas),
                is_raised: false,
                is_everywhere: policy.is_everywhere,
                tier,
                members: Members::Any,
                rejects_witness: false,
                prefers_ssd: false,
                pool: Some(id),
                is_abandoned,
            };
            pools.insert(id, goal);
        }
        let shared = Goal {
            voters: settings.replicas,
            voters_min: settings.replicas,
            ..Goal::default()
        };
        let mut metadata = Goal {
            voters: settings.replicas.max(demand),
            is_everywhere,
            tier,
            prefers_ssd: true,
            ..shared
        };
        let mut master = Goal {
            voters: settings.master_replicas.max(demand),
            voters_min: settings.replicas.min(settings.master_replicas),
            is_everywhere,
            tier,
            ..shared
        };
        // One volume's demand must not make the groups of other volumes depend on a machine or a zone.
        let topologies = Vec::from_iter(tags.iter().map(|tag| topology(tag.as_deref())));
        for goal in pools.values_mut().chain([&mut master, &mut metadata]) {
            if planted!("replicas_ignore_domains") && goal.pool.is_none() {
                goal.voters_min = goal.voters_min.max(demand);
            }
            goal.voters = goal.voters_in(&topologies[goal.tier]);
        }
        // The voters stay with one machine fewer, so that replacing a machine does not delete and copy them again.
        let may_raise = machines.enrolled >= LARGE_MACHINES_MIN - 1
            && !settings::has_chosen_replicas(&state.settings)
            && metadata.voters < LARGE_METADATA_VOTERS
            && topologies[tier].separates(LARGE_METADATA_VOTERS);
        Self {
            tags,
            gathers_pools: machines.enrolled >= LARGE_MACHINES_MIN,
            master,
            metadata,
            raised_metadata: may_raise.then_some(Goal {
                voters: LARGE_METADATA_VOTERS,
                is_raised: true,
                ..metadata
            }),
            raises_metadata: machines.usable >= LARGE_MACHINES_MIN,
            shared,
            pools,
        }
    }

    /// The goal of a group that has so many voters now.
    pub(crate) fn of(&self, group: &Group, voters: usize) -> Goal {
        match group.region {
            None => self.master,
            Some((Space::Meta, _)) => self
                .raised_metadata
                .filter(|raised| self.raises_metadata || voters >= raised.voters)
                .unwrap_or(self.metadata),
            Some((Space::Data, places)) => *places
                .pool()
                .and_then(|id| self.pools.get(&id))
                .unwrap_or(&self.shared),
        }
    }
}

/// Whether a group is a region of a pool.
pub(crate) fn is_pooled(group: &Group) -> bool {
    group
        .region
        .is_some_and(|(_, places)| places.pool().is_some())
}
