//! `polyfs scrub`: every node verifies its checksums, then the replicas of each group are compared.
//!
//! The exit code is 1 if anything is damaged, has diverged, or was not checked.

mod shards;

use std::process::ExitCode;

use anyhow::bail;
use indicatif::{HumanBytes, ProgressBar};
use polyfs_access::placement;
use polyfs_access::scrub::{self, Comparison, Divergence, Scrubs};
use polyfs_access::status::{self, ClusterView};
use polyfs_access::volume::erasure;
use polyfs_cli_support::{output, progress};
use polyfs_command_line::CommonOptions;
use polyfs_connect::checks;
use polyfs_schema::ids::{GroupId, NodeId};
use serde_json::{Value, json};

use self::shards::ShardFindings;
use crate::cluster;

const CLEAN: &str = "all is well";

/// Scrubs and prints.
pub(crate) fn run(options: &CommonOptions) -> anyhow::Result<ExitCode> {
    let bar = progress::start("scrubbing", "{pos}/{len} replicas {eta}", options.json);
    let mut shards = ShardFindings::default();
    let scrubs = cluster::block_on(async {
        let access = cluster::reach(&options.cluster).await?;
        let ClusterView::Cluster(cluster) = status::look(&access).await else {
            bail!("cannot reach the master to list the nodes; see polyfs status");
        };
        let sealed = erasure::status(&access).await?;
        let may_hold_shards = |node| {
            sealed
                .as_ref()
                .is_some_and(|it| it.shards_on(node) > 0 || it.unreported_regions > 0)
        };
        let holders = cluster
            .nodes
            .iter()
            .filter(|node| node.replicas > 0 || may_hold_shards(node.id));
        let running = status::running_nodes(&access, &cluster).await;
        let (nodes, down): (Vec<_>, Vec<_>) = holders
            .map(|node| node.id)
            .partition(|node| running.contains(node));
        // The scrub starts the repair of missing shards, so they are listed first.
        if sealed.is_some() {
            shards.collect(&access).await;
        }
        let mut scrubs = scrub::run(&access, &nodes, &|scrubs| show(&bar, scrubs)).await;
        scrubs.extend(down.into_iter().map(|node| (node, None)));
        if sealed.is_some() {
            shards.collect(&access).await;
            let finished = scrubs.iter().filter(|(_, status)| status.is_some());
            let finished = Vec::from_iter(finished.map(|(node, _)| *node));
            shards.count(&access, &finished).await;
        }
        bar.finish_and_clear();
        let bar = progress::start(
            "comparing replicas",
            "{pos}/{len} groups {eta}",
            options.json,
        );
        bar.set_length((1 + cluster.regions.meta + cluster.regions.data) as u64);
        let show = |done| bar.set_position(done as u64);
        let mut comparison = checks::compare_replicas(&access, &cluster, &show).await;
        let outages = placement::outages(&access).await;
        let unavailable = Vec::from_iter(outages.into_values().map(|it| it.volume));
        let reason = |name| format!("the data of volume {name} is unavailable");
        comparison.unchecked.extend(unavailable.iter().map(reason));
        Ok((scrubs, comparison, unavailable))
    });
    bar.finish_and_clear();
    let (scrubs, comparison, unavailable) = scrubs?;
    let text = if options.json {
        let mut json = report_json(&scrubs, &comparison, &shards);
        json["unchecked_volumes"] = unavailable.into();
        format!("{json:#}")
    } else {
        shards.annotate_text(report_text(&scrubs, &comparison))
    };
    output::print(&text)?;
    Ok(if passes(&scrubs, &comparison) && shards.is_clean() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn bytes(scrubs: &Scrubs) -> u64 {
    scrubs.values().flatten().map(|node| node.bytes).sum()
}

fn is_clean(scrubs: &Scrubs) -> bool {
    scrubs
        .values()
        .all(|node| node.as_ref().is_some_and(|node| node.damaged.is_empty()))
}

fn passes(scrubs: &Scrubs, comparison: &Comparison) -> bool {
    is_clean(scrubs) && comparison.is_clean()
}

fn show(bar: &ProgressBar, scrubs: &Scrubs) {
    let nodes = || scrubs.values().flatten();
    let total = nodes()
        .map(|node| node.replicas.max(node.replicas_done))
        .sum();
    // A bar of length zero is drawn full.
    if total > 0 {
        bar.set_length(total);
    }
    bar.set_position(nodes().map(|node| node.replicas_done).sum());
    bar.set_message(format!("{} read", HumanBytes(bytes(scrubs))));
}

fn report_json(scrubs: &Scrubs, comparison: &Comparison, shards: &ShardFindings) -> Value {
    let (mut damaged, mut unread) = (Vec::new(), Vec::new());
    for (node, status) in scrubs {
        let Some(status) = status else {
            unread.push(node.0);
            continue;
        };
        let found = status.damaged.iter();
        damaged.extend(
            found.map(|(group, what)| json!({ "node": node.0, "group": group.0, "what": what })),
        );
    }
    let ids = |nodes: &Vec<NodeId>| nodes.iter().map(|node| node.0).collect::<Value>();
    let diverged = comparison.diverged.iter().map(|(group, it)| {
        let sides: Value = it.sides.iter().map(ids).collect();
        let set_aside = ids(&it.set_aside);
        json!({ "group": group.0, "index": it.index, "sides": sides, "set_aside": set_aside })
    });
    let bad_shards = shards.bad_shards().into_iter();
    let bad_shards = bad_shards.map(|(node, shards)| json!({ "node": node.0, "shards": shards }));
    json!({
        "clean": passes(scrubs, comparison) && shards.is_clean(),
        "bytes": bytes(scrubs),
        "damaged": damaged,
        "unread_nodes": unread,
        "equal_groups": comparison.equal.len(),
        "diverged": diverged.collect::<Value>(),
        "not_compared": comparison.unchecked,
        "damaged_shards": bad_shards.collect::<Value>(),
        "lost_blocks": shards.lost.len(),
        "shards_not_checked": shards.error,
    })
}

fn report_text(scrubs: &Scrubs, comparison: &Comparison) -> String {
    if comparison.is_clean() {
        return checksum_text(scrubs);
    }
    let mut text = node_findings(scrubs);
    for (group, divergence) in &comparison.diverged {
        text += &divergence_text(*group, divergence);
    }
    for why in &comparison.unchecked {
        text += &format!("not compared: {why}\n");
    }
    let end = match comparison.diverged.is_empty() {
        true if passes(scrubs, comparison) => "all checksums match; replicas were not compared",
        true => "the check is incomplete; see `polyfs status`, then run it again",
        false => "replicas have diverged; see `polyfs status`",
    };
    text + &format!("read {}: {end}", HumanBytes(bytes(scrubs)))
}

fn divergence_text(group: GroupId, divergence: &Divergence) -> String {
    let names = |nodes: &Vec<NodeId>| {
        nodes
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(", ")
    };
    let sides: Vec<String> = divergence.sides.iter().map(names).collect();
    let (index, sides) = (divergence.index, sides.join(" versus "));
    let action = match divergence.set_aside.is_empty() {
        true => "none was set aside, which takes a quorum of equal replicas".to_owned(),
        false => format!("set aside on {}", names(&divergence.set_aside)),
    };
    format!("the replicas of {group} differ at index {index} ({sides}): {action}\n")
}

fn node_findings(scrubs: &Scrubs) -> String {
    let mut text = String::new();
    for (node, status) in scrubs {
        let Some(status) = status else {
            text += &format!("node {node} is unreachable: its replicas were not read\n");
            continue;
        };
        for (group, what) in &status.damaged {
            text += &format!("the replica of {group} on node {node} is damaged: {what}\n");
        }
    }
    text
}

fn checksum_text(scrubs: &Scrubs) -> String {
    let text = node_findings(scrubs);
    let is_damaged = scrubs
        .values()
        .flatten()
        .any(|node| !node.damaged.is_empty());
    let end = match (is_damaged, is_clean(scrubs)) {
        (true, _) => {
            "damaged replicas are repaired or replaced from their peers, if they have any; see polyfs status"
        }
        (false, true) => CLEAN,
        (false, false) => "run it again when all nodes are reachable",
    };
    text + &format!("read {}: {end}", HumanBytes(bytes(scrubs)))
}

#[cfg(test)]
mod tests {
    use polyfs_schema::scrub::ScrubStatus;

    use super::*;

    fn to_json(scrubs: &Scrubs) -> Value {
        report_json(scrubs, &Comparison::default(), &ShardFindings::default())
    }

    #[test]
    fn replicas_that_differ_or_were_not_compared_are_not_clean() {
        let scrubs = Scrubs::from([(NodeId(1), Some(ScrubStatus::default()))]);
        let (mut unchecked, mut diverged) = (Comparison::default(), Comparison::default());
        unchecked.unchecked.push("g2: no leader can commit".into());
        let divergence = Divergence {
            index: 9,
            sides: vec![vec![NodeId(1), NodeId(2)], vec![NodeId(3)]],
            set_aside: vec![NodeId(3)],
        };
        diverged.diverged.insert(GroupId(2), divergence);
        for (comparison, expected) in [
            (unchecked, "not compared: g2"),
            (diverged, "n1, n2 versus n3"),
        ] {
            let text = report_text(&scrubs, &comparison);
            assert!(
                text.contains(expected) && !text.contains("all is well"),
                "{text}"
            );
            assert_eq!(
                report_json(&scrubs, &comparison, &ShardFindings::default())["clean"],
                false
            );
        }
    }

    #[test]
    fn unread_data_is_not_reported_as_healthy() {
        let mut scrubs = Scrubs::from([(NodeId(1), Some(ScrubStatus::default()))]);
        assert!(checksum_text(&scrubs).ends_with("all is well"));
        scrubs.insert(NodeId(2), None);
        assert!(checksum_text(&scrubs).contains("n2 is unreachable"));
        assert_eq!(to_json(&scrubs)["clean"], false);
        let damaged = [(GroupId(3), "a page".to_owned())].into();
        scrubs.insert(
            NodeId(2),
            Some(ScrubStatus {
                damaged,
                ..ScrubStatus::default()
            }),
        );
        assert!(checksum_text(&scrubs).contains("g3 on node n2 is damaged"));
        assert_eq!(to_json(&scrubs)["damaged"][0]["group"], 3);
        assert!(!is_clean(&scrubs));
    }
}
