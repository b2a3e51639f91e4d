//! `polyfs status`: a cluster's health, as text or JSON. The exit code is 1 if the cluster is unavailable.

pub(crate) mod backups;
pub(crate) mod erasure;
pub(crate) mod mirrors;
pub(crate) mod mounts;
pub(crate) mod relays;
pub(crate) mod report;

use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::time::Duration;

use comfy_table::{Cell, CellAlignment};
use polyfs_access::status::{ClusterView, Headless, look_with_reasons};
use polyfs_access::tolerance::Depth;
use polyfs_cli_support::format::{bytes, table};
use polyfs_cli_support::output;
use polyfs_command_line::{CommonOptions, Status};
use polyfs_master::controller::health::Verdict;
use polyfs_master::status::{
    ClusterStatus, LevelStatus, MoveLine, NodeLine, NodeState, RegionCounts,
};
use polyfs_master::tolerance::Tolerance;
use polyfs_net::find::FindError;
use polyfs_schema::escape::escaped;
use polyfs_schema::ids::ClusterId;
use polyfs_schema::messages::HealthReason;
use polyfs_schema::placement::ENCRYPTED;
use serde_json::{Value, json};

use self::backups::Backups;
use self::erasure::SealedBlocks;
use self::mirrors::Mirrors;
use self::mounts::Mounts;
use self::report::{
    LevelSummary, MasterGroup, MoveRow, NodeRow, StatusReport, cause_name, members, state_name,
    waits_for_mounts,
};
use crate::advice::{Advisor, Remedy};
use crate::cluster::hosts::Hosts;
use crate::cluster::tolerance::{self, ToleranceReport};
use crate::cluster::{self};
use crate::secure::Survey;
use crate::terminal::outcome::health_name;
use crate::volume;
use crate::volume::policy::Placement;
use crate::volume::recreated::Recreated;
use crate::volume::snapshot_limit::LimitWarning;

/// The refresh interval of `--watch`.
const WATCH_EVERY: Duration = Duration::from_secs(1);
/// The most moves that the text lists.
const MOVES_LISTED_MAX: usize = 12;

pub(crate) fn run(options: &Status) -> anyhow::Result<ExitCode> {
    match options.watch {
        true => cluster::block_on(watch(&options.common)).map(|()| ExitCode::SUCCESS),
        false => once(&options.common),
    }
}

/// Ends when stdout is closed.
async fn watch(options: &CommonOptions) -> anyhow::Result<()> {
    let access = match cluster::reach(&options.cluster).await {
        Err(error) if options.json => {
            output::print(&not_found_json(&error, &Advisor::local()).to_string())?;
            return Err(error.into());
        }
        access => access?,
    };
    loop {
        let observed = Observation::fetch(&access, &options.cluster.waypoint).await;
        let is_read = match (options.json, std::io::stdout().is_terminal()) {
            (true, _) => output::print_to_reader(&json!(observed.report()).to_string()),
            (false, true) => output::redraw(&observed.to_text()),
            (false, false) => output::print_to_reader(&(observed.to_text() + "\n")),
        };
        if !is_read? {
            return Ok(());
        }
        tokio::time::sleep(WATCH_EVERY).await;
    }
}

fn once(options: &CommonOptions) -> anyhow::Result<ExitCode> {
    let observed = cluster::block_on(async {
        match cluster::reach(&options.cluster).await {
            Ok(access) => Ok(Observation::fetch(&access, &options.cluster.waypoint).await),
            // The waypoints know the cluster, so it has a status.
            Err(FindError::NoMember { cluster, addresses }) => {
                Ok(Observation::unreachable(cluster, addresses, Hosts::local()))
            }
            Err(error) => {
                if options.json {
                    output::print(&format!("{:#}", not_found_json(&error, &Advisor::local())))?;
                }
                Err(error.into())
            }
        }
    })?;
    let text = if options.json {
        format!("{:#}", json!(observed.report()))
    } else {
        observed.to_text()
    };
    output::print(&text)?;
    Ok(match &observed.known {
        ClusterView::Cluster(status) if status.health != Verdict::Unavailable => ExitCode::SUCCESS,
        ClusterView::Cluster(_) | ClusterView::Headless(_) => ExitCode::FAILURE,
    })
}

/// The volumes are left out if they would delay the status, as they do just after a failover.
pub(crate) async fn look_with_volumes(
    access: &cluster::ClusterAccess,
) -> (ClusterView, Vec<HealthReason>, Option<volume::Listing>) {
    let (known, reasons) = look_with_reasons(access).await;
    if matches!(known, ClusterView::Headless(_)) {
        return (known, reasons, None);
    }
    let timeout = access.links().deadline(polyfs_schema::limits::CLIENT_RETRY);
    let listed = tokio::time::timeout(timeout, volume::Listing::fetch(access)).await;
    (known, reasons, listed.ok().and_then(Result::ok))
}

