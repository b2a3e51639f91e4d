//! Shares the secret and the waypoints between nodes, and decides which node may bootstrap the cluster.
//!
//! The first agent to create the ConfigMap [`CLAIM`] may bootstrap. Members then list their addresses in [`WAYPOINTS`],
//! through which the others join. Members restore both, and the Secret, if they were deleted.
//!
//! Uninstalling deletes all three, but not the members' data. So members also keep the ConfigMap [`MARKER`] in another
//! namespace. While that exists, only the operator can give the claim to an empty node.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use polyfs_supervisor::host_dir::{Entry, HostDir};
use polyfs_supervisor::install;
use polyfs_supervisor::settings::{Settings, WAYPOINT_PORT};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::api::{Api, Kind};
use crate::objects::{COMPONENT_LABEL, Data, Node, Pod, Volume};
use crate::provisioner;

const SECRET: &str = "polyfs";
const SECRET_KEY: &str = "secret";
const CLAIM: &str = "polyfs-bootstrap";
const CLAIM_KEY: &str = "host-id";
/// Maps node names to IP addresses.
const WAYPOINTS: &str = "polyfs-waypoints";
pub(crate) const MARKER: &str = "polyfs-cluster";
pub(crate) const MARKER_NAMESPACE: &str = "kube-system";
/// With the host itself, these stay within the 16 waypoints that a node accepts.
const WAYPOINTS_MAX: usize = 7;
/// How long an empty node leaves the creation of a secret or claim to the members of an earlier installation.
const HEAD_START: Duration = Duration::from_secs(5);
/// How long an empty node waits for the other agents to start. Their nodes may be down for good.
const AGENTS_WAIT: Duration = Duration::from_secs(120);
/// A Secret that is missing for less than this may be in the middle of being replaced.
const SECRET_GRACE: Duration = Duration::from_secs(8);
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Discovery<'a> {
    api: &'a Api,
    dir: &'a HostDir,
    node_name: &'a str,
    host_id: String,
    started: Instant,
    /// When an agent was last seen waiting to start. The head start runs from then.
    last_pending: Instant,
    secret_missing_since: Option<Instant>,
}

impl<'a> Discovery<'a> {
    pub(crate) fn new(api: &'a Api, dir: &'a HostDir, node_name: &'a str) -> Result<Self> {
        Ok(Self {
            api,
            dir,
            node_name,
            host_id: dir.host_id()?,
            started: Instant::now(),
            last_pending: Instant::now(),
            secret_missing_since: None,
        })
    }

    /// The content of the Secret. If that is missing and the cluster is this installation's own, it is created.
    pub(crate) async fn secret(&mut self, is_external: bool) -> Result<String> {
        let (api, namespace) = (self.api, &self.api.namespace);
        if let Some(secret) = api.get::<Data>(Kind::SECRET, namespace, SECRET).await? {
            let encoded = secret.data.get(SECRET_KEY);
            let encoded = encoded
                .with_context(|| format!("the Secret {SECRET} has no key {SECRET_KEY:?}"))?;
            let text = String::from_utf8(BASE64_STANDARD.decode(encoded)?);
            return text.with_context(|| format!("the Secret {SECRET} is not text"));
        }
        ensure!(
            !is_external,
            "the existing cluster's secret is missing; run `kubectl -n {namespace} create secret generic {SECRET} --from-file={SECRET_KEY}=FILE`"
        );
        let secret = match self.dir.read(Entry::Secret)? {
            Some(secret) if self.dir.has_joined() => secret,
            _ => {
                match self.holds_claim().await? {
                    None => self.check_no_cluster().await?,
                    Some(is_ours) => ensure!(
                        is_ours,
                        "waiting for a storage node to restore the Secret {SECRET}; {}",
                        self.total_loss_advice()
                    ),
                }
                install::generate_secret()?
            }
        };
        let is_created = self.create_secret(&secret).await?;
        ensure!(is_created, "another node has just created the secret");
        Ok(secret)
    }

    async fn create_secret(&self, secret: &str) -> Result<bool> {
        let object = json!({"metadata": {"name": SECRET}, "stringData": {SECRET_KEY: secret}});
        self.api
            .create(Kind::SECRET, &self.api.namespace, object)
            .await
    }

