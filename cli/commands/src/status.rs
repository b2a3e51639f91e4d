//! `polyfs status`: how a cluster is doing, for people and for programs.
//!
//! Owns both presentations and the exit code: 0 when it is served, 1 when it is not. The verdict is the master's.

use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::time::Duration;

use comfy_table::{Cell, CellAlignment};
use polyfs_access::status::{Headless, Known, look};
use polyfs_args::{CommonOptions, Status};
use polyfs_cli_support::format::{bytes, table};
use polyfs_cli_support::output;
use polyfs_master::controller::health::Verdict;
use polyfs_master::entry::Why;
use polyfs_master::status::{ClusterStatus, LevelStatus, MoveLine, NodeLine, NodeState};
use polyfs_net::find::FindError;
use polyfs_schema::escape::escaped;
use polyfs_schema::ids::NodeId;
use polyfs_schema::messages::HealthReason;
use serde_json::{Value, json};

use crate::advice::{Advisor, Remedy};
use crate::backup_status::Backups;
use crate::erasure::SealedBlocks;
use crate::hosts::Hosts;
use crate::mirror_status::Mirrors;
use crate::secure::Survey;
use crate::{cluster, volume};

/// Between two looks of `--watch`.
const WATCH_EVERY: Duration = Duration::from_secs(1);
/// Moves that people are shown one by one.
const MOVES_LISTED_MAX: usize = 12;

/// Asks and prints, once or again and again.
pub(crate) fn run(options: &Status) -> anyhow::Result<ExitCode> {
    match options.watch {
        true => cluster::block_on(watch(&options.common)).map(|()| ExitCode::SUCCESS),
        false => once(&options.common),
    }
}

/// Ends when nobody reads it any more.
async fn watch(options: &CommonOptions) -> anyhow::Result<()> {
    let access = match cluster::reach(&options.cluster).await {
        Err(error) if options.json => {
            output::print(&not_found_json(&error, &Advisor::local()).to_string())?;
            return Err(error.into());
        }
        access => access?,
    };
    loop {
        let (known, volumes) = look_with_volumes(&access).await;
        let survey = Survey::of(&access, &known).await;
        let blocks = SealedBlocks::fetch(&access, &known).await;
        let mirrors = Mirrors::fetch(&access, &known).await;
        let backups = Backups::fetch(&access, &known).await;
        let hosts = Hosts::fetch(&access, &known).await;
        let status = blocks.annotate(present(&known, volumes.as_ref(), &hosts));
        let (json, text) =
            backups.annotate(mirrors.annotate(hosts.annotate(survey.annotate(status))));
        let is_read = match (options.json, std::io::stdout().is_terminal()) {
            (true, _) => output::print_to_reader(&json.to_string()),
            (false, true) => output::redraw(&text),
            (false, false) => output::print_to_reader(&format!("{text}\n")),
        };
        if !is_read? {
            return Ok(());
        }
        tokio::time::sleep(WATCH_EVERY).await;
    }
}

fn once(options: &CommonOptions) -> anyhow::Result<ExitCode> {
    let mut survey = Survey::default();
    let mut blocks = SealedBlocks::default();
    let mut mirrors = Mirrors::default();
    let mut hosts = Hosts::local();
    let mut backups = Backups::default();
    let (known, volumes) = cluster::block_on(async {
        match cluster::reach(&options.cluster).await {
            Ok(access) => {
                let (known, volumes) = look_with_volumes(&access).await;
                survey = Survey::of(&access, &known).await;
                blocks = SealedBlocks::fetch(&access, &known).await;
                mirrors = Mirrors::fetch(&access, &known).await;
                hosts = Hosts::fetch(&access, &known).await;
                backups = Backups::fetch(&access, &known).await;
                Ok((known, volumes))
            }
            // The waypoints know the cluster, and none of it is left: that is an answer.
            Err(FindError::NoMember { cluster, addresses }) => Ok((
                Known::Headless(Headless {
                    cluster,
                    reachable: Default::default(),
                    unreachable: Default::default(),
                    nobody_at: addresses,
                    unled: Default::default(),
                }),
                None,
            )),
            Err(error) => {
                if options.json {
                    output::print(&format!("{:#}", not_found_json(&error, &Advisor::local())))?;
                }
                Err(error.into())
            }
        }
    })?;
    let status = blocks.annotate(present(&known, volumes.as_ref(), &hosts));
    let (json, text) = backups.annotate(mirrors.annotate(hosts.annotate(survey.annotate(status))));
    let text = if options.json {
        format!("{json:#}")
    } else {
        text
    };
    output::print(&text)?;
    Ok(match &known {
        Known::Cluster(status) if status.health != Verdict::Unavailable => ExitCode::SUCCESS,
        Known::Cluster(_) | Known::Headless(_) => ExitCode::FAILURE,
    })
}

