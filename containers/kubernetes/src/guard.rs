//! The list of the nodes that need an idle *guard* pod, because `kubectl drain` skips the pods of DaemonSets.
//!
//! Each storage node adds itself. The leader [places the pods](crate::guard_scheduler), and the [budget](crate::budget)
//! decides when one may be evicted. The list is an annotation of that budget, so uninstalling deletes it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use polyfs_supervisor::host_dir::HostDir;
use serde_json::json;
use tokio::time::sleep;

use crate::api::{Api, Kind};
use crate::objects::{Budget, COMPONENT_LABEL, Node, Pod};

const BUDGET: &str = "polyfs";
const MEMBERS_KEY: &str = "polyfs/storage-nodes";
const JOIN_INTERVAL: Duration = Duration::from_secs(1);
const INTERVAL: Duration = Duration::from_secs(20);

/// The address of each guarded node, by its name.
pub(crate) type Members = BTreeMap<String, IpAddr>;

/// Keeps this node in the list. Never returns.
pub(crate) async fn run(api: &Api, dir: &HostDir, name: &str, ip: Option<IpAddr>) {
    while !dir.has_joined() {
        sleep(JOIN_INTERVAL).await;
    }
    let mut has_failed = false;
    loop {
        let result = register(api, name, ip).await;
        if let (Err(error), false) = (&result, has_failed) {
            tracing::warn!("cannot guard this node against `kubectl drain`: {error:#}");
        }
        has_failed = result.is_err();
        sleep(INTERVAL).await;
    }
}

async fn register(api: &Api, name: &str, ip: Option<IpAddr>) -> Result<()> {
    if is_schedulable(api, name).await? {
        set_member(api, name, ip).await?;
    }
    Ok(())
}

/// Asks the API server, because a cache may not yet show the cordon of a node that was just drained.
pub(crate) async fn is_schedulable(api: &Api, name: &str) -> Result<bool> {
    let node = api.get::<Node>(Kind::NODE, "", name).await?;
    Ok(node.is_some_and(|it| !it.is_cordoned() && it.readiness() == Some("True")))
}

pub(crate) async fn budget(api: &Api) -> Result<Budget> {
    let budget = api
        .get::<Budget>(Kind::BUDGET, &api.namespace, BUDGET)
        .await?;
    budget.context("there is no PodDisruptionBudget; apply this release's manifest")
}

pub(crate) fn members(budget: &Budget) -> Result<Members> {
    let text = budget.metadata.annotation(MEMBERS_KEY).unwrap_or("{}");
    serde_json::from_str(text).with_context(|| {
        format!("the PodDisruptionBudget's annotation {MEMBERS_KEY} is invalid; remove it")
    })
}

/// `None` removes the node.
pub(crate) async fn set_member(api: &Api, name: &str, address: Option<IpAddr>) -> Result<()> {
    loop {
        let budget = budget(api).await?;
        let mut members = members(&budget)?;
        let previous = match address {
            Some(address) => members.insert(name.into(), address),
            None => members.remove(name),
        };
        let text = serde_json::to_string(&members)?;
        let patch = json!({"metadata": {"annotations": {MEMBERS_KEY: text}}});
        if previous == address || api.patch(Kind::BUDGET, &budget.metadata, patch).await? {
            return Ok(());
        }
    }
}

/// The guards that match a field selector, and are not being deleted.
pub(crate) async fn pods(api: &Api, fields: &str) -> Result<Vec<Pod>> {
    let mut pods = api
        .list_in::<Pod>(Kind::POD, &api.namespace, fields)
        .await?
        .items;
    pods.retain(|pod| {
        let component = pod.metadata.labels.get(COMPONENT_LABEL);
        component.is_some_and(|it| it == "guard") && !pod.metadata.is_deleted()
    });
    Ok(pods)
}
