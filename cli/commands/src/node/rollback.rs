//! `polyfs node release` and `polyfs node accept-log-loss`: the operator gives up writes that a disk has lost.

use std::path::Path;

use anyhow::{Context as _, anyhow, bail, ensure};
use polyfs_access::status::{ClusterView, look_with_reasons};
use polyfs_cli_support::output;
use polyfs_command_line::Forcible;
use polyfs_daemon::offline;
use polyfs_master::status::may_be_last_holder;
use polyfs_runtime_tokio::lock_data_dir;
use polyfs_schema::ids::NodeId;
use polyfs_schema::messages::HealthReason;
use serde_json::json;

use crate::cluster;

/// Deletes a node's set-aside replicas.
pub(crate) fn release(Forcible { of, force }: &Forcible, node: NodeId) -> anyhow::Result<()> {
    let count = cluster::block_on(async {
        let access = cluster::reach(&of.common.cluster).await?;
        let is_electing = |it: &HealthReason| matches!(it, HealthReason::ElectionsPending { .. });
        let (view, reasons) = look_with_reasons(&access).await;
        match view {
            ClusterView::Cluster(status) if status.nodes.iter().all(|line| line.id != node) => {
                bail!("there is no node {node}; `polyfs status` lists the nodes")
            }
            ClusterView::Cluster(status)
                if !may_be_last_holder(&status, &reasons, node)
                    && !reasons.iter().any(is_electing) => {}
            _ => ensure!(
                *force,
                "some regions are unavailable, so a set-aside replica may be their last; see `polyfs status`, or add --force"
            ),
        }
        let released = polyfs_access::rollback::release(&access, node).await;
        released.map_err(|why| anyhow!("cannot release the set-aside replicas of {node}: {why}"))
    })?;
    output::print(&match (of.common.json, count) {
        (true, _) => format!("{:#}", json!({ "done": true, "released": count })),
        (false, 0) => format!("{node} has no set-aside replicas"),
        (false, _) => format!("{node} is deleting {count} set-aside replicas"),
    })
}

/// Lets a stopped node start again although the end of its log is lost.
pub(crate) fn accept_log_loss(data: &Path) -> anyhow::Result<()> {
    let shown = data.display();
    ensure!(
        data.join("identity").is_file(),
        "{shown} is not a node's data directory: it has no file named identity"
    );
    crate::recover::check_owner(data)?;
    let _lock = lock_data_dir(data)?;
    let accepted = cluster::block_on(offline::accept_log_loss(data));
    output::print(
        match accepted.with_context(|| format!("the data directory {shown}"))? {
            true => "the lost writes are given up; start the node, then run `polyfs fsck`",
            false => "no synced write is known to be missing; the node can start",
        },
    )
}
