//! The truth checker: what status says about a cluster must hold when machines fail and volumes are read.
//!
//! A seed draws zones, machines, disks and tags, and then creates, changes, clones, restores and removes volumes. The checker
//! keeps its own record of the failure domains, and of the data that each volume reads. Its invariants:
//!
//! * Every volume survives each set of nodes, machines or zones that status allows to fail.
//! * A volume that is reported as `ok` has all its data on its disks, with its replicas. A node with a current copy serves it alone.
//! * Creating or changing a volume leaves each other volume its tolerance, up to what its own policy promises, and its disks.
//! * A restored volume comes to meet its policy, like any volume that borrows from no other.

mod borrowing;
mod commands;
mod failures;

use std::collections::BTreeSet;
use std::format;

use polyfs_schema::ids::{BootNumber, StoreId};
use polyfs_schema::placement::VolumePlacement;
use polyfs_schema::pool::{Policy, Replicas};
use polyfs_seeds::Sweep;

use self::failures::Nodes;
use super::super::health::Verdict;
use super::super::*;
use super::world::{FAULTS_END, World};

const NODES_MAX: u64 = 9;
const COMMANDS: usize = 8;

/// A volume that is not removed.
#[derive(Clone)]
struct Volume {
    /// The volumes that wrote its data, including itself.
    writers: BTreeSet<VolumeId>,
    /// The first volume that had its name, before any restore.
    original: VolumeId,
    is_replaced: bool,
}

struct Cluster {
    world: World,
    machines: Vec<Nodes>,
    /// Empty if the nodes name none.
    zones: Vec<Nodes>,
    volumes: BTreeMap<VolumeId, Volume>,
    /// The layout and the commands, for a failure's message.
    history: Vec<String>,
    marks: BTreeSet<&'static str>,
}

impl Cluster {
    /// `layout` has each machine's zone, and the tag of each of its disks.
    fn new(seed: u64, layout: &[(&str, Vec<&str>)]) -> Self {
        let mut world = World::new(seed);
        (world.step, world.elastic.is_steady) = (FAULTS_END, true);
        let (mut machines, mut zones, mut last) = (Vec::new(), BTreeMap::<_, Nodes>::new(), 0);
        for (zone, disks) in layout {
            let mut machine = Nodes::new();
            for tag in disks {
                last += 1;
                let (address, zone) = (format!("h{}:{last}", machines.len()), zone.to_string());
                match world.state.nodes.get_mut(&NodeId(last)) {
                    Some(first) => (first.address, first.zone) = (address, zone),
                    None => world.commit(Entry::Join {
                        store: StoreId(last.into()),
                        boot: BootNumber(1),
                        process: 0,
                        address,
                        zone,
                        capacity: 1,
                    }),
                }
                world.tag(last, tag);
                machine.insert(NodeId(last));
            }
            zones.entry(*zone).or_default().extend(&machine);
            machines.push(machine);
        }
        zones.remove("");
        let default = Volume {
            writers: [VolumeId::DEFAULT].into(),
            original: VolumeId::DEFAULT,
            is_replaced: false,
        };
        Self {
            world,
            machines,
            zones: zones.into_values().collect(),
            volumes: [(VolumeId::DEFAULT, default)].into(),
            history: [format!("{layout:?}")].into(),
            marks: BTreeSet::new(),
        }
    }

    fn draw(seed: u64) -> Self {
        let mut rng = crate::join::Rng::new(!seed);
        let (has_zones, disks_max) = (rng.below(2) == 0, 1 + 2 * rng.below(2));
        let (mut layout, mut nodes_left) = (Vec::new(), NODES_MAX);
        for _ in 0..2 + rng.below(6) {
            let disks = (1 + rng.below(disks_max)).min(nodes_left);
            nodes_left -= disks;
            let zone = commands::pick(&mut rng, &["x", "x", "y", "z"]);
            let tags = (0..disks).map(|_| commands::pick(&mut rng, &["ssd", "hdd"]));
            layout.push((if has_zones { zone } else { "" }, Vec::from_iter(tags)));
        }
        layout.retain(|(_, disks)| !disks.is_empty());
        let mut cluster = Self::new(seed, &layout);
        // Otherwise the volume `default` survives the loss of only one machine.
        if !has_zones && layout.len() >= 5 && rng.below(3) == 0 {
            cluster.world.set("replicas", 5);
            cluster.history.push("set replicas 5".into());
        }
        cluster
    }

    fn name(&self, volume: VolumeId) -> String {
        let record = self.world.state.catalog.get(volume);
        record.expect("it exists").name.clone()
    }