    /// Recreates a deleted Secret from this member's copy, so that new nodes can join.
    async fn restore_secret(&mut self) -> Result<()> {
        let found = self
            .api
            .get::<Data>(Kind::SECRET, &self.api.namespace, SECRET);
        if found.await?.is_some() {
            self.secret_missing_since = None;
            return Ok(());
        }
        let since = self.secret_missing_since.get_or_insert_with(Instant::now);
        if since.elapsed() >= SECRET_GRACE
            && let Some(secret) = self.dir.read(Entry::Secret)?
            && self.create_secret(&secret).await?
        {
            tracing::warn!("the Secret {SECRET} was deleted; restored it");
            self.secret_missing_since = None;
        }
        Ok(())
    }

    /// Sets the address, the waypoints and the permission to bootstrap. A node without an address only mounts.
    pub(crate) async fn fill(
        &mut self,
        address: Option<IpAddr>,
        settings: &mut Settings,
    ) -> Result<()> {
        let is_member = self.dir.has_joined();
        if is_member {
            self.create_marker().await?;
            self.restore_secret().await?;
        }
        if address.is_some() {
            settings.bootstrap = self.claim().await? && !is_member;
        }
        let listed = self
            .api
            .get::<Data>(Kind::CONFIG_MAP, &self.api.namespace, WAYPOINTS)
            .await?;
        if let Some(address) = address.filter(|_| is_member) {
            self.list_self(listed.as_ref(), address).await?;
        }
        let listed = listed.unwrap_or_default().data.into_iter();
        let others = listed.filter(|(node, _)| node != self.node_name);
        let mut hosts: BTreeSet<IpAddr> = others.filter_map(|(_, ip)| ip.parse().ok()).collect();
        ensure!(
            is_member || settings.bootstrap || !hosts.is_empty(),
            "waiting for the first storage node; {}",
            self.total_loss_advice()
        );
        hosts.extend(address);
        settings.address = address;
        let waypoint = |host| SocketAddr::new(host, WAYPOINT_PORT).to_string();
        settings.waypoints = hosts.into_iter().map(waypoint).collect();
        Ok(())
    }

    /// Makes empty nodes wait for this one if it is a member. [`Self::fill`] repeats it after a failure.
    pub(crate) async fn announce(&self) {
        if self.dir.has_joined()
            && let Err(error) = self.create_marker().await
        {
            tracing::warn!("cannot create the ConfigMap {MARKER}: {error:#}");
        }
    }

    async fn has_marker(&self) -> Result<bool> {
        let marker = self
            .api
            .get::<Data>(Kind::CONFIG_MAP, MARKER_NAMESPACE, MARKER);
        Ok(marker.await?.is_some())
    }

    async fn create_marker(&self) -> Result<()> {
        if self.has_marker().await? {
            return Ok(());
        }
        let note = "Nodes of this cluster have PolyFS data. While this exists, a new installation waits for one of them, and starts no empty cluster.";
        let marker = json!({"data": {"note": note}});
        self.api
            .apply(Kind::CONFIG_MAP, MARKER_NAMESPACE, MARKER, marker)
            .await
    }

    /// Whether the claim is this node's, or `None` if there is none.
    async fn holds_claim(&self) -> Result<Option<bool>> {
        let claim = self
            .api
            .get::<Data>(Kind::CONFIG_MAP, &self.api.namespace, CLAIM);
        Ok(claim
            .await?
            .map(|it| it.data.get(CLAIM_KEY) == Some(&self.host_id)))
    }

    pub(crate) fn total_loss_advice(&self) -> String {
        let namespace = &self.api.namespace;
        format!(
            "if every storage node is gone with its data, run `kubectl -n {namespace} delete configmap {CLAIM} {WAYPOINTS}`"
        )
    }

    /// Creates the claim unless it exists. Returns whether it is this node's.
    async fn claim(&mut self) -> Result<bool> {
        let (api, namespace) = (self.api, &self.api.namespace);
        if let Some(is_ours) = self.holds_claim().await? {
            return Ok(is_ours);
        }
        if !self.dir.has_joined() {
            self.check_no_cluster().await?;
        }
        let data = json!({CLAIM_KEY: self.host_id, "node": self.node_name});
        let claim = json!({"metadata": {"name": CLAIM}, "data": data});
        api.create(Kind::CONFIG_MAP, namespace, claim).await
    }