/// Everything that was fetched for one status.
pub(crate) struct Observation {
    pub(crate) known: ClusterView,
    pub(crate) reasons: Vec<HealthReason>,
    pub(crate) tolerance: Tolerance,
    pub(crate) volumes: Option<volume::Listing>,
    pub(crate) security: Survey,
    pub(crate) blocks: SealedBlocks,
    pub(crate) mirrors: Mirrors,
    pub(crate) hosts: Hosts,
    pub(crate) backups: Backups,
    pub(crate) placement: Placement,
    pub(crate) mounts: Mounts,
}

impl Observation {
    pub(crate) fn new(known: ClusterView, hosts: Hosts) -> Self {
        Self {
            reasons: known.reasons(),
            known,
            tolerance: Tolerance::default(),
            volumes: None,
            security: Survey::default(),
            blocks: SealedBlocks::default(),
            mirrors: Mirrors::default(),
            hosts,
            backups: Backups::default(),
            placement: Placement::default(),
            mounts: Mounts::default(),
        }
    }

    /// A cluster of which no member responds.
    pub(crate) fn unreachable(cluster: ClusterId, addresses: Vec<String>, hosts: Hosts) -> Self {
        let left = Headless {
            cluster,
            reachable: Default::default(),
            unreachable: Default::default(),
            nobody_at: addresses,
            unled: Default::default(),
        };
        Self::new(ClusterView::Headless(left), hosts)
    }

    async fn fetch(access: &cluster::ClusterAccess, waypoints: &[String]) -> Self {
        let (known, reasons, volumes) = look_with_volumes(access).await;
        let hosts = Hosts::fetch(access, &known).await;
        let (assessment, security, mounts) = tokio::join!(
            tolerance::assess(access, (&known, &hosts), waypoints, Depth::Quick),
            Survey::of(access, &known),
            Mounts::fetch(access, &known)
        );
        Self {
            tolerance: assessment.tolerance,
            security,
            blocks: SealedBlocks::fetch(access, &known).await,
            mirrors: Mirrors::fetch(access, &known).await,
            hosts,
            backups: Backups::fetch(access, &known).await,
            placement: Placement::fetch(access, &known).await,
            mounts,
            known,
            reasons,
            volumes,
        }
    }

    pub(crate) fn report(&self) -> StatusReport {
        let (cluster, why, regions, status) = match &self.known {
            ClusterView::Cluster(it) => (it.cluster_id, it.why.clone(), it.regions, Some(it)),
            ClusterView::Headless(left) => {
                let regions = RegionCounts {
                    unavailable: left.unled.len(),
                    ..RegionCounts::default()
                };
                (left.cluster, left.why(), regions, None)
            }
        };
        let reasons = &self.reasons;
        let (security, hosts) = (self.security.warnings(), self.hosts.warnings());
        let security = security.iter().map(|it| (it.to_string(), it.code()));
        let hosts = hosts.iter().map(|it| (it.to_string(), it.code()));
        let listing = self.volumes.as_ref();
        let limit_warnings = listing.map_or_else(Vec::new, volume::Listing::limit_warnings);
        let limits = limit_warnings
            .iter()
            .map(|it| (it.to_string(), LimitWarning::CODE));
        let machines = tolerance::shared_machines(&self.tolerance).into_iter();
        let machines = machines.map(|it| (it, "quorum_on_one_machine"));
        let relayed = relays::warnings(&self.tolerance).into_iter();
        let machines = machines.chain(relayed.map(|it| (it, relays::CODE)));
        let recreated = self.recreated();
        let names = recreated.iter().map(|it| (it.to_string(), Recreated::CODE));
        let volumes = limits.chain(names);
        let (warnings, warning_codes) =
            security.chain(hosts).chain(machines).chain(volumes).unzip();
        StatusReport {
            cluster_id: Some(cluster.to_string()),
            health: status.map_or(Verdict::Unavailable, |it| it.health),
            why,
            codes: reasons.iter().map(HealthReason::code).collect(),
            hints: reasons.iter().map(|it| hint(it, &self.hosts)).collect(),
            master: status.map(|it| it.master),
            feature_level: status.map(|it| LevelSummary::new(&it.level)),
            master_group: MasterGroup {
                members: status.map_or_else(Vec::new, |it| it.mrg.members.clone()),
                leader: status.map(|it| it.mrg.leader),
            },
            nodes: self.node_rows(),
            moves: status.map_or_else(Vec::new, |it| it.moves.iter().map(MoveRow::new).collect()),
            regions,
            tolerance: ToleranceReport::new(&self.tolerance),
            relayed: relays::rows(&self.tolerance),
            erasure: self.blocks.summary(),
            security: self.security.summary(),
            warnings,
            warning_codes,
            host_problems: self.hosts.problems(),
            mount_problems: self.mounts.problems(),
            write_losses: self.mounts.losses(),
            volumes: self.volume_rows(),
            space: listing.and_then(volume::Listing::space),
            limit_warnings,
            recreated,
            mirrors: self.mirrors.rows(),
            backups: self.backups.rows(),
        }
    }

