//! Finds the nodes that a host name or an address stands for.

use std::net::IpAddr;
use std::time::Duration;

use futures::future::join_all;
use polyfs_access::status::{ClusterView, look};
use polyfs_cli_support::output;
use polyfs_command_line::node_names::HostAndPort;
use polyfs_command_line::{CommonOptions, NodeTarget, values};
use polyfs_master::status::NodeState;
use polyfs_schema::escape::escaped;
use polyfs_schema::ids::NodeId;
use serde_json::json;
use tokio::time::timeout;

use crate::cluster;
use crate::cluster::hosts::Hosts;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest delay for a warning about a host that is named like a node ID.
const WARNING_TIMEOUT: Duration = Duration::from_secs(1);
const LISTED_MAX: usize = 20;

/// What a name may stand for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    Node,
    /// All nodes of one machine, for `ok-to-stop`.
    Machine,
}

struct Candidate {
    id: NodeId,
    address: HostAndPort,
    /// The advertised host and the host's own names, in lower case.
    names: Vec<String>,
    description: String,
}

/// The node that a command names.
pub(crate) fn one(target: &NodeTarget) -> anyhow::Result<NodeId> {
    let names = std::slice::from_ref(&target.id);
    let nodes = cluster::block_on(resolve(names, &target.common, Scope::Node))?;
    Ok(*nodes.first().expect("the argument is required"))
}

/// The nodes that a command names. A word with the form of an ID is one, whatever the hosts are called.
pub(crate) async fn resolve(
    names: &[String],
    options: &CommonOptions,
    scope: Scope,
) -> anyhow::Result<Vec<NodeId>> {
    let all = if names.iter().any(|it| values::node(it).is_err()) {
        candidates(options).await?
    } else if names.iter().any(|it| it.starts_with(['n', 'N'])) {
        let fetched = timeout(WARNING_TIMEOUT, candidates(options)).await;
        fetched.ok().and_then(Result::ok).unwrap_or_default()
    } else {
        Vec::new()
    };
    let mut nodes = Vec::new();
    for word in names {
        if let Ok(id) = values::node(word) {
            warn_of_namesakes(&all, word, id);
            nodes.push(id);
            continue;
        }
        let wanted = HostAndPort::parse(word).map_err(output::usage)?;
        let found = find(&all, &wanted, &lookup).await;
        let (code, why) = match &found[..] {
            [] => (
                "unknown_node",
                format!(
                    "no node has the ID, host name or address {word}; the nodes are {}",
                    list(&Vec::from_iter(&all))
                ),
            ),
            [first, others @ ..]
                if others
                    .iter()
                    .all(|it| scope == Scope::Machine && it.address.host == first.address.host) =>
            {
                nodes.extend(found.iter().map(|it| it.id));
                continue;
            }
            _ => (
                "ambiguous_node",
                format!(
                    "{word} is ambiguous: it matches {}; use a node's ID",
                    list(&found)
                ),
            ),
        };
        if options.json {
            let json = match scope {
                Scope::Node => json!({ "done": false, "why": why, "code": code, "codes": [code] }),
                Scope::Machine => json!({ "ok_to_stop": false, "why": [why], "code": code }),
            };
            output::print(&format!("{json:#}"))?;
        }
        return Err(output::usage(why));
    }
    let mut seen = std::collections::BTreeSet::new();
    nodes.retain(|id| seen.insert(*id));
    Ok(nodes)
}

fn warn_of_namesakes(all: &[Candidate], word: &str, id: NodeId) {
    let found = Vec::from_iter(all.iter().filter(|it| it.is_called(&word.to_lowercase())));
    if !found.is_empty() && found.iter().all(|it| it.id != id) {
        output::notice(&format!(
            "warning: {word} is read as a node ID; the host of that name runs {}",
            list(&found)
        ));
    }
}

fn list(nodes: &[&Candidate]) -> String {
    let listed = nodes
        .iter()
        .take(LISTED_MAX)
        .map(|it| it.description.as_str());
    let text = Vec::from_iter(listed).join(", ");
    match nodes.len().saturating_sub(LISTED_MAX) {
        0 => text,
        more => format!("{text} and {more} more in `polyfs status`"),
    }
}

