//! Checks how the nodes are set up: disks, clocks, zones, versions and encryption.

use std::collections::BTreeMap;
use std::time::Duration;

use polyfs_master::status::ClusterStatus;
use polyfs_schema::diagnosis::FilesystemFlaw;
use polyfs_schema::host::Installation;
use polyfs_schema::ids::NodeId;
use polyfs_schema::level::Levels;
use polyfs_schema::placement::ENCRYPTED;
use polyfs_schema::time::Timestamp;

use super::Finding;
use super::code::{Check, Code};
use crate::advice::{Remedy, polyfs_command};
use crate::secure::SecurityWarning;
use crate::status::facts::{Facts, Node};

const SKEW_MAX_SECONDS: f64 = 1.0;
/// A healthy spinning disk stays below this.
const SYNC_MAX: Duration = Duration::from_millis(50);

pub(super) fn check(facts: &Facts) -> Vec<Finding> {
    let mut found = disks_and_clocks(facts);
    match facts.master() {
        Some(status) => {
            zones(facts, &mut found);
            versions(facts, status, &mut found);
        }
        None => {
            found.extend([Check::Zones, Check::Versions].map(|it| it.skipped("needs the master")))
        }
    }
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
            format!("node {}", facts.hosts.label(node.id)),
            format!("polyfs node drain {} --wait", node.id),
        );
        let replace = (
            "Add a node on a local SSD with ext4 or XFS, then drain this one.",
            drain.as_str(),
        );
        let flaws = diagnosis
            .flaws
            .iter()
            .map(|it| flaw(&name, it, replace.into()));
        let skew = Offset::of(node).and_then(|it| it.skew(&name, reference?));
        let own = flaws
            .chain(slow_sync(&name, diagnosis.sync_time))
            .chain(skew);
        found.extend(own.map(|it| it.node(node.id)));
        slowest = slowest.max(Some(diagnosis.sync_time));
    }
    if let Some(slowest) = slowest {
        Check::Filesystem.conclude(&mut found, "the nodes' filesystems are suitable");
        Check::SyncLatency.conclude(&mut found, &format!("{slowest:.1?} on the slowest node"));
        Check::ClockSkew.conclude(&mut found, "the nodes' clocks agree");
    }
    if !unknown.is_empty() {
        let text = format!("{}: unreachable", facts.hosts.labels(&unknown));
        found.extend(
            [Check::Filesystem, Check::SyncLatency, Check::ClockSkew].map(|it| it.skipped(&text)),
        );
    }
    found
}

pub(crate) fn slow_sync(name: &str, time: Duration) -> Option<Finding> {
    let fix = (
        "Move other load off that disk, or move the data to an SSD. To see its load:",
        "iostat -xz 1",
    );
    let text = format!("the disk of {name} is slow or overloaded: a sync takes {time:.0?}");
    (time > SYNC_MAX).then(|| Code::SyncSlow.warning(text, fix))
}

