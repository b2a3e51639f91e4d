//! Checks how the nodes are set up: disks, clocks, links, zones, versions and encryption.

use std::collections::BTreeMap;
use std::time::Duration;

use polyfs_access::status::ClusterView;
use polyfs_master::status::ClusterStatus;
use polyfs_schema::host::Installation;
use polyfs_schema::ids::NodeId;
use polyfs_schema::level::Levels;
use polyfs_schema::time::Timestamp;

use super::facts::{Facts, Node};
use super::finding::{Check, Finding, list};
use super::host;
use super::problem::Problem;
use crate::advice::{Remedy, polyfs_command};
use crate::cluster::tolerance::shared_machines;
use crate::secure::SecurityWarning;

const SKEW_MAX_SECONDS: f64 = 1.0;

pub(crate) fn check(facts: &Facts) -> Vec<Finding> {
    let mut found = disks_and_clocks(facts);
    match &facts.known {
        ClusterView::Cluster(status) => {
            zones(facts, &mut found);
            versions(facts, status, &mut found);
        }
        ClusterView::Headless(_) => {
            found.extend([Check::Zones, Check::Versions].map(|it| it.skipped("needs the master")))
        }
    }
    found.extend(facts.links.check(facts));
    plaintext(facts, &mut found);
    found.extend(mixed_encryption(facts));
    found
}

fn disks_and_clocks(facts: &Facts) -> Vec<Finding> {
    let (mut found, mut unknown, mut slowest) = (Vec::new(), Vec::new(), None::<Duration>);
    let reference = cluster_clock(facts);
    for node in &facts.nodes {
        let Some(diagnosis) = node.diagnosis() else {
            unknown.push(node.id);
            continue;
        };
        let (name, drain) = (
            format!("node {}", node.id),
            format!("polyfs node drain {} --wait", node.id),
        );
        let replace = (
            "Add a node on a local SSD with ext4 or XFS, then drain this one.",
            drain.as_str(),
        );
        found.extend(
            diagnosis
                .flaws
                .iter()
                .map(|it| host::flaw(&name, it, replace.into())),
        );
        found.extend(host::slow_sync(&name, diagnosis.sync_time));
        found.extend(Offset::of(node).and_then(|it| it.skew(&name, reference?)));
        slowest = slowest.max(Some(diagnosis.sync_time));
    }
    if let Some(slowest) = slowest {
        Check::Filesystem.conclude(&mut found, "the nodes' filesystems are suitable");
        Check::SyncLatency.conclude(&mut found, &format!("{slowest:.1?} on the slowest node"));
        Check::ClockSkew.conclude(&mut found, "the nodes' clocks agree");
    }
    if !unknown.is_empty() {
        let text = format!("{}: unreachable", list(&unknown));
        found.extend(
            [Check::Filesystem, Check::SyncLatency, Check::ClockSkew].map(|it| it.skipped(&text)),
        );
    }
    found
}

/// How far a clock is ahead of this machine's.
#[derive(Clone, Copy, Default)]
struct Offset {
    seconds: f64,
    /// Half the round trip of the measurement.
    error_seconds: f64,
}

impl Offset {
    fn of(node: &Node) -> Option<Self> {
        let seconds = |time: Timestamp| time.seconds as f64 + f64::from(time.nanos) / 1e9;
        let response = node.response.as_ref()?;
        let error_seconds = response.elapsed.as_secs_f64() / 2.0;
        let seconds = seconds(node.diagnosis()?.clock) - seconds(response.sent) - error_seconds;
        Some(Self {
            seconds,
            error_seconds,
        })
    }

    fn skew(self, name: &str, reference: Self) -> Option<Finding> {
        let skew = self.seconds - reference.seconds;
        let (size, side) = (skew.abs(), if skew > 0.0 { "ahead of" } else { "behind" });
        (size > SKEW_MAX_SECONDS + self.error_seconds + reference.error_seconds).then(|| Problem::ClockSkew.warning(
            format!("the clock of {name} is {size:.1} s {side} the cluster's, which distorts file times and schedules"),
            ("Turn on time synchronisation there.", "timedatectl set-ntp true"),
        ))
    }
}

/// The median of the nodes' clocks. This machine's clock breaks a tie.
fn cluster_clock(facts: &Facts) -> Option<Offset> {
    let mut all: Vec<_> = facts.nodes.iter().filter_map(Offset::of).collect();
    all.sort_by(|a, b| a.seconds.total_cmp(&b.seconds));
    let (low, high) = (all[all.len().checked_sub(1)? / 2], all[all.len() / 2]);
    Some(if low.seconds.abs() < high.seconds.abs() {
        low
    } else {
        high
    })
}

pub(super) fn local_clock(facts: &Facts) -> Option<Finding> {
    Offset::default().skew("this machine", cluster_clock(facts)?)
}

