//! The admin commands of `polyfs node`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use polyfs_schema::ids::NodeId;

use crate::{CommonOptions, values};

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
}

/// `polyfs node ok-to-stop`.
#[derive(Args, Debug)]
#[non_exhaustive]
pub struct OkToStop {
    /// The node IDs from `polyfs status`, such as n3 or 3. Name all nodes of a machine that is to stop.
    #[arg(value_name = "NODE", required = true, value_delimiter = ',', value_parser = values::node)]
    pub nodes: Vec<NodeId>,
    /// Wait until they may stop.
    #[arg(long)]
    pub wait: bool,
    #[command(flatten)]
    pub common: CommonOptions,
}

/// The target of an admin command about a node.
#[derive(Args, Debug)]
pub struct NodeTarget {
    /// The node ID from `polyfs status`, such as n3 or 3.
    #[arg(value_parser = values::node)]
    pub id: NodeId,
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