    fn policy(&self, volume: VolumeId) -> Policy {
        let policy = self.world.state.catalog.policy(volume);
        policy.cloned().unwrap_or_default()
    }

    /// The nodes with the tag of a volume's policy.
    fn suitable(&self, volume: VolumeId) -> Nodes {
        let (state, tag) = (&self.world.state, self.policy(volume).disks);
        let nodes = state.nodes.keys().copied();
        nodes
            .filter(|node| state.has_tag(*node, tag.as_deref()))
            .collect()
    }

    /// The data regions that a volume reads from.
    fn regions(&self, volume: VolumeId) -> Vec<GroupId> {
        let writers = self.volumes[&volume].writers.iter();
        let pools = BTreeSet::from_iter(writers.map(|id| id.pool().map(|_| *id)));
        let groups = self.world.state.groups.iter();
        let read = groups.filter(|(_, group)| {
            matches!(group.region, Some((Space::Data, places)) if pools.contains(&places.pool()))
        });
        read.map(|(id, _)| *id).collect()
    }

    /// Those, the metadata regions and the master group.
    fn groups(&self, volume: VolumeId) -> Vec<GroupId> {
        let groups = self.world.state.groups.iter();
        let common = groups.filter(|(_, it)| !matches!(it.region, Some((Space::Data, _))));
        let common = common.map(|(id, _)| *id);
        common.chain(self.regions(volume)).collect()
    }

    /// The nodes that have received some of a group's log.
    fn holders(&self, group: GroupId) -> Nodes {
        let members = self.world.groups[&group].members.iter();
        let filled = members.filter(|(_, (_, matched))| *matched > 0);
        filled
            .filter_map(|(id, _)| Some(self.world.created.get(id)?.1))
            .collect()
    }

    fn data_holders(&self, volume: VolumeId) -> Nodes {
        let regions = self.regions(volume).into_iter();
        regions.flat_map(|it| self.holders(it)).collect()
    }

    /// The data holders, without the learners that the master has abandoned and is deleting.
    fn keepers(&self, volume: VolumeId) -> Nodes {
        let mut keepers = Nodes::new();
        for group in self.regions(volume) {
            let placed = self.world.state.groups[&group].replicas.values();
            let voters = self.world.voters(group).into_iter();
            let voters = voters.filter_map(|id| Some(self.world.created.get(&id)?.1));
            let kept = Nodes::from_iter(placed.map(|it| it.node).chain(voters));
            keepers.extend(&kept & &self.holders(group));
        }
        keepers
    }

    fn placements(&mut self) -> BTreeMap<VolumeId, VolumePlacement> {
        self.world.health();
        let World {
            controller, state, ..
        } = &self.world;
        controller.placement(self.world.now().mono, state).volumes
    }

    /// Checks what `volume show` says about each volume.
    fn check_placements(&mut self) -> Result<(), String> {
        for (id, shown) in self.placements() {
            let (policy, suitable) = (self.policy(id), self.suitable(id));
            let holders = self.data_holders(id);
            let wrong = |what: &str| Err(format!("{what}: {id:?} on {holders:?}, {shown:?}"));
            let voters = |group| self.world.voters(group).len();
            let voters = self.regions(id).into_iter().map(voters).min();
            let serves = |node| (self.groups(id).iter()).all(|it| self.holders(*it).contains(node));
            if shown.health == Verdict::Ok && !holders.is_subset(&suitable) {
                return wrong("a volume is misreported as on its disks");
            } else if shown.health == Verdict::Ok
                && matches!(policy.replicas, Replicas::Count(count) if voters < Some(count.into()))
            {
                return wrong("a volume is misreported as having its replicas");
            } else if policy.replicas == Replicas::All
                && !suitable.difference(&shown.behind).all(serves)
            {
                return wrong("a volume is misreported as current on a node");
            } else if shown.health == Verdict::Ok && !self.keepers(id).is_subset(&shown.nodes) {
                return wrong("a volume is misreported as on fewer nodes");
            }
        }
        Ok(())
    }

    /// At rest, a volume that borrows only from its own earlier states is on its disks.
    fn check_restored_volumes(&mut self) -> Result<(), String> {
        for (id, volume) in &self.volumes {
            let is_own = |writer: &VolumeId| {
                let writer = self.volumes.get(writer).filter(|_| writer.pool().is_some());
                writer.is_some_and(|it| it.original == volume.original)
            };
            if !volume.is_replaced
                && volume.writers.iter().all(is_own)
                && !self.data_holders(*id).is_subset(&self.suitable(*id))
            {
                return Err(format!("the data of {id:?} does not follow its policy"));
            }
        }
        Ok(())
    }

