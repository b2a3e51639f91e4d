//! `polyfs scrub`: every node reads all that it holds, and holds it against its checksums.
//!
//! Owns the progress bar, both presentations and the exit code: 1 when something is damaged, or was not read.

use std::process::ExitCode;

use anyhow::bail;
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use polyfs_node::scrub::{self, Scrubs};
use polyfs_node::status::{self, Known};
use serde_json::{Value, json};

use crate::arguments::Ask;
use crate::{cluster, output};

/// Scrubs and prints.
pub(crate) fn run(options: &Ask) -> anyhow::Result<ExitCode> {
    let bar = if options.json {
        ProgressBar::hidden()
    } else {
        ProgressBar::new(1)
    };
    let style = ProgressStyle::with_template("{msg} {wide_bar} {pos}/{len} replicas {eta}");
    bar.set_style(style.expect("the template is well formed"));
    let scrubs = cluster::block_on(async {
        let access = cluster::reach(&options.cluster).await?;
        let Known::Cluster(cluster) = status::look(&access).await else {
            bail!("no master answers: without it nobody knows the nodes; see polyfs status");
        };
        let holders = cluster.nodes.iter().filter(|node| node.replicas > 0);
        let nodes: Vec<_> = holders.map(|node| node.id).collect();
        Ok(scrub::run(&access, &nodes, &|scrubs| show(&bar, scrubs)).await)
    });
    bar.finish_and_clear();
    let scrubs = scrubs?;
    let text = if options.json {
        format!("{:#}", to_json(&scrubs))
    } else {
        for_people(&scrubs)
    };
    output::print(&text)?;
    Ok(if is_clean(&scrubs) {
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

fn show(bar: &ProgressBar, scrubs: &Scrubs) {
    let nodes = || scrubs.values().flatten();
    bar.set_length(
        nodes()
            .map(|node| node.replicas.max(node.replicas_done))
            .sum(),
    );
    bar.set_position(nodes().map(|node| node.replicas_done).sum());
    bar.set_message(format!("{} read", HumanBytes(bytes(scrubs))));
}

fn to_json(scrubs: &Scrubs) -> Value {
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
    json!({ "clean": is_clean(scrubs), "bytes": bytes(scrubs), "damaged": damaged, "unread_nodes": unread })
}

fn for_people(scrubs: &Scrubs) -> String {
    let mut text = String::new();
    for (node, status) in scrubs {
        let Some(status) = status else {
            text += &format!("node {node} does not answer: what it holds was not read\n");
            continue;
        };
        for (group, what) in &status.damaged {
            text += &format!("the replica of {group} on node {node} is damaged: {what}\n");
        }
    }
    let is_damaged = scrubs
        .values()
        .flatten()
        .any(|node| !node.damaged.is_empty());
    let end = match (is_damaged, is_clean(scrubs)) {
        (true, _) => {
            "damaged replicas are replaced from their peers, if they have any; see polyfs status"
        }
        (false, true) => "all is well",
        (false, false) => "run it again when all nodes are there",
    };
    text + &format!("read {}: {end}", HumanBytes(bytes(scrubs)))
}

#[cfg(test)]
mod tests {
    use polyfs_core::ids::{GroupId, NodeId};
    use polyfs_node::node::ScrubStatus;

    use super::*;

    #[test]
    fn what_was_not_read_is_not_called_well() {
        let mut scrubs = Scrubs::from([(NodeId(1), Some(ScrubStatus::default()))]);
        assert!(for_people(&scrubs).ends_with("all is well"));
        scrubs.insert(NodeId(2), None);
        assert!(for_people(&scrubs).contains("n2 does not answer"));
        assert_eq!(to_json(&scrubs)["clean"], false);
        let damaged = [(GroupId(3), "a page".to_owned())].into();
        scrubs.insert(
            NodeId(2),
            Some(ScrubStatus {
                damaged,
                ..ScrubStatus::default()
            }),
        );
        assert!(for_people(&scrubs).contains("g3 on node n2 is damaged"));
        assert_eq!(to_json(&scrubs)["damaged"][0]["group"], 3);
        assert!(!is_clean(&scrubs));
    }
}
