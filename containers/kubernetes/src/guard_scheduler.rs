//! Scales the ReplicaSet of the [guards](crate::guard), and binds one of its pods to each storage node.
//!
//! The agents thus need no right to create pods, with which one node could take over the others. The successor of an evicted
//! guard stays pending until its node is uncordoned, and counts against the budget meanwhile.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::api::{Api, Kind};
use crate::guard::{self, Members};
use crate::objects::{Pod, Scale};

const SCALE: &str = "polyfs-guard/scale";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Between rounds while a guard is missing and the budget does not change.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Never returns. `has_storage` is false if the nodes only mount an existing cluster.
pub(crate) async fn run(api: &Api, has_storage: bool) {
    let (mut version, mut has_failed) = (String::new(), false);
    loop {
        let result = round(api, has_storage, &mut version).await;
        if let (Err(error), false) = (&result, has_failed) {
            tracing::warn!("cannot place the guard pods; retrying: {error:#}");
        }
        has_failed = result.is_err();
        sleep(if has_failed {
            RETRY_INTERVAL
        } else {
            POLL_INTERVAL
        })
        .await;
    }
}

/// The budget's status follows the guards, so no pods are listed while it has this `version` and all are healthy.
async fn round(api: &Api, has_storage: bool, version: &mut String) -> Result<()> {
    let retry = Instant::now() + RETRY_INTERVAL;
    loop {
        let budget = guard::budget(api).await?;
        let members = guard::members(&budget)?;
        let is_settled = budget.status["currentHealthy"] == members.len();
        let is_due = budget.metadata.resource_version != *version
            || (!is_settled && Instant::now() >= retry);
        // A new ReplicaSet has one pod, for which an installer may be waiting.
        let is_starting = has_storage && members.is_empty();
        if is_due && !is_starting {
            // The status of a closed budget does not show the scale.
            if reconcile(api, &members).await? {
                *version = budget.metadata.resource_version;
            }
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether the ReplicaSet already had the right scale.
async fn reconcile(api: &Api, members: &Members) -> Result<bool> {
    let scale = api
        .get::<Scale>(Kind::REPLICA_SET, &api.namespace, SCALE)
        .await?;
    let mut scale = scale.context("there is no ReplicaSet; apply this release's manifest")?;
    let mut pods = guard::pods(api, "").await?;
    // Of two guards on one node, a running one stays.
    pods.sort_by_key(|it| it.status.phase != "Running");
    let (mut unbound, mut guarded) = (Vec::new(), BTreeSet::new());
    for pod in &pods {
        let node = &pod.spec.node_name;
        if node.is_empty() {
            unbound.push(pod);
        } else if !members.contains_key(node) || is_stuck(pod) || !guarded.insert(node) {
            api.delete(Kind::POD, &pod.metadata, None).await?;
        }
    }
    // A ReplicaSet deletes unbound pods first. Until it has replaced each deleted one, it could choose a guard that is needed.
    let (replicas, wanted) = (scale.spec.replicas, members.len());
    if replicas < wanted || (replicas > wanted && replicas == unbound.len() + guarded.len()) {
        scale.metadata.name = SCALE.into();
        let patch = json!({"spec": {"replicas": wanted}});
        api.patch(Kind::REPLICA_SET, &scale.metadata, patch).await?;
    }
    for node in members.keys().filter(|it| !guarded.contains(*it)) {
        if guard::is_schedulable(api, node).await?
            && let Some(pod) = unbound.pop()
        {
            api.bind(&pod.metadata, node).await?;
        }
    }
    Ok(replicas == wanted)
}

/// A ReplicaSet does not update its pods, so only a successor gets a corrected image.
fn is_stuck(pod: &Pod) -> bool {
    let reasons = ["ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull"];
    let mut containers = pod.status.container_statuses.iter();
    pod.has_finished()
        || (pod.status.phase == "Pending"
            && containers.any(|it| reasons.contains(&it.state.waiting.reason.as_str())))
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use serde_json::Value;

    use super::*;
    use crate::api::fake::FakeServer;
    use crate::objects::COMPONENT_LABEL;

    fn pod(name: &str, node: &str) -> Value {
        json!({
            "metadata": {"namespace": "polyfs", "name": name, "labels": {COMPONENT_LABEL: "guard"}},
            "spec": {"nodeName": node},
        })
    }

    /// The last path segment of each request after the first two. The only member is the node `a`.
    async fn requests(replicas: usize, pods: &[Value], is_cordoned: bool) -> Vec<String> {
        let server = FakeServer::start().await;
        let node = json!({
            "metadata": {},
            "spec": {"unschedulable": is_cordoned},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]},
        });
        server.script([
            (200, json!({"metadata": {}, "spec": {"replicas": replicas}})),
            (200, json!({"metadata": {}, "items": pods})),
        ]);
        server.script(vec![(200, node); 4]);
        let members = Members::from([("a".to_owned(), IpAddr::from([127, 0, 0, 1]))]);
        reconcile(&server.api, &members).await.unwrap();
        let paths = server.take_paths().into_iter().skip(2);
        paths
            .map(|it| it.rsplit('/').next().unwrap().to_owned())
            .collect()
    }

    #[tokio::test]
    async fn a_drained_node_gets_no_guard_until_it_is_uncordoned() {
        let pods = [pod("next", "")];
        assert_eq!(requests(1, &pods, true).await, ["a"]);
        assert_eq!(requests(1, &pods, false).await, ["a", "binding"]);
    }

    #[tokio::test]
    async fn the_set_shrinks_only_by_unbound_pods() {
        let kept = || pod("kept", "a");
        for node in ["a", "removed"] {
            assert_eq!(
                requests(2, &[kept(), pod("extra", node)], false).await,
                ["extra"]
            );
        }
        assert!(requests(2, &[kept()], false).await.is_empty());
        assert_eq!(
            requests(2, &[kept(), pod("next", "")], false).await,
            ["scale"]
        );
    }

    #[tokio::test]
    async fn a_guard_without_its_image_is_replaced() {
        let mut stuck = pod("stuck", "a");
        let state = json!({"waiting": {"reason": "ImagePullBackOff"}});
        stuck["status"] = json!({"phase": "Pending", "containerStatuses": [{"state": state}]});
        assert_eq!(requests(1, &[stuck], false).await, ["stuck", "a"]);
    }
}
