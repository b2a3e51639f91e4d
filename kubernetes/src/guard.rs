//! Keeps an idle *guard* pod on this storage node, because `kubectl drain` skips the pods of DaemonSets.
//!
//! The [budget](crate::budget) decides when a guard may be evicted. Its successor is pending until the node is uncordoned.
//! The admission policy in `chart/templates/guards.yaml` limits what a guard may contain.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use polyfs_supervisor::host_dir::HostDir;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::api::{Api, Kind};
use crate::objects::{Budget, COMPONENT_LABEL, Node};

/// The name of the guards' PodDisruptionBudget.
pub(crate) const BUDGET: &str = "polyfs";
/// Annotations of a guard: its node's name and address.
pub(crate) const NODE_KEY: &str = "polyfs/node";
pub(crate) const ADDRESS_KEY: &str = "polyfs/address";
const JOIN_INTERVAL: Duration = Duration::from_secs(1);
const INTERVAL: Duration = Duration::from_secs(20);
/// Kubernetes sets and clears these taints with a node's conditions.
const CONDITION_PREFIX: &str = "node.kubernetes.io/";
const PRESSURES: [&str; 3] = ["disk-pressure", "memory-pressure", "pid-pressure"];

pub(crate) fn deployment_name(node: &str) -> String {
    format!("polyfs-guard-{node}")
}

/// Never returns.
pub(crate) async fn run(api: &Api, dir: &HostDir, name: &str, ip: Option<IpAddr>) {
    while !dir.has_joined() {
        sleep(JOIN_INTERVAL).await;
    }
    let (mut guard, mut has_failed) = (Guard::default(), false);
    loop {
        let result = guard.reconcile(api, name, ip).await;
        if let (Err(error), false) = (&result, has_failed) {
            tracing::warn!(
                "cannot guard this node against `kubectl drain`; apply this release's manifest: {error:#}"
            );
        }
        has_failed = result.is_err();
        sleep(INTERVAL).await;
    }
}

#[derive(Default)]
struct Guard {
    image: Image,
    applied: Value,
}

#[derive(Default)]
struct Image {
    name: Value,
    pull_secrets: Vec<Value>,
}

impl Guard {
    async fn reconcile(&mut self, api: &Api, name: &str, ip: Option<IpAddr>) -> Result<()> {
        let namespace = &api.namespace;
        let node = api.get::<Node>(Kind::NODE, "", name).await?;
        let node = node.filter(|it| !it.is_cordoned() && it.readiness() == Some("True"));
        let Some((node, address)) = node.zip(ip) else {
            return Ok(());
        };
        if self.image.name.is_null() {
            self.image = own_image(api, name).await?;
        }
        let budget = api.get::<Budget>(Kind::BUDGET, namespace, BUDGET).await?;
        let budget = budget.context("there is no PodDisruptionBudget")?;
        let wanted = deployment(&node, address, &self.image, &budget);
        let name = &deployment_name(name);
        let found = api
            .get::<IgnoredAny>(Kind::DEPLOYMENT, namespace, name)
            .await?;
        if found.is_none() || wanted != self.applied {
            api.apply(Kind::DEPLOYMENT, namespace, name, wanted.clone())
                .await?;
            self.applied = wanted;
        }
        Ok(())
    }
}

/// The node already has that image.
async fn own_image(api: &Api, node: &str) -> Result<Image> {
    let selector = format!("metadata.namespace={},spec.nodeName={node}", api.namespace);
    let pods = api.list::<Value>(Kind::POD, &selector).await?.items;
    let agent = pods
        .iter()
        .find(|pod| pod["metadata"]["labels"][COMPONENT_LABEL] == "agent");
    let spec = &agent.context("this node has no agent pod")?["spec"];
    let container = spec["containers"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|it| it["name"] == "agent");
    Ok(Image {
        name: container.context("the pod has no container named agent")?["image"].clone(),
        pull_secrets: spec["imagePullSecrets"]
            .as_array()
            .cloned()
            .unwrap_or_default(),
    })
}

fn deployment(node: &Node, address: IpAddr, image: &Image, budget: &Budget) -> Value {
    let name = &node.metadata.name;
    // A node's name may be too long for a label.
    let hash = name.bytes().fold(0_u64, |sum, byte| {
        sum.wrapping_mul(257).wrapping_add(byte.into())
    });
    let labels = json!({"app.kubernetes.io/name": "polyfs", COMPONENT_LABEL: "guard", "polyfs/guard": format!("{hash:x}")});
    // No toleration means "all taints except a cordon".
    let taints = node.spec.taints.iter().map(|it| it.key.clone());
    let tolerations = taints
        .filter(|key| !key.starts_with(CONDITION_PREFIX))
        .chain(PRESSURES.map(|it| format!("{CONDITION_PREFIX}{it}")))
        .map(|key| json!({"operator": "Exists", "key": key}))
        .chain([json!({"operator": "Exists", "effect": "NoExecute"})]);
    let term =
        json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}]});
    let container = json!({
        "name": "guard",
        "image": image.name,
        "imagePullPolicy": "IfNotPresent",
        // The image has no sleep(1).
        "command": ["/bin/sh", "-c", "trap exit TERM; read -r line"],
        "stdin": true,
        "resources": {"requests": {"memory": "4Mi"}},
        "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
    });
    let pod = json!({
        "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}},
        "automountServiceAccountToken": false,
        "containers": [container],
        "enableServiceLinks": false,
        "imagePullSecrets": image.pull_secrets,
        "priorityClassName": "system-node-critical",
        "securityContext": {"runAsNonRoot": true, "runAsUser": 65534, "seccompProfile": {"type": "RuntimeDefault"}},
        // The drain of a dead node must not wait for its kubelet.
        "terminationGracePeriodSeconds": 0,
        "tolerations": Vec::from_iter(tolerations),
    });
    let mut metadata =
        json!({"labels": labels, "annotations": {NODE_KEY: name, ADDRESS_KEY: address}});
    // Kustomize may have added labels to the selector.
    let selected = budget.spec["selector"]["matchLabels"].as_object();
    for (key, value) in selected.into_iter().flatten() {
        metadata["labels"][key] = value.clone();
    }
    // Uninstalling deletes the budget, and so the guards.
    let owner = json!({"apiVersion": Kind::BUDGET.version, "kind": Kind::BUDGET.name, "name": BUDGET, "uid": budget.metadata.uid});
    json!({
        "metadata": {"ownerReferences": [owner]},
        "spec": {"revisionHistoryLimit": 0, "selector": {"matchLabels": labels}, "template": {"metadata": metadata, "spec": pod}},
    })
}