    /// Fails if other nodes may have the data of an earlier installation.
    async fn check_no_cluster(&mut self) -> Result<()> {
        let namespace = &self.api.namespace;
        if self.started.elapsed() < AGENTS_WAIT {
            let selector = format!("metadata.namespace={namespace}");
            let pods = self.api.list::<Pod>(Kind::POD, &selector).await?.items;
            if let Some(pod) = pods.iter().find(|pod| is_pending_agent(pod)) {
                self.last_pending = Instant::now();
                bail!(
                    "waiting up to {AGENTS_WAIT:?} for the agent {} to start, because its node {} may have an earlier installation",
                    pod.metadata.name,
                    pod.spec.node_name
                );
            }
        }
        ensure!(
            self.last_pending.elapsed() >= HEAD_START,
            "looking for an earlier installation"
        );
        let volumes = self.api.list::<Volume>(Kind::VOLUME, "").await?.items;
        let owner = if volumes.iter().any(provisioner::holds_data) {
            "the existing PersistentVolumes"
        } else if self.has_marker().await? {
            "an earlier installation"
        } else {
            return Ok(());
        };
        bail!(
            "waiting for a node with the data of {owner}. If that is lost for good, this starts an empty cluster: `kubectl -n {namespace} create configmap {CLAIM} --from-literal={CLAIM_KEY}={}`",
            self.host_id
        )
    }

    /// Adds or corrects this node's address. After a conflict, the next round tries again.
    async fn list_self(&self, listed: Option<&Data>, address: IpAddr) -> Result<()> {
        let (api, address) = (self.api, address.to_string());
        let data = json!({self.node_name: address});
        let Some(listed) = listed else {
            let object = json!({"metadata": {"name": WAYPOINTS}, "data": data});
            return api
                .create(Kind::CONFIG_MAP, &api.namespace, object)
                .await
                .map(drop);
        };
        let needs_change = match listed.data.get(self.node_name) {
            Some(old) => *old != address,
            None => listed.data.len() < WAYPOINTS_MAX,
        };
        if needs_change {
            api.patch(Kind::CONFIG_MAP, &listed.metadata, json!({"data": data}))
                .await?;
        }
        Ok(())
    }
}

/// A pod whose container keeps crashing is in the phase `Running`.
fn is_pending_agent(pod: &Pod) -> bool {
    let component = pod.metadata.labels.get(COMPONENT_LABEL);
    let mut containers = pod.status.container_statuses.iter();
    component.is_some_and(|it| it == "agent")
        && (pod.status.phase == "Pending" || containers.any(|it| it.state.running.is_none()))
}

/// Frees the entries of deleted nodes, and of failed ones if the list is full. Never returns.
pub(crate) async fn prune_waypoints(api: &Api) {
    loop {
        sleep(PRUNE_INTERVAL).await;
        if let Err(error) = prune_one(api).await {
            tracing::warn!("cannot update the list of waypoints: {error:#}");
        }
    }
}