    fn recreated(&self) -> Vec<Recreated> {
        let listing = self.volumes.as_ref();
        listing.map_or_else(Vec::new, |it| Recreated::find(&it.volumes))
    }

    fn volume_rows(&self) -> Option<Vec<volume::VolumeRow>> {
        let mut rows = self.volumes.as_ref()?.rows();
        for row in &mut rows {
            row.placement = self.placement.row(row.id);
        }
        Some(rows)
    }

    fn node_rows(&self) -> Vec<NodeRow> {
        let mut rows = match &self.known {
            ClusterView::Cluster(status) => status.nodes.iter().map(NodeRow::new).collect(),
            ClusterView::Headless(left) => NodeRow::without_master(left),
        };
        for row in &mut rows {
            row.host = row.id.and_then(|id| self.hosts.name(id)).map(Into::into);
            row.installation = row.id.and_then(|id| self.hosts.installation_name(id));
            row.tags = row.id.and_then(|id| self.placement.tags(id));
            row.encrypted = row.tags.as_ref().map(|it| it.contains(ENCRYPTED));
            row.copy_only = row.id.and_then(|id| self.placement.is_copy_only(id));
            row.shards = row.id.and_then(|id| self.blocks.shards_on(id));
        }
        rows
    }

    pub(crate) fn to_text(&self) -> String {
        let listing = self.volumes.as_ref();
        let volumes = listing.map_or_else(Vec::new, volume::Listing::rows);
        [
            nodes_text(&self.known, &self.reasons, &self.hosts, &self.placement),
            self.mounts.to_text(),
            tolerance_text(&self.tolerance),
            listing.map_or_else(String::new, volume::status_text),
            self.recreated()
                .iter()
                .map(|it| it.to_text(&self.hosts.advisor))
                .collect(),
            self.blocks
                .to_text(!self.tolerance.unreplicated().is_empty()),
            self.security.to_text(),
            self.hosts.to_text(),
            self.mirrors.to_text(),
            self.backups.to_text(&volumes),
        ]
        .concat()
    }
}

/// The status when no cluster was found: the usual keys, with the error as the reason.
fn not_found_json(error: &FindError, advisor: &Advisor) -> Value {
    let empty = Observation::unreachable(ClusterId::default(), Vec::new(), Hosts::default());
    let report = StatusReport {
        cluster_id: match error {
            FindError::Lost(cluster) | FindError::NoMember { cluster, .. } => {
                Some(cluster.to_string())
            }
            _ => None,
        },
        why: vec![advisor.describe(error)],
        codes: vec!["cluster_not_found"],
        hints: vec![Remedy::of_search(error).and_then(|it| advisor.hint(&it))],
        ..empty.report()
    };
    json!(report)
}

fn nodes_text(
    known: &ClusterView,
    why: &[HealthReason],
    hosts: &Hosts,
    placement: &Placement,
) -> String {
    match known {
        ClusterView::Cluster(status) => cluster_text(status, why, hosts, placement),
        ClusterView::Headless(left) => {
            let mut table = table(&["node", "state", "address", "host"]);
            for (node, state, address) in members(left) {
                let state = match state {
                    NodeState::Alive => "reached",
                    _ => "unreachable",
                };
                let host = node.and_then(|node| hosts.name(node)).unwrap_or_default();
                let node = node.map_or("?".to_owned(), |node| node.to_string());
                table.add_row([node.as_str(), state, address, &escaped(host).to_string()]);
            }
            let mut why = reasons(why, hosts);
            if !left.reachable.is_empty() {
                why += "  without a quorum, `polyfs mount MOUNTPOINT --stale` reads what the running nodes have\n";
            }
            format!("cluster {}: unavailable\n{why}\n{table}", left.cluster)
        }
    }
}

