//! The waiting of `polyfs node drain --wait`. Interrupting it does not cancel the drain.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use polyfs_access::status::{ClusterView, look_with_reasons};
use polyfs_access::volume::erasure;
use polyfs_cli_support::format;
use polyfs_cli_support::{output, progress};
use polyfs_command_line::CommonOptions;
use polyfs_master::status::NodeState;
use polyfs_schema::ids::NodeId;
use polyfs_schema::messages::RefusalReason;

use crate::cluster;
use crate::node::stop_check;

const POLL: Duration = Duration::from_millis(500);
const STALLED_AFTER: Duration = Duration::from_secs(60);

/// Returns when the node holds no replica and no shard. Outlasts failovers and outages.
/// The result is the reason why it must keep running even so.
pub(crate) async fn wait(
    options: &CommonOptions,
    node: NodeId,
) -> anyhow::Result<Option<RefusalReason>> {
    let bar = progress::start("draining", "{pos}/{len} replicas {elapsed}", options.json);
    let access = cluster::reach(&options.cluster).await?;
    let (mut total, mut last, mut changed) = (0, (0, 0, 0), Instant::now());
    loop {
        let (view, reasons) = look_with_reasons(&access).await;
        if let ClusterView::Cluster(status) = view {
            let line = status.nodes.iter().find(|line| line.id == node);
            let line = line.with_context(|| {
                format!("{node} was removed during its drain; see `polyfs events`")
            })?;
            ensure!(
                !matches!(line.state, NodeState::Alive | NodeState::Stalled),
                "the drain of {node} was cancelled; see `polyfs events`"
            );
            let moves = status.moves.iter().filter(|it| it.from == Some(node));
            let (replicas, bytes) = (line.replicas as u64, moves.map(|it| it.bytes_left).sum());
            let (shards, has_no_shards) = match erasure::status(&access).await {
                Ok(Some(it)) => (it.shards_on(node), it.drained.contains(&node)),
                Ok(None) => (0, true),
                Err(_) => continue,
            };
            let shards_left = match has_no_shards {
                true => String::new(),
                false => format!(", {shards} shards left"),
            };
            total = replicas.max(total);
            bar.set_length(total);
            bar.set_position(total - replicas);
            bar.set_message(format!(
                "draining {node}, {} in transit{shards_left}",
                format::bytes(bytes)
            ));
            if replicas == 0 && has_no_shards {
                bar.force_draw();
                return Ok(stop_check::check_drained(&access, &options.cluster, node).await);
            }
            if last != (replicas, bytes, shards) {
                (last, changed) = ((replicas, bytes, shards), Instant::now());
            }
        }
        if changed.elapsed() >= STALLED_AFTER {
            changed = Instant::now();
            output::notice(&format!(
                "warning: the drain of {node} has made no progress for a minute; see `polyfs doctor`"
            ));
            for reason in reasons {
                output::notice(&format!("  {reason}"));
            }
        }
        tokio::time::sleep(POLL).await;
    }
}