/// The volumes are left out if they would delay the status, as they do just after a failover.
pub(crate) async fn look_with_volumes(
    access: &cluster::ClusterAccess,
) -> (Known, Option<volume::Listing>) {
    let known = look(access).await;
    if matches!(known, Known::Headless(_)) {
        return (known, None);
    }
    let timeout = access.links().deadline(polyfs_schema::limits::CLIENT_RETRY);
    let listed = tokio::time::timeout(timeout, volume::Listing::fetch(access)).await;
    (known, listed.ok().and_then(Result::ok))
}

/// The status as JSON and as text.
pub(crate) fn present(
    known: &Known,
    volumes: Option<&volume::Listing>,
    hosts: &Hosts,
) -> (Value, String) {
    let mut json = to_json(known);
    for node in json["nodes"].as_array_mut().into_iter().flatten() {
        node["host"] = json!(node["id"].as_u64().and_then(|id| hosts.name(NodeId(id))));
    }
    let reasons = known.reasons();
    json["hints"] = reasons.iter().map(|it| json!(hint(it, hosts))).collect();
    json["volumes"] = volumes.map_or(Value::Null, volume::Listing::to_json);
    (
        json,
        for_people(known, hosts) + &volume::status_text(volumes.map_or(&[], |it| &it.volumes)),
    )
}

const fn word(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Ok => "ok",
        Verdict::Degraded => "degraded",
        Verdict::Unavailable => "unavailable",
    }
}

const fn state(state: NodeState) -> &'static str {
    match state {
        NodeState::Alive => "alive",
        NodeState::Silent => "silent",
        NodeState::Dead => "dead",
        NodeState::Draining => "draining",
        NodeState::Stalled => "stalled",
    }
}

const fn reason(why: Why) -> &'static str {
    match why {
        Why::Growth => "growth",
        Why::Repair => "repair",
        Why::Drain => "drain",
        Why::Zone => "zone",
        Why::Full => "full",
        Why::Balance => "balance",
    }
}

fn move_json(line: &MoveLine) -> Value {
    json!({
        "group": line.group.0,
        "from": line.from.map(|node| node.0),
        "to": line.to.0,
        "why": reason(line.why),
        "bytes_left": line.bytes_left,
        "seconds_left": line.seconds_left,
    })
}

/// Whether every node supports a higher level. The master names the mounts that do not among its reasons.
fn waits_for_mounts(level: &LevelStatus) -> bool {
    level.current < level.newest && level.held_back_by.is_empty()
}

fn level_json(level: &LevelStatus) -> Value {
    let held_back_by: Vec<u64> = level.held_back_by.iter().map(|node| node.0).collect();
    json!({
        "current": level.current.0,
        "newest": level.newest.0,
        "held_back_by": held_back_by,
        "waiting_for_mounts": waits_for_mounts(level),
    })
}

fn to_json(known: &Known) -> Value {
    match known {
        Known::Cluster(status) => cluster_json(status),
        Known::Headless(left) => headless_json(left),
    }
}