fn tolerance_text(tolerance: &Tolerance) -> String {
    let mut text = format!("\n{}", escaped(&tolerance::summary(tolerance)));
    let machines = tolerance::shared_machines(tolerance);
    for warning in machines.into_iter().chain(relays::warnings(tolerance)) {
        text += &format!("\nwarning: {}", escaped(&warning));
    }
    text
}

fn cluster_text(
    status: &ClusterStatus,
    why: &[HealthReason],
    hosts: &Hosts,
    placement: &Placement,
) -> String {
    let mut headers = vec![
        "node", "state", "address", "host", "zone", "version", "used", "capacity", "replicas",
        "leaders",
    ];
    headers.extend(placement.has_tags().then_some("tags"));
    let mut table = table(&headers);
    for line in &status.nodes {
        let id = if line.id == status.master {
            format!("{} (master)", line.id)
        } else if placement.is_copy_only(line.id) == Some(true) {
            format!("{} (copy-only)", line.id)
        } else {
            line.id.to_string()
        };
        let right = |text: String| Cell::new(text).set_alignment(CellAlignment::Right);
        let mut row = vec![
            Cell::new(id),
            Cell::new(state_name(line.state)),
            Cell::new(&line.address),
            Cell::new(escaped(hosts.name(line.id).unwrap_or_default())),
            Cell::new(escaped(&line.zone)),
            Cell::new(&line.version),
            right(bytes(line.used_bytes)),
            right(bytes(line.capacity_bytes)),
            right(line.replicas.to_string()),
            right(line.leaders.to_string()),
        ];
        let tags = placement.tags(line.id).filter(|_| placement.has_tags());
        row.extend(tags.map(|it| Cell::new(Vec::from_iter(it).join(","))));
        table.add_row(row);
    }
    let members: Vec<String> = status.mrg.members.iter().map(ToString::to_string).collect();
    let regions = &status.regions;
    format!(
        "cluster {}: {}\n{}\n{table}\n\nmaster group: {}\nfeature level: {}\nregions: {} metadata, {} data; {} groups under-replicated, {} unavailable{}{}",
        status.cluster_id,
        health_name(status.health),
        reasons(why, hosts),
        members.join(", "),
        level_text(&status.level),
        regions.meta,
        regions.data,
        regions.under_replicated,
        regions.unavailable,
        moves_text(&status.moves),
        String::from_iter(
            status
                .nodes
                .iter()
                .filter_map(|it| space_warning(it, hosts))
        ),
    )
}

/// A line for a node that has used 90% of its space, which is earlier than the master reports it as nearly full.
fn space_warning(line: &NodeLine, hosts: &Hosts) -> Option<String> {
    let settings = hosts.advisor.space_settings(hosts.installation(line.id));
    let free = line.capacity_bytes.saturating_sub(line.used_bytes);
    (free < line.capacity_bytes / 10).then(|| {
        format!(
            "\nwarning: node {} has only {} left for files; delete files, free space on its disk, add a node, or change its {settings}",
            line.id,
            bytes(free)
        )
    })
}

fn level_text(level: &LevelStatus) -> String {
    let (current, newest) = (level.current, level.newest);
    let nodes: Vec<String> = level.held_back_by.iter().map(ToString::to_string).collect();
    match nodes.is_empty() {
        true if waits_for_mounts(level) => format!("{current} of {newest}, waiting for mounts"),
        true => current.to_string(),
        false => format!("{current} of {newest}, held back by {}", nodes.join(", ")),
    }
}

/// Empty if there are no moves.
fn moves_text(moves: &[MoveLine]) -> String {
    let Some(longest) = moves.iter().map(|line| line.seconds_left).max() else {
        return String::new();
    };
    let mut table = table(&["group", "from", "to", "why", "left", "time"]);
    for line in moves.iter().take(MOVES_LISTED_MAX) {
        table.add_row([
            line.group.to_string(),
            line.from.map_or("-".to_owned(), |node| node.to_string()),
            line.to.to_string(),
            cause_name(line.why).to_owned(),
            bytes(line.bytes_left),
            format!("{} s", line.seconds_left),
        ]);
    }
    let left = bytes(moves.iter().map(|line| line.bytes_left).sum());
    let count = moves.len();
    format!("\nmoves: {count} in progress, {left} and about {longest} s left\n\n{table}")
}

/// The fix for this kind of installation. A reason's own text names the commands of a native one.
fn hint(reason: &HealthReason, hosts: &Hosts) -> Option<String> {
    hosts.advisor.hint(&match reason {
        HealthReason::NodesUnreachable { .. } => Remedy::StartNodes,
        HealthReason::RecoveryHint => Remedy::Recover,
        HealthReason::ReplicasDiverged { .. } => Remedy::StopRestoredNode,
        HealthReason::ReplicasSetAside { .. } => Remedy::SalvageSetAside,
        _ => return None,
    })
}