async fn prune_one(api: &Api) -> Result<()> {
    let listed = api
        .get::<Data>(Kind::CONFIG_MAP, &api.namespace, WAYPOINTS)
        .await?;
    let listed = listed.unwrap_or_default();
    let is_full = listed.data.len() >= WAYPOINTS_MAX;
    for name in listed.data.keys() {
        let node = api.get::<Node>(Kind::NODE, "", name).await?;
        if node.is_none_or(|node| is_full && node.readiness() != Some("True")) {
            let patch = json!({"data": {name: null}});
            return api
                .patch(Kind::CONFIG_MAP, &listed.metadata, patch)
                .await
                .map(drop);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::api::fake::FakeServer;

    struct Host {
        name: &'static str,
        dir: HostDir,
        _temporary: TempDir,
    }

    impl Host {
        fn new(name: &'static str) -> Self {
            let temporary = tempfile::tempdir().unwrap();
            Self {
                name,
                dir: HostDir::new(temporary.path()),
                _temporary: temporary,
            }
        }

        fn member(name: &'static str) -> Self {
            let host = Self::new(name);
            host.dir.write(Entry::Joined, "").unwrap();
            host.dir.write(Entry::Secret, "old").unwrap();
            host
        }

        /// An agent that has stopped waiting for the others to start.
        fn agent<'a>(&'a self, api: &'a Api) -> Discovery<'a> {
            let started = Instant::now().checked_sub(AGENTS_WAIT).unwrap();
            Discovery {
                started,
                last_pending: started,
                ..Discovery::new(api, &self.dir, self.name).unwrap()
            }
        }

        async fn may_bootstrap(&self, api: &Api) -> Result<bool> {
            let (mut settings, address) = (Settings::default(), [10, 0, 0, 1].into());
            self.agent(api).fill(Some(address), &mut settings).await?;
            Ok(settings.bootstrap)
        }
    }

    /// The API server after an uninstall that left no PersistentVolume.
    async fn uninstalled(member: &Host) -> FakeServer {
        let server = FakeServer::start().await;
        assert!(!member.may_bootstrap(&server.api).await.unwrap());
        server.delete_namespace(&server.api.namespace);
        server
    }

    #[tokio::test]
    async fn one_node_of_a_first_installation_may_bootstrap() {
        let server = FakeServer::start().await;
        let (first, second) = (Host::new("a"), Host::new("b"));
        assert!(first.may_bootstrap(&server.api).await.unwrap());
        assert!(second.may_bootstrap(&server.api).await.is_err());
        // No data exists yet, so an abandoned installation does not hold up the next.
        server.delete_namespace(&server.api.namespace);
        assert!(second.may_bootstrap(&server.api).await.unwrap());
    }

    #[tokio::test]
    async fn after_an_uninstall_an_empty_node_waits_for_a_member() {
        let (member, empty) = (Host::member("a"), Host::new("b"));
        let server = uninstalled(&member).await;
        let api = &server.api;
        for error in [
            empty.agent(api).secret(false).await.unwrap_err(),
            empty.may_bootstrap(api).await.unwrap_err(),
        ] {
            let text = error.to_string();
            assert!(text.contains("data of an earlier installation"), "{text}");
            assert!(text.contains(&empty.dir.host_id().unwrap()), "{text}");
        }
        assert_eq!(member.agent(api).secret(false).await.unwrap(), "old");
        assert!(!member.may_bootstrap(api).await.unwrap());
        assert!(!empty.may_bootstrap(api).await.unwrap());
    }

    #[tokio::test]
    async fn in_a_rebuilt_cluster_an_empty_node_waits_for_a_member_that_is_installing() {
        let (member, empty) = (Host::member("a"), Host::new("b"));
        let server = FakeServer::start().await;
        member.agent(&server.api).announce().await;
        assert!(empty.may_bootstrap(&server.api).await.is_err());
    }

    #[test]
    fn an_agent_is_pending_until_its_container_runs() {
        for (phase, state, is_pending) in [
            ("Pending", "waiting", true),
            ("Running", "waiting", true),
            ("Running", "terminated", true),
            ("Running", "running", false),
        ] {
            let pod = json!({
                "metadata": {"labels": {COMPONENT_LABEL: "agent"}},
                "status": {"phase": phase, "containerStatuses": [{"state": {state: {}}}]},
            });
            let pod = serde_json::from_value(pod).unwrap();
            assert_eq!(is_pending_agent(&pod), is_pending, "{phase}, {state}");
        }
    }

    #[tokio::test]
    async fn the_operator_can_give_up_an_earlier_installation() {
        let (member, empty) = (Host::member("a"), Host::new("b"));
        let server = uninstalled(&member).await;
        let api = &server.api;
        let data = json!({CLAIM_KEY: empty.dir.host_id().unwrap()});
        let claim = json!({"metadata": {"name": CLAIM}, "data": data});
        let created = api.create(Kind::CONFIG_MAP, &api.namespace, claim);
        assert!(created.await.unwrap());
        assert!(empty.may_bootstrap(api).await.unwrap());

        let server = uninstalled(&member).await;
        server.delete_namespace(MARKER_NAMESPACE);
        assert!(empty.may_bootstrap(&server.api).await.unwrap());
    }
}