fn cluster_json(status: &ClusterStatus) -> Value {
    let members: Vec<u64> = status.mrg.members.iter().map(|node| node.0).collect();
    let node = |line: &NodeLine| {
        json!({
            "id": line.id.0,
            "address": line.address,
            "zone": line.zone,
            "state": state(line.state),
            "version": line.version,
            "used_bytes": line.used_bytes,
            "capacity_bytes": line.capacity_bytes,
            "replicas": line.replicas,
            "leaders": line.leaders,
        })
    };
    json!({
        "cluster_id": status.cluster_id.to_string(),
        "health": word(status.health),
        "why": status.why,
        "codes": codes(&status.reasons()),
        "master": status.master.0,
        "feature_level": level_json(&status.level),
        "mrg": { "members": members, "leader": status.mrg.leader.0 },
        "nodes": status.nodes.iter().map(node).collect::<Vec<_>>(),
        "moves": status.moves.iter().map(move_json).collect::<Vec<_>>(),
        "regions": {
            "meta": status.regions.meta,
            "data": status.regions.data,
            "under_replicated": status.regions.under_replicated,
            "unavailable": status.regions.unavailable,
        },
    })
}

fn headless_json(left: &Headless) -> Value {
    let node = |(id, state, address): (Option<NodeId>, &str, &str)| {
        json!({
            "id": id.map(|id| id.0),
            "address": address,
            "zone": "",
            "state": if state == REACHED { "alive" } else { "silent" },
            "version": "",
            "used_bytes": 0,
            "capacity_bytes": 0,
            "replicas": 0,
            "leaders": 0,
        })
    };
    let nodes: Vec<Value> = lines(left).map(node).collect();
    json!({
        "cluster_id": left.cluster.to_string(),
        "health": "unavailable",
        "why": left.why(),
        "codes": codes(&left.reasons()),
        "master": null,
        "feature_level": null,
        "mrg": { "members": [], "leader": null },
        "nodes": nodes,
        "moves": [],
        "regions": {
            "meta": 0,
            "data": 0,
            "under_replicated": 0,
            "unavailable": left.unled.len(),
        },
    })
}

/// The status when no cluster was found: the usual keys, with the error as the reason.
fn not_found_json(error: &FindError, advisor: &Advisor) -> Value {
    let mut status = headless_json(&Headless {
        cluster: Default::default(),
        reachable: Default::default(),
        unreachable: Default::default(),
        nobody_at: Vec::new(),
        unled: Default::default(),
    });
    status["why"] = json!([advisor.describe(error)]);
    status["hints"] = json!([Remedy::of_search(error).and_then(|it| advisor.hint(&it))]);
    status["codes"] = json!(["cluster_not_found"]);
    status["cluster_id"] = match error {
        FindError::Lost(cluster) | FindError::NoMember { cluster, .. } => {
            json!(cluster.to_string())
        }
        _ => Value::Null,
    };
    status["volumes"] = Value::Null;
    status["mirrors"] = Value::Null;
    status["host_problems"] = json!([]);
    status["backups"] = Value::Null;
    Survey::default().annotate_json(status)
}

const REACHED: &str = "reached";

/// Who is left, and who is not: the number when it is known, whether it answers, and where it should be.
fn lines(left: &Headless) -> impl Iterator<Item = (Option<NodeId>, &'static str, &str)> {
    let here = left.reachable.iter().map(|of| (of, REACHED));
    let gone = left.unreachable.iter().map(|of| (of, "unreachable"));
    let known = here.chain(gone);
    let nobody = left.nobody_at.iter();
    known
        .map(|((id, at), state)| (Some(*id), state, at.as_str()))
        .chain(nobody.map(|at| (None, "unreachable", at.as_str())))
}

fn for_people(known: &Known, hosts: &Hosts) -> String {
    match known {
        Known::Cluster(status) => cluster_text(status, hosts),
        Known::Headless(left) => {
            let mut table = table(&["node", "state", "address", "host"]);
            for (node, state, address) in lines(left) {
                let host = node.and_then(|node| hosts.name(node)).unwrap_or_default();
                let node = node.map_or("?".to_owned(), |node| node.to_string());
                table.add_row([node.as_str(), state, address, &escaped(host).to_string()]);
            }
            let why = reasons(&left.reasons(), hosts);
            format!("cluster {}: unavailable\n{why}\n{table}", left.cluster)
        }
    }
}

