//! Opens the PodDisruptionBudget of the [guards](crate::guard) while a node is cordoned and any one node may stop.
//!
//! An open budget permits one eviction, of any guard, and Kubernetes admits only one of several concurrent drains. If a sole
//! cordoned node may stop but others may not, the budget stays closed and the leader deletes that node's guard pod.
//!
//! A closed budget has no `maxUnavailable`, because AKS refuses to upgrade beside one of 0. Kubernetes' controller then expects
//! no pods, and so permits no eviction.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, bail};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use polyfs_supervisor::health::Status;
use polyfs_supervisor::host_dir::HostDir;
use polyfs_supervisor::stop_gate::check_host;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::api::{Api, Kind};
use crate::cache::Cache;
use crate::objects::{Budget, Node};
use crate::{events, guard};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Between rounds while no node is cordoned, and between events.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
const CONCURRENT_CHECKS: usize = 8;

#[derive(PartialEq, Eq)]
struct Guard {
    address: IpAddr,
    is_running: bool,
    is_cordoned: bool,
    is_node_ready: bool,
}

/// Which node may be drained.
enum Permit<'g> {
    AnyNode,
    Only(&'g str),
}

/// By the name of their node.
type Guards = BTreeMap<String, Guard>;

/// Never returns.
pub(crate) async fn run(api: &Api, dir: &HostDir, nodes: &Cache<Node>) {
    let keeper = BudgetKeeper { api, dir, nodes };
    loop {
        if let Err(error) = keeper.round().await {
            tracing::info!("cannot maintain the PodDisruptionBudget: {error:#}");
            let _retried_next_round = keeper.set_open(false).await;
            sleep(RETRY_INTERVAL).await;
            keeper.until_cordoned().await;
        }
    }
}

struct BudgetKeeper<'a> {
    api: &'a Api,
    dir: &'a HostDir,
    nodes: &'a Cache<Node>,
}

