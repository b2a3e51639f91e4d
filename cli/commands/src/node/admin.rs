//! `polyfs node drain`, `undrain`, `remove` and `mark-dead`.

use polyfs_access::status::{ClusterView, look};
use polyfs_cli_support::output;
use polyfs_command_line::{Drain, Forcible, NodeCommand, NodeTarget};
use polyfs_master::operator::Order;
use polyfs_schema::escape::escaped;
use polyfs_schema::messages::{AdminRefusal, RefusalReason};

use crate::cluster::admin::{order, refuse, submit};
use crate::cluster::{self, node_names};
use crate::node::{drain, stop_check};
use crate::terminal::outcome::print;

/// Runs an admin command about a node.
pub(crate) fn run(command: &NodeCommand) -> anyhow::Result<()> {
    match command {
        NodeCommand::Drain(Drain { of, force, wait }) => {
            let (node, force) = (node_names::one(of)?, *force);
            if *wait {
                let (json, warnings) = submit(&of.common, Order::Drain { node, force })?;
                if !warnings.is_empty() {
                    output::notice(warnings.trim_start());
                }
                let text = match cluster::block_on(drain::wait(&of.common, node))? {
                    None => format!("{node} is drained; it can be stopped or removed"),
                    Some(reason) => format!("{node} is drained, but must not stop yet: {reason}"),
                };
                return print(&of.common, &json, &escaped(&text).to_string());
            }
            let done = format!(
                "{node} is being drained; when polyfs status shows no replicas or shards on it, it can be stopped or removed"
            );
            order(&of.common, Order::Drain { node, force }, &done)
        }
        NodeCommand::Release(options) => {
            crate::node::rollback::release(options, node_names::one(&options.of)?)
        }
        NodeCommand::AcceptLogLoss { data } => crate::node::rollback::accept_log_loss(data),
        NodeCommand::OkToStop(options) => cluster::block_on(stop_check::ok_to_stop(options)),
        NodeCommand::MarkDead(target) => mark_dead(target),
        NodeCommand::Undrain(of) => {
            let node = node_names::one(of)?;
            let done = format!("{node} accepts replicas again");
            order(&of.common, Order::Undrain { node }, &done)
        }
        NodeCommand::Remove(Forcible { of, force }) => {
            let (node, force) = (node_names::one(of)?, *force);
            if !force
                && let Some(reason) =
                    cluster::block_on(stop_check::check_removal(&of.common.cluster, node))?
            {
                return refuse(
                    &of.common,
                    &AdminRefusal(vec![reason, RefusalReason::ForceRequired]),
                );
            }
            let done = format!("{node} is removed; if it is still running, it will exit");
            order(&of.common, Order::Remove { node, force }, &done)
        }
    }
}

/// `polyfs node mark-dead`.
fn mark_dead(target: &NodeTarget) -> anyhow::Result<()> {
    let node = node_names::one(target)?;
    let (options, cluster) = (&target.common, &target.common.cluster);
    let known = cluster::block_on(async { Ok(look(&cluster::reach(cluster).await?).await) })?;
    if matches!(known, ClusterView::Headless(_)) {
        return refuse(options, &RefusalReason::StateUnknown.into());
    }
    let done = format!("{node} is marked dead; its data is rebuilt if other nodes can take it");
    order(options, Order::MarkDead { node }, &done)
}
