//! The data that the console shows, served as JSON at `/api/state`. All strings are plain text, and times are RFC 3339.

use serde::Serialize;

/// The cluster as one node sees it.
#[derive(Clone, Debug, Default, Serialize)]
pub struct State {
    /// The cluster ID.
    pub cluster: String,
    /// The name of the serving node, such as `n1`.
    pub served_by: String,
    /// Health, nodes, moves and events.
    pub overview: Overview,
    /// `None` while the master does not list them.
    pub volumes: Option<Vec<Volume>>,
    /// Recent load, oldest first.
    pub load: Vec<Load>,
}

/// Whether the data is safe, and what to do.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Overview {
    /// The overall verdict.
    pub health: Health,
    /// Whether a master responded. Without one, fill, moves and events are unknown.
    pub has_quorum: bool,
    /// A sentence that states which machines may fail now.
    pub may_fail: String,
    /// The most severe first.
    pub problems: Vec<Problem>,
    /// All known nodes.
    pub nodes: Vec<Node>,
    /// Replica moves in progress.
    pub moves: Vec<Move>,
    /// The newest first.
    pub events: Vec<Event>,
}

/// The overall verdict.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// All data is available and fully replicated.
    Ok,
    /// All data is available, with reduced redundancy.
    Degraded,
    /// Some data is unavailable.
    #[default]
    Unavailable,
}

/// Something that needs attention.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Problem {
    /// An error, as opposed to a warning.
    pub is_critical: bool,
    /// What is wrong.
    pub summary: String,
    /// What to do, in words.
    pub advice: String,
    /// Shell commands that fix it.
    pub commands: Vec<String>,
}

/// One node.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Node {
    /// Such as `n1`; empty if only the address is known.
    pub name: String,
    /// The advertised address.
    pub address: String,
    /// Empty if it has none, or it is unknown.
    pub zone: String,
    /// `alive`, `unreachable`, `dead`, `draining` or `stalled`.
    pub state: &'static str,
    /// Whether it leads the master group.
    pub is_master: bool,
    /// Whether it runs, and all data stays available without it.
    pub may_fail: bool,
    /// Empty if unknown.
    pub version: String,
    /// The file data that it holds.
    pub used_bytes: u64,
    /// Zero if unknown.
    pub capacity_bytes: u64,
    /// The number of replicas on it.
    pub replicas: usize,
}

/// A replica move.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Move {
    /// The Raft group.
    pub group: String,
    /// The node whose replica is replaced, if any.
    pub from: Option<String>,
    /// The destination node.
    pub to: String,
    /// Such as `repair`.
    pub reason: &'static str,
    /// The data still to transfer.
    pub bytes_left: u64,
    /// An estimate.
    pub seconds_left: u64,
}

/// An entry of the master's event log.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Event {
    /// When it happened.
    pub at: String,
    /// What happened, and why.
    pub text: String,
}

/// One volume.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Volume {
    /// The volume's name.
    pub name: String,
    /// The size of its files.
    pub used_bytes: u64,
    /// The size limit, if any.
    pub quota_bytes: Option<u64>,
    /// The number of its files.
    pub used_files: u64,
    /// The file limit, if any.
    pub quota_files: Option<u64>,
    /// The newest first; `None` if they could not be listed.
    pub snapshots: Option<Vec<Snapshot>>,
    /// The number of mounts, including those that report no host.
    pub mounts: usize,
    /// The host of each mount that reports one.
    pub hosts: Vec<String>,
}

/// A snapshot of a volume.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Snapshot {
    /// The snapshot's name.
    pub name: String,
    /// When it was taken.
    pub created: String,
}

/// The load of all mounts over a few seconds.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Load {
    /// The end of the interval, in seconds since the Unix epoch.
    pub at: f64,
    /// Read throughput.
    pub read_bytes_per_second: f64,
    /// Write throughput.
    pub write_bytes_per_second: f64,
    /// The rate of all file operations.
    pub operations_per_second: f64,
    /// The median latency of file operations; `None` without any.
    pub p50_seconds: Option<f64>,
    /// Their 99th percentile.
    pub p99_seconds: Option<f64>,
    /// The 99th percentile of the nodes' disk syncs; `None` without any.
    pub sync_p99_seconds: Option<f64>,
}