/// `name` is a node or a directory, and `relocate` moves its data.
pub(crate) fn flaw(name: &str, flaw: &FilesystemFlaw, relocate: Remedy) -> Finding {
    let (problem, place) = match flaw {
        FilesystemFlaw::Volatile(kind) => {
            return Code::VolatileFilesystem.error(
                format!("{name} is on {kind}, so a reboot erases its data"),
                relocate,
            );
        }
        FilesystemFlaw::UnsafeOption(option) => {
            let remount = (
                "Remove the option from /etc/fstab, remount, and restart the node.",
                "mount -o remount,barrier MOUNTPOINT",
            );
            return Code::UnsafeMountOption.error(
                format!("{name} is on a filesystem mounted with {option}, so a power cut can lose synced writes"),
                if option == "nobarrier" { remount.into() } else { relocate },
            );
        }
        FilesystemFlaw::Overlay => (
            Code::OverlayFilesystem,
            "overlayfs, so its data is deleted with the container",
        ),
        FilesystemFlaw::Remote(kind) => {
            let text =
                format!("{name} is on {kind}, which is not a local disk and may not honour fsync");
            return Code::RemoteFilesystem.warning(text, relocate);
        }
        FilesystemFlaw::CopyOnWrite => (
            Code::CopyOnWrite,
            "a copy-on-write filesystem, so a full disk can stop the node",
        ),
        FilesystemFlaw::NoFallocate => (
            Code::NoFallocate,
            "a filesystem without full fallocate support, so files grow slowly or never shrink",
        ),
    };
    problem.warning(format!("{name} is on {place}"), relocate)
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
        (size > SKEW_MAX_SECONDS + self.error_seconds + reference.error_seconds).then(|| Code::ClockSkew.warning(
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

pub(crate) fn local_clock(facts: &Facts) -> Option<Finding> {
    Offset::default().skew("this machine", cluster_clock(facts)?)
}

fn zones(facts: &Facts, found: &mut Vec<Finding>) {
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
            let (name, nodes) = (&zone.name, facts.hosts.labels(&zone.nodes));
            let text = format!("the failure of zone {name} ({nodes}) would make data unavailable");
            let remedy = Remedy::SetZone("Spread the nodes evenly over at least three zones.");
            found.push(Code::QuorumInOneZone.warning(text, remedy).detail(name));
        }
    }
    for machine in tolerance
        .machines()
        .iter()
        .filter(|it| tolerance.is_concentrated(it))
    {
        let (nodes, name) = (
            Vec::from_iter(machine.nodes.iter().map(NodeId::to_string)).join(", "),
            &machine.name,
        );
        let text =
            format!("{nodes} share the machine {name}, whose failure would make data unavailable");
        found.push(
            Code::QuorumOnOneMachine
                .warning(text, Remedy::AddMachine)
                .detail(name),
        );
    }
    if !zones.is_empty() && !unnamed.is_empty() {
        let text = format!(
            "only some nodes have a zone; it is missing on {}",
            facts.hosts.labels(&unnamed)
        );
        found.push(Code::ZoneMissing.warning(text, Remedy::SetZone("Restart each with its zone.")));
    }
    let mut spellings = BTreeMap::new();
    for zone in zones.keys() {
        if let Some(other) = spellings.insert(zone.to_lowercase(), zone) {
            let text = format!("{other} and {zone} count as different zones");
            let remedy = Remedy::SetZone("Restart their nodes with one spelling.");
            found.push(Code::ZoneSpelling.warning(text, remedy).detail(zone));
        }
    }
    let text = match zones.len() {
        0 => "none are named, so each node is its own zone".to_owned(),
        _ => zones.into_keys().collect::<Vec<_>>().join(", "),
    };
    // Only the nodes that respond have a known machine, and count towards a quorum.
    let missing = facts.nodes.iter().filter(|it| it.response.is_none());
    match Vec::from_iter(missing.map(|it| it.id)).as_slice() {
        [] => Check::Zones.conclude(found, &text),
        missing => {
            let text = format!("{}: unreachable", facts.hosts.labels(missing));
            found.push(Check::Zones.skipped(&text));
        }
    }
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
        .map(|(version, nodes)| format!("{version} on {}", facts.hosts.labels(nodes)))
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
        let (newest, behind) = (status.level.newest, facts.hosts.labels(&behind));
        let text = format!("feature level {level} of {newest} is held back by {behind}");
        (Code::LevelHeldBack, text)
    } else if versions.len() > 1 {
        let text = format!("the nodes run different versions: {each}");
        (Code::MixedVersions, text)
    } else if status.level.newest < own {
        let text = format!(
            "the nodes run an older release: feature level {level}, while this binary supports {own}"
        );
        (Code::NodesOutdated, text)
    } else {
        return found.push(Check::Versions.ok(&format!("{each}; feature level {level}")));
    };
    found.push(problem.warning(text, Remedy::UpgradeNodes));
}

fn mixed_encryption(facts: &Facts) -> Option<Finding> {
    let with = |encrypted| {
        let has_key = |id: &NodeId| facts.placement.tags(*id).map(|it| it.contains(ENCRYPTED));
        Vec::from_iter(
            facts
                .nodes
                .iter()
                .map(|it| it.id)
                .filter(|id| has_key(id) == Some(encrypted)),
        )
    };
    let (encrypted, plain) = (with(true), with(false));
    let text = format!(
        "only some disks are encrypted: those of {} are not",
        facts.hosts.labels(&plain)
    );
    let fix = (
        "Replace those nodes one at a time with empty ones that have a disk key; see docs/guides/encryption.md. To follow the progress:",
        "polyfs status",
    );
    (!encrypted.is_empty() && !plain.is_empty()).then(|| Code::MixedEncryption.warning(text, fix))
}

fn plaintext(facts: &Facts, found: &mut Vec<Finding>) {
    let nodes = &facts.hosts.advisor.nodes;
    let rotate = format!("{} docker rotate-secret", polyfs_command(nodes));
    for warning in facts.security.warnings() {
        let code = match warning {
            SecurityWarning::NoSecret => Code::NoSecret,
            SecurityWarning::PlaintextPeers(_) => Code::PlaintextPeers,
            SecurityWarning::PlaintextAllowed => Code::PlaintextAllowed,
            SecurityWarning::SecretRotation(_) => Code::SecretRotation,
        };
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
        found.push(
            code.warning(warning.summary(), fix)
                .released_as(warning.to_string()),
        );
    }
    if facts.security.mode().is_none() {
        found.push(Check::Plaintext.skipped("no node reported its TLS mode"));
    }
    Check::Plaintext.conclude(found, "the nodes require TLS");
}
