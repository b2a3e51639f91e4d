//! The JSON output of admin commands, as far as tests read it.

use serde::Deserialize;

/// The output of `polyfs status --json`.
#[derive(Debug, Deserialize)]
pub struct Status {
    /// `ok`, `degraded` and so on.
    pub health: String,
    /// The reasons for `health`.
    pub why: Vec<String>,
    /// The ID of the master's node.
    pub master: Option<u64>,
    /// The master group.
    pub mrg: Mrg,
    /// All known nodes.
    pub nodes: Vec<NodeLine>,
    /// Region counts.
    pub regions: Regions,
    /// Replica moves in progress.
    #[serde(default)]
    pub moves: Vec<Move>,
    /// The cluster's feature level.
    pub feature_level: Option<FeatureLevel>,
    /// Absent until a volume uses erasure coding.
    pub erasure: Option<Erasure>,
}

/// The sealed blocks in the status.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct Erasure {
    /// The number of blocks.
    pub blocks: u64,
    /// Their length.
    pub sealed_bytes: u64,
    /// The length of their shards.
    pub stored_bytes: u64,
    /// Readable blocks that lack a shard.
    pub degraded_blocks: u64,
    /// Unreadable blocks.
    pub lost_blocks: u64,
    /// Data regions that these figures omit.
    pub unreported_regions: u64,
    /// How many more nodes may fail.
    pub fault_tolerance: u64,
    /// The same for the blocks alone, if there are any.
    pub block_tolerance: Option<u64>,
}

/// The feature level in the status.
#[derive(Debug, Deserialize)]
pub struct FeatureLevel {
    /// The level in use.
    pub current: u16,
    /// The newest level that any node supports.
    pub newest: u16,
}

/// The master group.
#[derive(Debug, Deserialize)]
pub struct Mrg {
    /// The node IDs of its voters.
    pub members: Vec<u64>,
}

/// A replica move.
#[derive(Debug, Deserialize)]
pub struct Move {
    /// The ID of the receiving node.
    pub to: u64,
}

/// A node in the status.
#[derive(Debug, Deserialize)]
pub struct NodeLine {
    /// The ID that the cluster assigned; not the driver's index.
    pub id: u64,
    /// The advertised address.
    pub address: String,
    /// `alive`, `draining`, `dead` and so on.
    pub state: String,
    /// Disk space in use.
    pub used_bytes: u64,
    /// The number of replicas that it holds.
    #[serde(default)]
    pub replicas: u64,
    /// The number of groups that it leads.
    #[serde(default)]
    pub leaders: u64,
    /// The number of shards that it holds.
    #[serde(default)]
    pub shards: u64,
}

/// Region counts.
#[derive(Debug, Deserialize)]
pub struct Regions {
    /// Metadata regions.
    pub meta: u64,
    /// Data regions.
    pub data: u64,
    /// Groups that lack a replica.
    pub under_replicated: u64,
    /// Groups without a quorum.
    pub unavailable: u64,
}

/// An element of `polyfs events --json`.
#[derive(Debug, Deserialize)]
pub struct Event {
    /// The category, such as `split`.
    pub topic: String,
    /// The description.
    pub what: String,
}

/// The output of `polyfs scrub --json`.
#[derive(Debug, Deserialize)]
pub struct Scrub {
    /// Whether it found no problem.
    pub clean: bool,
    /// Bytes verified.
    pub bytes: u64,
    /// The damaged replicas.
    pub damaged: Vec<Damage>,
    /// The other findings, for a test's message.
    #[serde(flatten)]
    pub rest: serde_json::Map<String, serde_json::Value>,
}

/// A damaged replica.
#[derive(Debug, Deserialize)]
pub struct Damage {
    /// Its node's ID.
    pub node: u64,
    /// Its group's ID.
    pub group: u64,
}

impl Status {
    /// The node of that id, if it is listed.
    pub fn node(&self, id: u64) -> Option<&NodeLine> {
        self.nodes.iter().find(|line| line.id == id)
    }

    /// The live node at an address.
    pub fn alive_at(&self, address: &str) -> Option<&NodeLine> {
        let mut lines = self.nodes.iter();
        lines.find(|line| line.address == address && line.state == "alive")
    }

    /// The feature level in use, if there is a master.
    pub fn level(&self) -> Option<u16> {
        self.feature_level.as_ref().map(|level| level.current)
    }

    /// The number of metadata and data regions.
    pub fn region_count(&self) -> u64 {
        self.regions.meta + self.regions.data
    }

    /// A summary for error messages.
    pub fn brief(&self) -> String {
        let node = |line: &NodeLine| {
            format!(
                "\n  n{} {}: {} MB, {} replicas, {} leaders",
                line.id,
                line.state,
                line.used_bytes / 1_000_000,
                line.replicas,
                line.leaders
            )
        };
        format!(
            "{} {:?}, {:?}, {:?}, {:?}, {} moves{}",
            self.health,
            self.why,
            self.regions,
            self.mrg,
            self.erasure,
            self.moves.len(),
            self.nodes.iter().map(node).collect::<String>()
        )
    }
}
