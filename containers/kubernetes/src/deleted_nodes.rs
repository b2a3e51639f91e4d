//! Starts the rebuild of a storage node as soon as it is down and no Node object has its address.
//!
//! A managed upgrade replaces one machine after another, and gives up on a drain long before `dead_after`. The storage node is
//! only marked dead, so it serves again if its machine returns.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;
use polyfs_supervisor::command;
use polyfs_supervisor::health::Status;
use polyfs_supervisor::host_dir::HostDir;
use tokio::time::{Instant, sleep};

use crate::api::{Api, Kind};
use crate::cache::Cache;
use crate::objects::Node;

const INTERVAL: Duration = Duration::from_secs(5);
/// Between checks while the Node objects keep their addresses. An earlier status may have lacked the hosts' reports.
const IDLE_INTERVAL: Duration = Duration::from_secs(120);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Never returns.
pub(crate) async fn run(api: &Api, dir: &HostDir, nodes: &Cache<Node>) {
    let (mut settled, mut due, mut has_failed) = (None, Instant::now(), false);
    loop {
        sleep(INTERVAL).await;
        let present = addresses(&nodes.filter(|_| true));
        if present.is_empty() || (settled.as_ref() == Some(&present) && Instant::now() < due) {
            continue;
        }
        let result = round(api, dir, &present).await;
        if let (Err(error), false) = (&result, has_failed) {
            tracing::info!("cannot rebuild the storage of deleted nodes; retrying: {error:#}");
        }
        has_failed = result.is_err();
        settled = matches!(result, Ok(true)).then_some(present);
        due = Instant::now() + IDLE_INTERVAL;
    }
}

/// Returns whether nothing is left to do. The storage of a deleted node serves until its machine stops.
async fn round(api: &Api, dir: &HostDir, present: &BTreeSet<IpAddr>) -> Result<bool> {
    let status = Status::fetch(dir).await?;
    let mut is_settled = true;
    for (id, host) in status
        .kubernetes_nodes()
        .filter(|(_, host)| !present.contains(host))
    {
        is_settled = false;
        if status.is_down(host)
            && !addresses(&api.list(Kind::NODE, "").await?.items).contains(&host)
        {
            let words = ["node", "mark-dead", &id.to_string()];
            command::checked(command::output(dir, &words, TIMEOUT).await?)?;
            tracing::info!(node = id, %host, "the Node object is deleted; rebuilding its storage");
        }
    }
    Ok(is_settled)
}

fn addresses(nodes: &[Node]) -> BTreeSet<IpAddr> {
    let all = nodes.iter().flat_map(|it| &it.status.addresses);
    all.filter_map(|it| it.address.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use polyfs_supervisor::host_dir::{Entry, replace};
    use polyfs_supervisor::settings::Settings;
    use serde_json::json;

    use super::*;
    use crate::api::fake::FakeServer;

    #[tokio::test]
    async fn only_storage_that_is_down_and_has_no_node_object_is_marked() {
        let (server, temporary) = (FakeServer::start().await, tempfile::tempdir().unwrap());
        let (dir, marked) = (
            HostDir::new(temporary.path()),
            temporary.path().join("marked"),
        );
        let nodes = [
            (1, "silent", "kubernetes"),
            (2, "silent", "kubernetes"),
            (3, "silent", "kubernetes"),
            (4, "alive", "kubernetes"),
            (5, "dead", "kubernetes"),
            (6, "silent", "native"),
        ]
        .map(|(id, state, kind)| json!({"id": id, "address": format!("10.0.0.{id}:7791"), "state": state, "replicas": 1, "installation": kind}));
        let status = json!({"health": "degraded", "why": [], "nodes": nodes, "regions": {"under_replicated": 1}});
        let script = format!(
            "#!/bin/sh\ncase $1 in status) echo '{status}';; *) echo $* >>'{}';; esac",
            marked.display()
        );
        replace(&dir.path(Entry::Binary), script.as_bytes(), 0o700).unwrap();
        Settings::default().save(&dir).unwrap();
        // A child that another test has just forked may still have the script open for writing.
        let mut probe = std::process::Command::new(dir.path(Entry::Binary));
        probe.arg("status");
        while probe
            .output()
            .is_err_and(|it| it.kind() == std::io::ErrorKind::ExecutableFileBusy)
        {
            std::thread::yield_now();
        }
        // The cache has the first node, and only the API server the second.
        let second = json!({"metadata": {}, "status": {"addresses": [{"address": "10.0.0.2"}]}});
        server.script(vec![(200, json!({"metadata": {}, "items": [second]})); 2]);
        let cached = [IpAddr::from([10, 0, 0, 1])].into();
        assert!(!round(&server.api, &dir, &cached).await.unwrap());
        assert_eq!(
            std::fs::read_to_string(marked).unwrap(),
            "node mark-dead 3\n"
        );
    }
}