impl BudgetKeeper<'_> {
    /// Closes the budget, and then decides for as long as the guards stay as they are.
    async fn round(&self) -> Result<()> {
        self.set_open(false).await?;
        let guards = self.guards().await?;
        self.prune(&guards).await?;
        if !guards.values().any(Guard::awaits_eviction) {
            sleep(RETRY_INTERVAL).await;
            self.until_cordoned().await;
            return Ok(());
        }
        let until_changed = async {
            while self.guards().await? == guards {
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        tokio::select! {
            result = until_changed => result,
            result = self.decide(&guards) => result,
        }
    }

    /// Waits until some node is cordoned, for at most [`IDLE_INTERVAL`].
    async fn until_cordoned(&self) {
        let end = Instant::now() + IDLE_INTERVAL;
        while Instant::now() < end && self.nodes.filter(Node::is_cordoned).is_empty() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns only with an error.
    async fn decide(&self, guards: &Guards) -> Result<()> {
        let mut next_event = Instant::now();
        loop {
            let result = self.check(guards).await;
            let budget = self.set_open(matches!(result, Ok(Permit::AnyNode))).await?;
            if let Ok(Permit::Only(name)) = result {
                self.release(name).await?;
            }
            if let Err(reason) = result {
                if Instant::now() >= next_event {
                    next_event = Instant::now() + IDLE_INTERVAL;
                    let message = format!("{reason:#}");
                    events::warning(
                        self.api,
                        Kind::BUDGET,
                        &budget.metadata,
                        "DrainBlocked",
                        &message,
                    )
                    .await;
                }
                self.prune(guards).await?;
                sleep(RETRY_INTERVAL).await;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn check<'g>(&self, guards: &'g Guards) -> Result<Permit<'g>> {
        // A drained node still serves, but may stop at any moment.
        if let Some((name, _)) = guards.iter().find(|(_, it)| !it.is_running) {
            bail!(
                "the guard of {name} is not running; if that node was drained, uncordon it, or stop and delete it"
            );
        }
        let status = Status::fetch(self.dir).await?;
        let check_all = |are_cordoned: bool| {
            let hosts = guards
                .values()
                .filter(move |it| it.is_cordoned == are_cordoned);
            let checks = Vec::from_iter(hosts.map(|it| check_host(self.dir, &status, it.address)));
            stream::iter(checks)
                .buffer_unordered(CONCURRENT_CHECKS)
                .try_collect::<()>()
        };
        let others = match status.tolerates_any_host() {
            true => Ok(()),
            false => check_all(false).await,
        };
        check_all(true).await?;
        let cordoned = Vec::from_iter(guards.iter().filter(|(_, it)| it.is_cordoned));
        match cordoned[..] {
            [(name, _)] if others.is_err() => Ok(Permit::Only(name)),
            _ => others.map(|()| Permit::AnyNode),
        }
    }

    /// A deletion is not subject to the budget.
    async fn release(&self, node: &str) -> Result<()> {
        for pod in guard::pods(self.api, &format!("spec.nodeName={node}")).await? {
            self.api.delete(Kind::POD, &pod.metadata, None).await?;
        }
        Ok(())
    }

    async fn set_open(&self, is_open: bool) -> Result<Budget> {
        let wanted = json!(is_open.then_some(1));
        loop {
            let budget = guard::budget(self.api).await?;
            let patch = json!({"spec": {"maxUnavailable": wanted}});
            if budget.spec["maxUnavailable"] == wanted
                || self
                    .api
                    .patch(Kind::BUDGET, &budget.metadata, patch)
                    .await?
            {
                return Ok(budget);
            }
        }
    }

    async fn guards(&self) -> Result<Guards> {
        let members = guard::members(&guard::budget(self.api).await?)?;
        let running = guard::pods(self.api, "status.phase=Running").await?;
        let mut guards = Guards::new();
        for (name, address) in members {
            let node = self.nodes.get("", &name).unwrap_or_default();
            let has_pod = running.iter().any(|it| it.spec.node_name == name);
            let guard = Guard {
                address,
                is_running: has_pod && !node.metadata.name.is_empty(),
                is_cordoned: node.is_cordoned(),
                is_node_ready: node.readiness() == Some("True"),
            };
            guards.insert(name, guard);
        }
        Ok(guards)
    }

    /// Deletes the guards of deleted nodes that have stopped, and of cordoned or failed ones without data. That frees their
    /// share of the budget, which must therefore be closed.
    async fn prune(&self, guards: &Guards) -> Result<()> {
        let (api, mut status) = (self.api, None);
        for (name, guard) in guards
            .iter()
            .filter(|(_, it)| it.is_cordoned || !it.is_node_ready)
        {
            if status.is_none() {
                status = Status::fetch(self.dir).await.ok();
            }
            let Some(status) = &status else {
                break;
            };
            // The storage of a deleted node serves until its machine stops. A new node may have its address by now.
            let is_gone = api.get::<Node>(Kind::NODE, "", name).await?.is_none()
                && (status.is_down(guard.address)
                    || guards
                        .values()
                        .any(|it| it.is_node_ready && it.address == guard.address));
            if is_gone || status.is_vacated(guard.address) {
                guard::set_member(api, name, None).await?;
            }
        }
        Ok(())
    }
}

impl Guard {
    const fn awaits_eviction(&self) -> bool {
        self.is_cordoned && self.is_running
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::fake::FakeServer;
    use crate::objects::COMPONENT_LABEL;

    #[tokio::test]
    async fn releasing_a_node_deletes_only_its_guard() {
        let server = FakeServer::start().await;
        let pods = json!([
            {"metadata": {"namespace": "polyfs", "name": "host"}},
            {"metadata": {"namespace": "polyfs", "name": "guard", "labels": {COMPONENT_LABEL: "guard"}}},
        ]);
        server.script([
            (200, json!({"metadata": {}, "items": pods})),
            (200, json!({})),
        ]);
        let keeper = BudgetKeeper {
            api: &server.api,
            dir: &HostDir::new(crate::HOST_DIR),
            nodes: &Cache::new(Kind::NODE),
        };
        keeper.release("a").await.unwrap();
        assert_eq!(
            server.take_paths()[1..],
            ["/api/v1/namespaces/polyfs/pods/guard"]
        );
    }
}