fn reasons(reasons: &[HealthReason], hosts: &Hosts) -> String {
    let mut text = String::new();
    for reason in reasons {
        text += &format!("  {}\n", escaped(&reason.to_string()));
        if let Some(hint) = hint(reason, hosts) {
            text += &format!("    {}\n", escaped(&hint));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use polyfs_master::entry::Why;
    use polyfs_schema::host::Installation;
    use polyfs_schema::ids::{GroupId, NodeId};
    use polyfs_schema::level::Level;

    #[test]
    fn who_holds_the_level_back_is_named() {
        let level = LevelStatus {
            current: Level(1),
            newest: Level(2),
            held_back_by: vec![NodeId(2), NodeId(3)],
        };
        assert_eq!(level_text(&level), "1 of 2, held back by n2, n3");
        assert_eq!(
            json!(LevelSummary::new(&level))["held_back_by"],
            json!([2, 3])
        );
        let level = LevelStatus {
            held_back_by: Vec::new(),
            ..level
        };
        assert_eq!(level_text(&level), "1 of 2, waiting for mounts");
        assert_eq!(
            json!(LevelSummary::new(&level))["waiting_for_mounts"],
            json!(true)
        );
    }

    #[test]
    fn moves_are_summed_up_and_only_the_first_are_listed() {
        assert_eq!(moves_text(&[]), "");
        let line = |number| MoveLine {
            group: GroupId(number),
            from: Some(NodeId(1)),
            to: NodeId(4),
            why: Why::Drain,
            bytes_left: 1 << 20,
            seconds_left: number,
        };
        let text = moves_text(&(1..=20).map(line).collect::<Vec<_>>());
        assert!(
            text.contains("20 in progress, 20 MiB and about 20 s left"),
            "{text}"
        );
        assert_eq!(text.matches("drain").count(), MOVES_LISTED_MAX, "{text}");
    }

    #[test]
    fn the_json_has_the_commands_of_the_installation() {
        let installation = Installation::Kubernetes {
            dir: "/d".into(),
            namespace: "polyfs".into(),
        };
        let advisor = Advisor {
            local: installation.clone(),
            nodes: installation,
            ..Advisor::default()
        };
        let error = FindError::NoCluster(vec!["w".into()]);
        let json = not_found_json(&error, &advisor);
        assert_eq!(json["why"], json!(["the waypoints w know of no cluster"]));
        assert!(json["hints"][0].to_string().contains("kubectl"), "{json}");
        let json = not_found_json(&error, &Advisor::default());
        assert_eq!(json["why"], json!([error.to_string()]));
        assert_eq!(json["hints"], json!([null]));

        let known = ClusterView::Headless(Headless {
            cluster: ClusterId(7),
            reachable: [(NodeId(1), "a:1".to_owned())].into(),
            unreachable: [(NodeId(2), "b:1".to_owned())].into(),
            nobody_at: Vec::new(),
            unled: Default::default(),
        });
        let json = json!(Observation::new(known, Hosts::new(Vec::new(), advisor)).report());
        assert_eq!(json["codes"][2], "recovery_hint");
        let hint = json["hints"][2].to_string();
        assert!(hint.contains("sudo /d/polyfs kubernetes recover"), "{json}");
        assert_eq!(json["hints"][0], Value::Null);
    }

    #[test]
    fn a_cluster_without_a_master_is_unavailable_and_says_why() {
        let left = Headless {
            cluster: ClusterId(7),
            reachable: [(NodeId(1), "a:1".to_owned())].into(),
            unreachable: [(NodeId(2), "b:1".to_owned())].into(),
            nobody_at: vec!["c:1".to_owned()],
            unled: [GroupId(0), GroupId(3)].into(),
        };
        let observed = Observation::new(ClusterView::Headless(left), Hosts::default());
        let json = json!(observed.report());
        assert_eq!(json["health"], "unavailable");
        let codes = [
            "master_unreachable",
            "nodes_unreachable",
            "leaderless_regions",
            "recovery_hint",
        ];
        assert_eq!(json["codes"], json!(codes));
        assert_eq!(json["nodes"].as_array().map(Vec::len), Some(3));
        assert!(
            json["why"][0]
                .as_str()
                .is_some_and(|why| why.contains("1 of 3")),
            "{json}"
        );
        let text = observed.to_text();
        assert!(
            text.contains("n2 at b:1, c:1;") && text.contains("unreachable"),
            "{text}"
        );
    }
}
