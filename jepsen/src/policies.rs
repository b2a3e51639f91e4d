//! Waits for the effects of volume policies.

use anyhow::{Context as _, Result};

use crate::cluster::{Cluster, until};

/// The cluster's setting `replicas`.
pub(crate) const DEFAULT_REPLICAS: usize = 3;

/// Waits until `is_expected` accepts the number of nodes with a current copy of a volume's data.
pub(crate) fn await_copies(
    cluster: &Cluster,
    volume: &str,
    is_expected: impl Fn(usize) -> bool,
) -> Result<()> {
    let mut reply = serde_json::Value::Null;
    until(&format!("{volume} is placed by its policy"), || {
        reply = cluster.query(&["volume", "show", volume])?;
        let placement = &reply["volume"]["placement"];
        let lists = placement["nodes"]
            .as_array()
            .zip(placement["behind"].as_array());
        Ok(lists.is_some_and(|(nodes, behind)| {
            is_expected(nodes.iter().filter(|node| !behind.contains(node)).count())
        }))
    })
    .with_context(|| format!("`volume show` printed {reply}"))
}

/// Waits until no volume is being purged.
pub(crate) fn await_purges(cluster: &Cluster) -> Result<()> {
    until("the removed volumes are purged", || {
        let reply = cluster.query(&["volume", "list", "--all"])?;
        let volumes = reply.as_array();
        Ok(volumes.is_some_and(|all| all.iter().all(|it| it["state"] != "purging")))
    })
}