    /// Runs until the map has stopped changing. Status must be true on the way too.
    fn settle(&mut self) -> Result<(), String> {
        for _ in 0..60 {
            let version = self.world.state.header.map_version;
            self.check_placements()?;
            self.check_allowed_failures()?;
            (0..25 + self.world.rng.below(10)).for_each(|_| self.world.step());
            let is_joined = |(id, group): (&GroupId, &crate::state::Group)| {
                group.replicas.len() == self.holders(*id).len()
            };
            let state = &self.world.state;
            if version == state.header.map_version
                && state.moves.is_empty()
                && state.groups.iter().all(is_joined)
            {
                self.check_placements()?;
                return self.check_allowed_failures();
            }
        }
        Err(format!("no rest: {:?}", self.world.health()))
    }

    /// Runs a command that returns the volume that it has created or changed, and checks that it harms no other.
    fn check_command(
        &mut self,
        command: impl FnOnce(&mut Self) -> Option<VolumeId>,
    ) -> Result<(), String> {
        let ids = Vec::from_iter(self.volumes.keys().copied());
        let before = Vec::from_iter(ids.iter().map(|id| self.tolerance(*id)));
        let is_on_its_disks = |it: &Self, id| it.data_holders(id).is_subset(&it.suitable(id));
        // Shared data has the disks of its source, so a clone with other disks is on its own only by chance.
        let chooses_disks = |id: VolumeId| {
            let disks =
                |pool: &VolumeId| self.world.state.pool_policy(*pool).and_then(|it| it.disks);
            let own = self.policy(id).disks;
            self.volumes[&id]
                .writers
                .iter()
                .all(|it| disks(it).as_deref() == own.as_deref())
        };
        let is_placed = |id: &&VolumeId| chooses_disks(**id) && is_on_its_disks(self, **id);
        let placed = BTreeSet::from_iter(ids.iter().filter(is_placed));
        let had_spare_machine = self.has_spare_machine();
        let pools = self.world.state.catalog.pools.keys().copied();
        let is_single =
            |id: &VolumeId| (self.world.state.pool_policy(*id)).is_some_and(|it| it.replicas == 1);
        let single_pools = BTreeSet::from_iter(pools.filter(is_single));
        let subject = command(self);
        self.settle()?;
        self.check_restored_volumes()?;
        let Some(subject) = subject else {
            return Ok(());
        };
        let is_new = !ids.contains(&subject);
        for (id, before) in ids.iter().zip(before).filter(|(id, _)| **id != subject) {
            let (after, least) = (self.tolerance(*id), before.least(self.promise(*id)));
            if after.least(least) != least {
                return Err(format!(
                    "{subject:?} lowers the tolerance of {id:?} from {before:?} to {after:?}"
                ));
            }
            let is_restore = self.volumes[&subject].original != subject;
            if is_new && !is_restore && placed.contains(id) && !is_on_its_disks(self, *id) {
                return Err(format!("{subject:?} takes {id:?} off its disks"));
            }
        }
        // A pool that was created with one replica may be on either of two nodes, and its clones depend on that one.
        let shares_single = is_new
            && self.volumes[&subject]
                .writers
                .iter()
                .any(|it| single_pools.contains(it));
        match is_new && !shares_single && had_spare_machine && !self.has_spare_machine() {
            true => Err(format!("{subject:?} makes every machine indispensable")),
            false => Ok(()),
        }
    }

    fn run(&mut self) -> Result<(), String> {
        self.settle()?;
        for _ in 0..COMMANDS {
            self.check_command(Self::random_command)?;
            self.world.broken.take().map_or(Ok(()), Err)?;
        }
        self.check_outage()
    }
}

#[test]
fn status_is_true_and_no_volume_harms_another() {
    const MARKS: [&str; 8] = [
        "a zone may fail",
        "two machines may fail",
        "a machine with several disks may fail",
        "a restored volume changes its disks",
        "a clone has other disks than its source",
        "a policy is refused for shared data",
        "a local volume on two machines",
        "a volume is unavailable",
    ];
    let run = |seed, marks: &mut BTreeSet<&str>| {
        let mut cluster = Cluster::draw(seed);
        let result = cluster.run();
        marks.extend(&cluster.marks);
        result.map_err(|error| format!("{error}\n{}", cluster.history.join("\n")))
    };
    Sweep::new(0..1000, 15).cover(&mut BTreeSet::new(), run, |marks| {
        Vec::from_iter(MARKS.into_iter().filter(|it| !marks.contains(it)))
    });
}
