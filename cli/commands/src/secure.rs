//! `polyfs secure`, which ends a migration to TLS, and the security part of `polyfs status`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use anyhow::{bail, ensure};
use polyfs_access::security;
use polyfs_access::status::{ClusterView, look};
use polyfs_cli_support::output::usage;
use polyfs_command_line::security_options::Secure;
use polyfs_master::status::NodeState;
use polyfs_net::runtime::Net as _;
use polyfs_net::waypoint;
use polyfs_runtime_tokio::{Credentials, PlaintextPeers, SocketNet};
use polyfs_schema::ids::NodeId;
use polyfs_schema::security::{SecurityReport, TlsMode, TokenLine, TokenRequest, TokenResponse};
use serde::Serialize;
use serde_json::json;

use crate::cluster::{self, ClusterAccess};
use crate::terminal::outcome;

const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Includes a sync of the node's disk.
const SECURE_TIMEOUT: Duration = Duration::from_secs(10);

/// A weakness in the cluster's use of TLS. Its text is part of the JSON of `polyfs status`, so it must not change.
pub(crate) enum SecurityWarning {
    /// The cluster has no secret.
    NoSecret,
    /// These peers connect without TLS.
    PlaintextPeers(Vec<String>),
    /// Every peer uses TLS, but the nodes do not require it.
    PlaintextAllowed,
    /// Some node has several secrets. This lists each node's fingerprints.
    SecretRotation(String),
}

impl SecurityWarning {
    /// The text without advice.
    pub(crate) fn summary(&self) -> String {
        match self {
            Self::NoSecret => {
                "the cluster accepts plaintext, so anyone who can reach it has full access".into()
            }
            Self::PlaintextPeers(peers) => format!("still using plaintext: {}", peers.join(", ")),
            Self::PlaintextAllowed => "the cluster still accepts plaintext".into(),
            Self::SecretRotation(nodes) => {
                format!("a secret rotation is in progress; fingerprints: {nodes}")
            }
        }
    }
}

impl fmt::Display for SecurityWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let advice = match self {
            Self::NoSecret => "; see `polyfs secure --help` to add a secret",
            Self::PlaintextPeers(_) => {
                "; restart or reload them with the secret in its default place, or with --secret-file --allow-plaintext, then run `polyfs secure`"
            }
            Self::PlaintextAllowed => "; run `polyfs secure`",
            Self::SecretRotation(_) => "",
        };
        write!(f, "{}{advice}", self.summary())
    }
}

/// The TLS state of the nodes that responded.
#[derive(Default)]
pub(crate) struct Survey {
    /// No node has a secret.
    is_open: bool,
    reports: BTreeMap<NodeId, SecurityReport>,
}

impl Survey {
    /// Asks the nodes that are known to be up.
    pub(crate) async fn of(access: &ClusterAccess, known: &ClusterView) -> Self {
        let nodes = match known {
            ClusterView::Cluster(status) => {
                let up = status
                    .nodes
                    .iter()
                    .filter(|node| !matches!(node.state, NodeState::Silent | NodeState::Dead));
                up.map(|node| node.id).collect()
            }
            ClusterView::Headless(left) => left.reachable.keys().copied().collect(),
        };
        Self::ask(access, nodes, STATUS_TIMEOUT).await
    }

    pub(crate) async fn of_all(access: &ClusterAccess) -> Self {
        Self::ask(
            access,
            access.links().addresses().into_keys().collect(),
            STATUS_TIMEOUT,
        )
        .await
    }

    async fn ask(access: &ClusterAccess, nodes: Vec<NodeId>, timeout: Duration) -> Self {
        let is_open = SocketNet.tls_mode() == TlsMode::Off;
        if is_open {
            return Self::without_secret();
        }
        let reports = security::survey(access, nodes, false, timeout).await;
        // The default secret does not show that a migration has begun.
        let peers = Credentials::installed().and_then(|it| it.plaintext_peers());
        if matches!(peers, Some(PlaintextPeers::Unknown(_)))
            && reports.values().map(|it| it.mode).max() == Some(TlsMode::Off)
        {
            return Self::without_secret();
        }
        Self { is_open, reports }
    }

    pub(crate) fn without_secret() -> Self {
        Self {
            is_open: true,
            ..Self::default()
        }
    }

    pub(crate) const fn is_open(&self) -> bool {
        self.is_open
    }

    /// The least strict mode of any node.
    pub(crate) fn mode(&self) -> Option<TlsMode> {
        let modes = self.reports.values().map(|report| report.mode);
        modes.chain(self.is_open.then_some(TlsMode::Off)).min()
    }

    fn plaintext_peers(&self) -> Vec<String> {
        let mut peers = BTreeSet::new();
        for (node, report) in &self.reports {
            peers.extend((report.mode == TlsMode::Off).then(|| node.to_string()));
            peers.extend(report.plaintext_peers.iter().cloned());
        }
        peers.into_iter().collect()
    }