async fn candidates(options: &CommonOptions) -> anyhow::Result<Vec<Candidate>> {
    let access = cluster::reach(&options.cluster).await?;
    let known = look(&access).await;
    let hosts = Hosts::fetch(&access, &known).await;
    let nodes: Vec<_> = match &known {
        ClusterView::Cluster(status) => {
            let is_up = |state| !matches!(state, NodeState::Silent | NodeState::Dead);
            status
                .nodes
                .iter()
                .map(|it| (it.id, &it.address, is_up(it.state)))
                .collect()
        }
        ClusterView::Headless(left) => {
            let all = left.reachable.iter().chain(&left.unreachable);
            all.map(|(id, address)| (*id, address, left.reachable.contains_key(id)))
                .collect()
        }
    };
    let new = |(id, address, is_up): (_, &String, _)| {
        Candidate::new(id, address, &hosts.names(id), is_up)
    };
    Ok(nodes.into_iter().filter_map(new).collect())
}

impl Candidate {
    fn new(id: NodeId, address: &str, names: &[&str], is_up: bool) -> Option<Self> {
        let state = if is_up { "up" } else { "down" };
        let details = [names, &[address, state]].concat().join(", ");
        let address = HostAndPort::parse(address).ok()?;
        let names = names.iter().map(|it| it.to_lowercase());
        Some(Self {
            id,
            names: names.chain([address.host.clone()]).collect(),
            address,
            description: format!("{id} ({})", escaped(&details)),
        })
    }

    fn is_called(&self, host: &str) -> bool {
        self.names
            .iter()
            .any(|it| it == host || abbreviates(host, it))
    }
}

/// Whether `short` is the first labels of the host name `full`.
fn abbreviates(short: &str, full: &str) -> bool {
    full.parse::<IpAddr>().is_err()
        && full
            .strip_prefix(short)
            .is_some_and(|it| it.starts_with('.'))
}

/// Uses the resolver only if the cluster does not know the name.
async fn find<'a>(
    all: &'a [Candidate],
    wanted: &HostAndPort,
    lookup: &impl AsyncFn(&str) -> Vec<IpAddr>,
) -> Vec<&'a Candidate> {
    let mut found = Vec::from_iter(all.iter().filter(|it| it.is_called(&wanted.host)));
    if found.is_empty() {
        let theirs = join_all(all.iter().map(|it| lookup(&it.address.host)));
        let (addresses, theirs) = tokio::join!(lookup(&wanted.host), theirs);
        let shared = all
            .iter()
            .zip(theirs)
            .filter(|(_, own)| own.iter().any(|it| addresses.contains(it)));
        found.extend(shared.map(|(node, _)| node));
        // Most hosts report a short name. A full one that leads to another machine is not theirs.
        if found.is_empty() && addresses.iter().all(IpAddr::is_loopback) {
            let is_short = |it: &String| abbreviates(it, &wanted.host);
            found.extend(all.iter().filter(|it| it.names.iter().any(is_short)));
        }
    }
    found.retain(|it| wanted.port.is_none() || it.address.port == wanted.port);
    found
}

async fn lookup(host: &str) -> Vec<IpAddr> {
    if let Ok(address) = host.parse() {
        return vec![address];
    }
    let found = timeout(
        LOOKUP_TIMEOUT,
        polyfs_threads::lookup_host(&format!("{host}:0")),
    )
    .await;
    found
        .into_iter()
        .flatten()
        .flatten()
        .map(|it| it.ip())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_node_is_found_as_people_write_its_host() {
        let all = [
            (1, "10.0.0.1:7791", "Web"),
            (2, "10.0.0.1:7792", "Web"),
            (3, "[fd00::1234]:7791", "db.a.test"),
            (4, "store.test:7791", "db.b.test"),
            (5, "10.0.0.11:7791", "web2"),
        ]
        .map(|(id, address, name)| Candidate::new(NodeId(id), address, &[name], true).unwrap());
        let lookup = async |host: &str| {
            let address = match host {
                "store.test" | "alias" => "10.0.0.4",
                "web2.other.test" => "10.9.9.9",
                other => other,
            };
            Vec::from_iter(address.parse::<IpAddr>())
        };
        for (words, expected) in [
            ("WEB 10.0.0.1 web.lan ::ffff:10.0.0.1", &[1, 2][..]),
            ("web:7792 10.0.0.1:7792", &[2]),
            (
                "FD00:0::1234 [fd00::1234] [fd00::1234]:7791 db.a DB.a.test.",
                &[3],
            ),
            ("db", &[3, 4]),
            ("store alias 10.0.0.4:7791", &[4]),
            ("we web:1 db.c.test web2.other.test 10.0.0.2", &[]),
        ] {
            for word in words.split(' ') {
                let found = find(&all, &HostAndPort::parse(word).unwrap(), &lookup).await;
                assert_eq!(
                    Vec::from_iter(found.iter().map(|it| it.id.0)),
                    expected,
                    "{word}"
                );
            }
        }
    }
}