fn cluster_text(status: &ClusterStatus, hosts: &Hosts) -> String {
    let mut table = table(&[
        "node", "state", "address", "host", "zone", "version", "used", "capacity", "replicas",
        "leaders",
    ]);
    for line in &status.nodes {
        let id = if line.id == status.master {
            format!("{} (master)", line.id)
        } else {
            line.id.to_string()
        };
        let right = |text: String| Cell::new(text).set_alignment(CellAlignment::Right);
        table.add_row([
            Cell::new(id),
            Cell::new(state(line.state)),
            Cell::new(&line.address),
            Cell::new(escaped(hosts.name(line.id).unwrap_or_default())),
            Cell::new(escaped(&line.zone)),
            Cell::new(&line.version),
            right(bytes(line.used_bytes)),
            right(bytes(line.capacity_bytes)),
            right(line.replicas.to_string()),
            right(line.leaders.to_string()),
        ]);
    }
    let members: Vec<String> = status.mrg.members.iter().map(ToString::to_string).collect();
    let regions = &status.regions;
    format!(
        "cluster {}: {}\n{}\n{table}\n\nmaster group: {}\nfeature level: {}\nregions: {} metadata, {} data; {} groups under-replicated, {} unavailable{}{}",
        status.cluster_id,
        word(status.health),
        reasons(&status.reasons(), hosts),
        members.join(", "),
        level_text(&status.level),
        regions.meta,
        regions.data,
        regions.under_replicated,
        regions.unavailable,
        moves_text(&status.moves),
        String::from_iter(status.nodes.iter().filter_map(space_warning)),
    )
}

/// A line for a node that has used 90% of its space, which is earlier than the master reports it as nearly full.
fn space_warning(line: &NodeLine) -> Option<String> {
    let free = line.capacity_bytes.saturating_sub(line.used_bytes);
    (free < line.capacity_bytes / 10).then(|| {
        format!(
            "\nwarning: node {} has only {} left for files; delete files, free space on its disk, add a node, or change its --headroom or --capacity (POLYFS_HEADROOM or POLYFS_CAPACITY in Docker or Kubernetes)",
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

/// Nothing when nothing moves.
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
            reason(line.why).to_owned(),
            bytes(line.bytes_left),
            format!("{} s", line.seconds_left),
        ]);
    }
    let left = bytes(moves.iter().map(|line| line.bytes_left).sum());
    let count = moves.len();
    format!("\nmoves: {count} in progress, {left} and about {longest} s left\n\n{table}")
}

fn codes(reasons: &[HealthReason]) -> Vec<&'static str> {
    reasons.iter().map(HealthReason::code).collect()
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
    use polyfs_schema::host::Installation;
    use polyfs_schema::ids::{ClusterId, GroupId};
    use polyfs_schema::level::Level;

    #[test]
    fn who_holds_the_level_back_is_named() {
        let level = LevelStatus {
            current: Level(1),
            newest: Level(2),
            held_back_by: vec![NodeId(2), NodeId(3)],
        };
        assert_eq!(level_text(&level), "1 of 2, held back by n2, n3");
        assert_eq!(level_json(&level)["held_back_by"], json!([2, 3]));
        let level = LevelStatus {
            held_back_by: Vec::new(),
            ..level
        };
        assert_eq!(level_text(&level), "1 of 2, waiting for mounts");
        assert_eq!(level_json(&level)["waiting_for_mounts"], json!(true));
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
        };
        let error = FindError::NoCluster(vec!["w".into()]);
        let json = not_found_json(&error, &advisor);
        assert_eq!(json["why"], json!(["the waypoints w know of no cluster"]));
        assert!(json["hints"][0].to_string().contains("kubectl"), "{json}");
        let json = not_found_json(&error, &Advisor::default());
        assert_eq!(json["why"], json!([error.to_string()]));
        assert_eq!(json["hints"], json!([null]));

        let known = Known::Headless(Headless {
            cluster: ClusterId(7),
            reachable: [(NodeId(1), "a:1".to_owned())].into(),
            unreachable: [(NodeId(2), "b:1".to_owned())].into(),
            nobody_at: Vec::new(),
            unled: Default::default(),
        });
        let (json, _) = present(&known, None, &Hosts::new(Vec::new(), advisor));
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
        let json = to_json(&Known::Headless(left.clone()));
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
        let text = for_people(&Known::Headless(left), &Hosts::default());
        assert!(
            text.contains("n2 at b:1, c:1;") && text.contains("unreachable"),
            "{text}"
        );
    }
}
