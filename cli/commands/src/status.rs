//! `polyfs status`: a cluster's health and problems, as text or JSON.

pub(crate) mod backups;
pub(crate) mod erasure;
pub(crate) mod facts;
pub(crate) mod mirrors;
pub(crate) mod mounts;
pub(crate) mod observer;
mod relays;
pub(crate) mod report;

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::time::Duration;

use comfy_table::{Cell, CellAlignment};
use polyfs_access::status::{ClusterView, Headless};
use polyfs_access::tolerance::Depth;
use polyfs_cli_support::format::{bytes, counted, table};
use polyfs_cli_support::output;
use polyfs_command_line::{CommonOptions, Status};
use polyfs_master::controller::health::Verdict;
use polyfs_master::status::{ClusterStatus, LevelStatus, MoveLine, NodeState};
use polyfs_net::find::FindError;
use polyfs_schema::escape::escaped;
use serde_json::json;

use self::facts::Facts;
use self::report::{StatusReport, cause_name, members, state_name, waits_for_mounts};
use crate::cluster::hosts::Hosts;
use crate::cluster::{self, tolerance};
use crate::problems::health::headline;
use crate::problems::{Problem, Severity};
use crate::terminal::outcome::{self, health_name};
use crate::volume::Listing;
use crate::volume::status::status_text;

/// The refresh interval of `--watch`.
const WATCH_EVERY: Duration = Duration::from_secs(1);
/// The most moves, and the most problems with one code, that the text lists.
const LISTED_MAX: usize = 12;

/// Exits with 1 if the cluster is unavailable. With `--check`, the codes are those of a Nagios plugin.
pub(crate) fn run(options: &Status) -> anyhow::Result<ExitCode> {
    let common = &options.common;
    if options.watch {
        return cluster::block_on(watch(common)).map(|()| ExitCode::SUCCESS);
    }
    let depth = if options.check {
        Depth::Normal
    } else {
        Depth::Quick
    };
    let facts = cluster::block_on(async { Ok(Facts::find(&common.cluster, depth).await) })?;
    let report = StatusReport::new(&facts);
    let is_unavailable = report.health == Verdict::Unavailable;
    match facts.error {
        Some(FindError::NobodyToAsk) if options.check => {
            Err(output::usage(FindError::NobodyToAsk.to_string()))
        }
        _ if options.check => {
            let (code, verdict) = match report.problems.first() {
                None if !is_unavailable => (0, "OK"),
                Some(worst) if !is_unavailable && worst.severity == Severity::Warning => {
                    (1, "WARNING")
                }
                _ => (2, "CRITICAL"),
            };
            let count = counted(report.problems.len(), "problem", "problems");
            let text = format!(
                "{verdict}: {count}. {}{}",
                headline(&facts),
                problems_text(&report.problems)
            );
            outcome::print(common, &json!(report), &text).map(|()| code.into())
        }
        // If the waypoints know the cluster, it has a status.
        None | Some(FindError::NoMember { .. }) => {
            outcome::print(common, &json!(report), &to_text(&facts, &report))?;
            Ok(u8::from(is_unavailable).into())
        }
        Some(error) => {
            if common.json {
                output::print(&format!("{:#}", json!(report)))?;
            }
            Err(error.into())
        }
    }
}

/// Ends when stdout is closed.
async fn watch(options: &CommonOptions) -> anyhow::Result<()> {
    let access = match cluster::reach(&options.cluster).await {
        Err(error) if options.json => {
            let facts = Facts::of_error(error.clone(), Hosts::local());
            output::print(&json!(StatusReport::new(&facts)).to_string())?;
            return Err(error.into());
        }
        access => access?,
    };
    loop {
        let facts = Facts::gather(&access, &options.cluster.waypoint, Depth::Quick).await;
        let report = StatusReport::new(&facts);
        let is_read = match (options.json, std::io::stdout().is_terminal()) {
            (true, _) => output::print_to_reader(&json!(report).to_string()),
            (false, true) => output::redraw(&to_text(&facts, &report)),
            (false, false) => output::print_to_reader(&(to_text(&facts, &report) + "\n")),
        };
        if !is_read? {
            return Ok(());
        }
        tokio::time::sleep(WATCH_EVERY).await;
    }
}

pub(crate) fn to_text(facts: &Facts, report: &StatusReport) -> String {
    let listing = facts.volumes.as_ref();
    let (cluster, nodes) = match &facts.known {
        ClusterView::Cluster(status) => (status.cluster_id, cluster_text(status, facts)),
        ClusterView::Headless(left) => (left.cluster, headless_text(left, &facts.hosts)),
    };
    [
        format!(
            "cluster {cluster}: {}\n{}",
            health_name(report.health),
            headline(facts)
        ),
        problems_text(&report.problems),
        format!("\n\n{nodes}"),
        facts.mounts.to_text(),
        format!("\n{}", escaped(&tolerance::summary(&facts.tolerance))),
        listing.map_or_else(String::new, status_text),
        facts
            .blocks
            .to_text(!facts.tolerance.unreplicated().is_empty()),
        facts.mirrors.to_text(),
        facts
            .backups
            .to_text(&listing.map_or_else(Vec::new, Listing::rows)),
    ]
    .concat()
}

/// Each problem after a newline.
fn problems_text(problems: &[Problem]) -> String {
    let (mut text, mut counts) = (String::new(), BTreeMap::<_, usize>::new());
    for problem in problems {
        let count = counts.entry(problem.code).or_default();
        *count += 1;
        match (*count).saturating_sub(LISTED_MAX) {
            0 => text += &format!("\n{problem}"),
            1 => text += "\n(`polyfs doctor` lists more of this kind)",
            _ => {}
        }
    }
    text
}

fn headless_text(left: &Headless, hosts: &Hosts) -> String {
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
    match left.reachable.is_empty() {
        true => table.to_string(),
        false => format!(
            "{table}\n\nwithout a quorum, `polyfs mount MOUNTPOINT --stale` reads what the running nodes have"
        ),
    }
}

fn cluster_text(
    status: &ClusterStatus,
    Facts {
        hosts, placement, ..
    }: &Facts,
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
        } else if placement.is_witness(line.id) == Some(true) {
            format!("{} (witness)", line.id)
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
            // A new master knows nothing of a node that is down.
            right(match line.version.is_empty() && line.used_bytes == 0 {
                true => "?".into(),
                false => bytes(line.used_bytes),
            }),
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
        "{table}\n\nmaster group: {}\nfeature level: {}\nregions: {} metadata, {} data; {} under-replicated, {} unavailable{}",
        members.join(", "),
        level_text(&status.level),
        regions.meta,
        regions.data,
        counted(regions.under_replicated, "group", "groups"),
        regions.unavailable,
        moves_text(&status.moves),
    )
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
    for line in moves.iter().take(LISTED_MAX) {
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

#[cfg(test)]
mod tests {
    use super::report::LevelSummary;
    use super::*;
    use polyfs_master::entry::Why;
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
        assert_eq!(text.matches("drain").count(), LISTED_MAX, "{text}");
    }
}
