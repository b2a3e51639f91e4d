//! The admin commands of `polyfs node`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::CommonOptions;
use crate::node_names::id_or_name;

#[derive(Subcommand, Debug)]
pub enum NodeCommand {
    /// Move all replicas off a node without downtime; `polyfs status` shows the progress.
    Drain(Drain),
    /// Let a drained node hold replicas again.
    Undrain(NodeTarget),
    /// Permanently remove a drained or unreachable node. Its data directory cannot rejoin.
    Remove(Forcible),
    /// Delete the diverged replicas that a node has set aside, and free their space.
    Release(Forcible),
    /// Let a stopped node start although the end of its log is lost. The lost writes stay lost.
    AcceptLogLoss {
        /// The node's data directory.
        #[arg(long, value_name = "DIR")]
        data: PathBuf,
    },
    /// Exit with 0 if all data stays available while these nodes are stopped, and otherwise with 1.
    OkToStop(OkToStop),
    /// Rebuild an unreachable node's data now, without waiting for dead_after. The node may still return.
    MarkDead(NodeTarget),
}

/// `polyfs node ok-to-stop`.
#[derive(Args, Debug)]
pub struct OkToStop {
    /// Node IDs from `polyfs status`, such as n3 or 3, host names or addresses. A host stands for all its nodes.
    #[arg(value_name = "NODE", required = true, value_delimiter = ',', value_parser = id_or_name)]
    pub nodes: Vec<String>,
    /// Wait until they may stop.
    #[arg(long)]
    pub wait: bool,
    #[command(flatten)]
    pub common: CommonOptions,
}

/// The target of an admin command about a node.
#[derive(Args, Debug)]
pub struct NodeTarget {
    /// The node's ID from `polyfs status`, such as n3 or 3, or its host name or address.
    #[arg(value_parser = id_or_name)]
    pub id: String,
    #[command(flatten)]
    pub common: CommonOptions,
}

/// `polyfs node drain`.
#[derive(Args, Debug)]
pub struct Drain {
    #[command(flatten)]
    pub of: NodeTarget,
    /// Proceed even if replicas or data are lost, and report the loss.
    #[arg(long)]
    pub force: bool,
    /// Return only when the node holds no replicas. Interrupting does not cancel the drain.
    #[arg(long)]
    pub wait: bool,
}

/// An admin command about a node, whose safety check `--force` overrides.
#[derive(Args, Debug)]
pub struct Forcible {
    #[command(flatten)]
    pub of: NodeTarget,
    /// Proceed even if replicas or data are lost, and report the loss.
    #[arg(long)]
    pub force: bool,
}
