//! What a seed draws: how large its world is, who works in it, and what may go wrong there.
//!
//! Owns the odds. Each world has a mix of faults of its own: where everything may happen, few things ever happen twice in
//! a row, or alone.

use std::time::Duration;

use polyfs_model::generate::Mix;
use polyfs_runtime_sim::{LinkSettings, World};
use polyfs_schema::placement::NodeRole;

use super::faults::{ELASTIC, FAULTS, Fault};

/// Faults that a mix has at least.
const MIX_MIN: usize = 3;

/// What a seed draws.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// Nodes.
    pub nodes: usize,
    /// The last node is a witness.
    pub has_witness: bool,
    /// Waypoints.
    pub waypoints: usize,
    /// Failure domains that the nodes are spread over; 0: each node is one.
    pub zones: usize,
    /// Nodes say where they are by address, not by name: after a move nobody finds them there.
    pub by_address: bool,
    /// The node that has a mount in its process, if one has.
    pub mount_inside: Option<usize>,
    /// Mounts on machines of their own.
    pub mounts_outside: usize,
    /// Work begins while the cluster grows.
    pub grows_at_work: bool,
    /// Founding waits for all nodes.
    pub expects_all: bool,
    /// Nodes start within so many milliseconds of each other: those that start together all want to found.
    pub starts_apart: u64,
    /// The longest that a frame is on its way while nothing is wrong: what is left of each timeout.
    pub latency: Duration,
    /// What random calls are mostly about.
    pub calls: Mix,
    /// Mounts make large writes beside them.
    pub bulk: bool,
    /// In the end all disks are filled.
    pub fills: bool,
    /// The least simulated time of work.
    pub work: Duration,
    /// Files get up to so many bytes.
    pub size_max: u64,
    /// How many times something goes wrong during work, or several things at once.
    pub rounds: usize,
    /// One thing at a time, to a leader.
    pub singly: bool,
    /// What may; the likelier ones more than once.
    pub mix: Vec<Fault>,
    /// Regions are split until there are about so many groups, and moved; nodes count as dead soon.
    pub elastic: Option<usize>,
}

/// Workloads with this size limit also rewrite their files, and move them from inline content to chunks.
pub(super) const REWRITTEN_SIZE_MAX: u64 = 20_000;

impl Plan {
    /// Three nodes, a mount, and one fault, which hits a leader.
    #[must_use]
    pub fn of(fault: Fault) -> Self {
        Self {
            nodes: 3,
            has_witness: false,
            waypoints: 1,
            zones: 0,
            by_address: true,
            mount_inside: None,
            mounts_outside: 1,
            grows_at_work: false,
            expects_all: false,
            starts_apart: 1,
            latency: Duration::from_millis(2),
            calls: Mix::Even,
            bulk: false,
            fills: false,
            work: Duration::ZERO,
            size_max: 3_000,
            rounds: 1,
            singly: true,
            mix: vec![fault],
            elastic: None,
        }
    }

    pub(super) fn draw(world: &World) -> Self {
        let below = |bound: u64| usize::try_from(world.random() % bound).expect("few");
        let nodes = [3, 3, 3, 3, 3, 3, 3, 3, 5, 5, 5, 1, 2, 4, 7, 9][below(16)];
        let mount_inside = (below(3) == 0).then(|| below(nodes as u64));
        let plan = Self {
            nodes,
            has_witness: false,
            waypoints: [1, 1, 2, 3][below(4)],
            zones: [0, 0, 2, 3][below(4)],
            by_address: below(2) == 0,
            mount_inside,
            mounts_outside: if mount_inside.is_some() {
                1
            } else {
                1 + below(2)
            },
            grows_at_work: below(4) == 0,
            expects_all: below(2) == 0,
            starts_apart: [1, 3_000][below(2)],
            latency: Duration::from_millis([2, 2, 5, 15][below(4)]),
            calls: Mix::draw(world.random()),
            bulk: below(2) == 0,
            fills: below(4) == 0,
            work: Duration::from_secs(60),
            size_max: [3_000, REWRITTEN_SIZE_MAX, 150_000][below(3)],
            rounds: 3 + below(4),
            singly: false,
            mix: draw_mix(world),
            elastic: None,
        };
        if nodes >= 3 && below(5) == 0 {
            plan.for_gaps()
        } else {
            plan
        }
    }

    /// Whether the world of a seed is elastic: that of 200 in each 500, from 300 on.
    #[must_use]
    pub const fn is_elastic(seed: u64) -> bool {
        seed % 500 >= 300
    }

    /// Whether a seed's world has at least seven machines, and so five voters for metadata: one in five, from 20,000 on.
    /// Lower seeds are named by tests and planted bugs.
    pub(super) const fn is_large(seed: u64) -> bool {
        seed >= 20_000 && seed % 5 == 3
    }

    /// The same world with seven to nine nodes.
    pub(super) fn made_large(mut self) -> Self {
        if self.nodes < 7 {
            self.nodes = 7 + self.nodes % 3;
        }
        self
    }

    /// The same world, and it splits, moves, loses nodes and gets new ones.
    pub(super) fn made_elastic(mut self, world: &World) -> Self {
        let below = |bound: u64| usize::try_from(world.random() % bound).expect("few");
        self.nodes = [3, 4, 4, 4, 5, 5, 6, 7][below(8)];
        self.mount_inside = self.mount_inside.map(|number| number % self.nodes);
        // Without a node to spare a lost one is never replaced (P2).
        let fits = |fault: &Fault| {
            (self.nodes > 3 || *fault != Fault::Loss) && (!self.singly || fault.is_of_one_machine())
        };
        let more: Vec<Fault> = ELASTIC.into_iter().filter(fits).collect();
        self.mix.extend(more.repeat(self.mix.len().div_ceil(8)));
        Self {
            elastic: Some(8 + below(10)),
            rounds: self.rounds.min(4),
            ..self
        }
    }

    /// A world in which every fault is one whose gap is judged.
    fn for_gaps(self) -> Self {
        Self {
            singly: true,
            rounds: 6,
            latency: Duration::from_millis(2),
            mix: FAULTS
                .into_iter()
                .filter(|fault| fault.is_of_one_machine())
                .collect(),
            ..self
        }
    }

    /// The ways between machines while nothing is wrong with them.
    pub(super) fn ways(&self) -> LinkSettings {
        LinkSettings {
            delay: Duration::from_millis(1)..self.latency,
            ..LinkSettings::default()
        }
    }

    /// The names of the waypoints' machines.
    pub(super) fn waypoint_names(&self) -> impl Iterator<Item = String> {
        (0..self.waypoints).map(|number| format!("way{number}"))
    }

    /// The role of a node.
    pub(super) const fn role(&self, number: usize) -> NodeRole {
        match self.has_witness && number + 1 == self.nodes {
            true => NodeRole::Witness,
            false => NodeRole::Storage,
        }
    }

    /// The failure domain of a node, as its operator writes it.
    pub(super) fn zone(&self, number: usize) -> String {
        match self.zones {
            0 => String::new(),
            zones => format!("zone{}", number % zones),
        }
    }
}

/// Of all that can go wrong about half.
fn draw_mix(world: &World) -> Vec<Fault> {
    loop {
        let kinds = world.random();
        let is_in = |fault: &Fault| kinds >> (*fault as u32) & 1 == 1;
        let mix: Vec<_> = FAULTS.into_iter().filter(is_in).collect();
        if mix.len() >= MIX_MIN {
            return mix;
        }
    }
}
