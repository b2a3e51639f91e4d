//! Shares the secret and the waypoints between nodes, and decides which node may bootstrap the cluster.
//!
//! The first agent to create the ConfigMap [`CLAIM`] may bootstrap. Members then list their addresses in [`WAYPOINTS`],
//! through which the others join. If the namespace was deleted, members restore all three objects from their disks.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use polyfs_supervisor::host_dir::{Entry, HostDir};
use polyfs_supervisor::install;
use polyfs_supervisor::settings::{Settings, WAYPOINT_PORT};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::api::{Api, Kind};
use crate::objects::{Data, Node, Volume};
use crate::provisioner;

const SECRET: &str = "polyfs";
const SECRET_KEY: &str = "secret";
const CLAIM: &str = "polyfs-bootstrap";
const CLAIM_KEY: &str = "host-id";
/// Maps node names to IP addresses.
const WAYPOINTS: &str = "polyfs-waypoints";
/// With the host itself, these stay within the 16 waypoints that a node accepts.
const WAYPOINTS_MAX: usize = 7;
/// How long an empty node leaves the creation of a secret or claim to the members of an earlier installation.
const HEAD_START: Duration = Duration::from_secs(5);
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Discovery<'a> {
    api: &'a Api,
    dir: &'a HostDir,
    node_name: &'a str,
    host_id: String,
    started: Instant,
}

impl<'a> Discovery<'a> {
    pub(crate) fn new(api: &'a Api, dir: &'a HostDir, node_name: &'a str) -> Result<Self> {
        Ok(Self {
            api,
            dir,
            node_name,
            host_id: dir.host_id()?,
            started: Instant::now(),
        })
    }

    /// The content of the Secret. If that is missing and the cluster is this installation's own, it is created.
    pub(crate) async fn secret(&self, is_external: bool) -> Result<String> {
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
                self.check_no_cluster().await?;
                install::generate_secret()?
            }
        };
        let object = json!({"metadata": {"name": SECRET}, "stringData": {SECRET_KEY: secret}});
        let is_created = api.create(Kind::SECRET, namespace, object).await?;
        ensure!(is_created, "another node has just created the secret");
        Ok(secret)
    }

    /// Sets the address, the waypoints and the permission to bootstrap. A node without an address only mounts.
    pub(crate) async fn fill(
        &self,
        address: Option<IpAddr>,
        settings: &mut Settings,
    ) -> Result<()> {
        let is_member = self.dir.has_joined();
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
            "waiting for the first storage node; if the one in the ConfigMap {CLAIM} is gone with all data, delete that"
        );
        hosts.extend(address);
        settings.address = address;
        let waypoint = |host| SocketAddr::new(host, WAYPOINT_PORT).to_string();
        settings.waypoints = hosts.into_iter().map(waypoint).collect();
        Ok(())
    }

    /// Creates the claim unless it exists. Returns whether it is this node's.
    async fn claim(&self) -> Result<bool> {
        let (api, namespace) = (self.api, &self.api.namespace);
        if let Some(claim) = api.get::<Data>(Kind::CONFIG_MAP, namespace, CLAIM).await? {
            return Ok(claim.data.get(CLAIM_KEY) == Some(&self.host_id));
        }
        if !self.dir.has_joined() {
            self.check_no_cluster().await?;
        }
        let data = json!({CLAIM_KEY: self.host_id, "node": self.node_name});
        let claim = json!({"metadata": {"name": CLAIM}, "data": data});
        api.create(Kind::CONFIG_MAP, namespace, claim).await
    }

    /// Fails if other nodes may have the data of an earlier installation.
    async fn check_no_cluster(&self) -> Result<()> {
        ensure!(
            self.started.elapsed() >= HEAD_START,
            "looking for an earlier installation"
        );
        let volumes = self.api.list::<Volume>(Kind::VOLUME, "").await?.items;
        ensure!(
            !volumes.iter().any(provisioner::is_provisioned),
            "waiting for a node with the data of the existing PersistentVolumes; to start from nothing, delete those"
        );
        Ok(())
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