fn zones(facts: &Facts, found: &mut Vec<Finding>) {
    let mut warn = |problem: Problem<'_>, text, fix: Remedy| found.push(problem.warning(text, fix));
    let mut zones = BTreeMap::<&str, Vec<NodeId>>::new();
    for node in &facts.nodes {
        zones.entry(&node.zone).or_default().push(node.id);
    }
    let unnamed = zones.remove("").unwrap_or_default();
    let tolerance = &facts.tolerance;
    for zone in &tolerance.zones() {
        let is_crowded = zones.len() + unnamed.len() < 3
            && zone.nodes.len() > 1
            && !tolerance.keeps_quorums(&zone.nodes);
        if is_crowded || tolerance.is_concentrated(zone) {
            warn(
                Problem::QuorumInOneZone,
                format!(
                    "the failure of zone {} ({}) would make data unavailable",
                    zone.name,
                    list(&zone.nodes)
                ),
                Remedy::SetZone("Spread the nodes evenly over at least three zones."),
            );
        }
    }
    for text in shared_machines(tolerance) {
        warn(Problem::QuorumOnOneMachine, text, Remedy::AddMachine);
    }
    if !zones.is_empty() && !unnamed.is_empty() {
        warn(
            Problem::ZoneMissing,
            format!(
                "only some nodes have a zone; it is missing on {}",
                list(&unnamed)
            ),
            Remedy::SetZone("Restart each with its zone."),
        );
    }
    let mut spellings = BTreeMap::new();
    for zone in zones.keys() {
        if let Some(other) = spellings.insert(zone.to_lowercase(), zone) {
            warn(
                Problem::ZoneSpelling,
                format!("{other} and {zone} count as different zones"),
                Remedy::SetZone("Restart their nodes with one spelling."),
            );
        }
    }
    let text = match zones.len() {
        0 => "none are named, so each node is its own zone".to_owned(),
        _ => zones.into_keys().collect::<Vec<_>>().join(", "),
    };
    Check::Zones.conclude(found, &text);
}

fn versions(facts: &Facts, status: &ClusterStatus, found: &mut Vec<Finding>) {
    let is_up = |id: &NodeId| facts.nodes.iter().any(|it| it.id == *id && it.is_up);
    let mut versions = BTreeMap::<&str, Vec<NodeId>>::new();
    for node in status
        .nodes
        .iter()
        .filter(|it| is_up(&it.id) && !it.version.is_empty())
    {
        versions.entry(&node.version).or_default().push(node.id);
    }
    let each: Vec<_> = versions
        .iter()
        .map(|(version, nodes)| format!("{version} on {}", list(nodes)))
        .collect();
    let (each, level, own) = (each.join("; "), status.level.current, Levels::BUILD.newest);
    let behind: Vec<_> = status
        .level
        .held_back_by
        .iter()
        .copied()
        .filter(is_up)
        .collect();
    let (problem, text) = if !behind.is_empty() {
        let (newest, behind) = (status.level.newest, list(&behind));
        let text = format!("feature level {level} of {newest} is held back by {behind}");
        (Problem::LevelHeldBack, text)
    } else if versions.len() > 1 {
        let text = format!("the nodes run different versions: {each}");
        (Problem::MixedVersions, text)
    } else if status.level.newest < own {
        let text = format!(
            "the nodes run an older release: feature level {level}, while this binary supports {own}"
        );
        (Problem::NodesOutdated, text)
    } else {
        return found.push(Check::Versions.ok(&format!("{each}; feature level {level}")));
    };
    found.push(problem.warning(text, Remedy::UpgradeNodes));
}

fn mixed_encryption(facts: &Facts) -> Option<Finding> {
    let with = |encrypted| {
        let rows = facts.status.nodes.iter();
        Vec::from_iter(
            rows.filter(|it| it.encrypted == Some(encrypted))
                .filter_map(|it| it.id),
        )
    };
    let (encrypted, plain) = (with(true), with(false));
    let text = format!(
        "only some disks are encrypted: those of {} are not",
        list(&plain)
    );
    let fix = (
        "Replace those nodes one at a time with empty ones that have a disk key; see docs/guides/encryption.md. To follow the progress:",
        "polyfs status",
    );
    (!encrypted.is_empty() && !plain.is_empty())
        .then(|| Problem::MixedEncryption.warning(text, fix))
}

fn plaintext(facts: &Facts, found: &mut Vec<Finding>) {
    let nodes = &facts.hosts.advisor.nodes;
    let rotate = format!("{} docker rotate-secret", polyfs_command(nodes));
    for warning in &facts.security_warnings {
        let fix = match warning {
            SecurityWarning::SecretRotation(_) if matches!(nodes, Installation::Swarm { .. }) => {
                ("Finish the rotation, on a manager:", rotate.as_str())
            }
            SecurityWarning::SecretRotation(_) => (
                "Finish the rotation, until every secret file holds only the new secret. To compare fingerprints:",
                "polyfs status",
            ),
            SecurityWarning::PlaintextPeers(_) | SecurityWarning::PlaintextAllowed => (
                "Once every process runs with --secret-file, end the migration.",
                "polyfs secure",
            ),
            SecurityWarning::NoSecret => (
                "Create a secret and copy it to every machine. Restart each waypoint and node without --no-secret, reload each mount, then run `polyfs secure`.",
                "polyfs secret new > /etc/polyfs/secret",
            ),
        };
        found.push(Problem::Security(warning).warning(warning.summary(), fix));
    }
    if facts.status.security.tls.is_none() {
        found.push(Check::Plaintext.skipped("no node reported its TLS mode"));
    }
    Check::Plaintext.conclude(found, "the nodes require TLS");
}