    pub(crate) fn warnings(&self) -> Vec<SecurityWarning> {
        let peers = self.plaintext_peers();
        let mut warnings = Vec::new();
        if self.is_open {
            warnings.push(SecurityWarning::NoSecret);
        } else if !peers.is_empty() {
            warnings.push(SecurityWarning::PlaintextPeers(peers));
        } else if self.mode() == Some(TlsMode::Optional) {
            warnings.push(SecurityWarning::PlaintextAllowed);
        }
        if self
            .reports
            .values()
            .any(|report| report.cluster_keys.len() > 1)
        {
            let nodes = self
                .reports
                .iter()
                .map(|(node, report)| format!("{node} {:?}", report.cluster_keys));
            let nodes = nodes.collect::<Vec<_>>().join(", ");
            warnings.push(SecurityWarning::SecretRotation(nodes));
        }
        warnings
    }

    pub(crate) fn summary(&self) -> SecuritySummary {
        let node = |(id, report): (&NodeId, &SecurityReport)| NodeSecurity {
            id: *id,
            tls: name(report.mode),
            fingerprints: report
                .cluster_keys
                .iter()
                .map(ToString::to_string)
                .collect(),
        };
        SecuritySummary {
            tls: self.mode().map(name),
            plaintext_peers: self.plaintext_peers(),
            nodes: self.reports.iter().map(node).collect(),
        }
    }
}

/// `security` in `polyfs status --json`.
#[derive(Clone, Serialize)]
pub(crate) struct SecuritySummary {
    /// `None` if no node reported its mode.
    tls: Option<&'static str>,
    plaintext_peers: Vec<String>,
    nodes: Vec<NodeSecurity>,
}

#[derive(Clone, Serialize)]
struct NodeSecurity {
    id: NodeId,
    tls: &'static str,
    fingerprints: Vec<String>,
}

pub(crate) async fn tokens(access: &ClusterAccess) -> anyhow::Result<Vec<TokenLine>> {
    match security::request(access, TokenRequest::List).await? {
        TokenResponse::List(lines) => Ok(lines),
        _ => bail!("unexpected response from the master"),
    }
}

const fn name(mode: TlsMode) -> &'static str {
    match mode {
        TlsMode::Off => "off",
        TlsMode::Optional => "optional",
        TlsMode::Required | TlsMode::Enforced => "required",
    }
}

pub(crate) fn run(options: &Secure) -> anyhow::Result<()> {
    let Some(credentials) = Credentials::installed() else {
        return Err(usage(
            "`polyfs secure` needs the cluster secret; put it in /etc/polyfs/secret, pass --secret-file, or set POLYFS_SECRET_FILE",
        ));
    };
    // To tell the peers that have no secret from those that are down.
    credentials.allowing_plaintext(true).install();
    cluster::block_on(secure(options))
}

async fn secure(options: &Secure) -> anyhow::Result<()> {
    let access = cluster::reach(&options.common.cluster).await?;
    let ClusterView::Cluster(status) = look(&access).await else {
        bail!("cannot reach the master; run `polyfs status` for the cause. Nothing was changed");
    };
    let nodes: Vec<NodeId> = status.nodes.iter().map(|node| node.id).collect();
    let waypoints = &options.common.cluster.waypoint;
    if !options.force {
        let obstacles = obstacles(&access, &nodes, waypoints).await;
        ensure!(
            obstacles.is_empty(),
            "{}. Restart or reload them with the secret in its default place, or with --secret-file --allow-plaintext; or pass --force to disconnect them. Nothing was changed",
            obstacles.join("; ")
        );
    }
    // From here on, every handshake of this process tells the peer to enforce TLS.
    SocketNet.enforce_tls()?;
    let mut reports = security::survey(&access, nodes.clone(), true, SECURE_TIMEOUT).await;
    reports.retain(|_, report| report.mode == TlsMode::Enforced);
    let missing = nodes.iter().filter(|node| !reports.contains_key(node));
    let mut unconfirmed: Vec<_> = missing.map(ToString::to_string).collect();
    for address in waypoints {
        let response = waypoint::probe(access.runtime(), address).await;
        if !response.is_ok_and(|response| response.enforces_tls) {
            unconfirmed.push(format!("waypoint {address}"));
        }
    }
    ensure!(
        unconfirmed.is_empty(),
        "{} of {} nodes now refuse plaintext, but these did not confirm: {}. Start them with --secret-file and without --allow-plaintext",
        reports.len(),
        nodes.len(),
        unconfirmed.join(", ")
    );
    let done = "the cluster now refuses plaintext; remove --allow-plaintext from any command line that has it";
    outcome::print(&options.common, &json!({ "done": true }), done)
}

/// The peers that enforcing TLS would disconnect or miss.
async fn obstacles(access: &ClusterAccess, nodes: &[NodeId], waypoints: &[String]) -> Vec<String> {
    let survey = Survey::ask(access, nodes.to_vec(), SECURE_TIMEOUT).await;
    let peers = survey.plaintext_peers();
    let mut obstacles: Vec<_> = peers
        .iter()
        .map(|peer| format!("{peer} uses plaintext"))
        .collect();
    let silent = nodes
        .iter()
        .filter(|node| !survey.reports.contains_key(node));
    obstacles.extend(silent.map(|node| format!("{node} is unreachable")));
    for address in waypoints {
        match waypoint::probe(access.runtime(), address).await {
            Ok(response) if response.uses_tls => {}
            Ok(_) => obstacles.push(format!("waypoint {address} uses plaintext")),
            Err(error) => obstacles.push(format!("waypoint {address} is unreachable ({error})")),
        }
    }
    obstacles
}
