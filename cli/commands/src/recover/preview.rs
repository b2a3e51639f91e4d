//! What `polyfs recover` shows before it asks.

use polyfs_cli_support::format::utc;
use polyfs_recovery::{Inventory, LostGroup, Proposal};
use polyfs_schema::escape::escaped;
use polyfs_schema::request::Space;
use serde_json::{Value, json};

/// The `preview` of `--json`.
pub(super) fn json(survivors: &[Inventory], proposal: &Proposal) -> Value {
    let (loss, repairs) = (&proposal.loss, &proposal.loss.repairs);
    let paths =
        |all: &[Vec<u8>]| -> Value { all.iter().map(|it| String::from_utf8_lossy(it)).collect() };
    let fenced = loss
        .nodes
        .iter()
        .map(|(node, address)| json!({ "node": node.0, "address": address }));
    let groups = loss.groups.iter().map(|lost| {
        let kind = match lost.space {
            None => "master",
            Some(Space::Meta) => "metadata",
            Some(Space::Data) => "data",
        };
        let source = lost.source.as_ref().map(|(node, _)| node.0);
        let volumes = proposal.pool_readers.get(&lost.group);
        json!({ "group": lost.group.0, "kind": kind, "source": source, "volumes": volumes })
    });
    json!({
        "survivors": survivors.iter().map(|it| it.node.0).collect::<Value>(),
        "fenced": fenced.collect::<Value>(),
        "groups": groups.collect::<Value>(),
        "affected_volumes": proposal.affected_volumes,
        "lost": paths(&repairs.removed),
        "incomplete": paths(&repairs.incomplete),
        "salvageable": paths(&proposal.salvageable),
        "outdated": paths(&proposal.outdated),
        "adopted": paths(&repairs.adopted),
        "freed_chunks": repairs.freed_chunks,
        "unexamined_blocks": proposal.unexamined_blocks,
        "last_change": (repairs.last_change.seconds > 0).then(|| utc(repairs.last_change)),
    })
}

pub(super) fn text(survivors: &[Inventory], proposal: &Proposal) -> String {
    let (loss, mut text) = (&proposal.loss, String::new());
    let mut section = |title: &str, lines: Vec<String>| {
        if !lines.is_empty() {
            text += &format!("{title}:\n  {}\n\n", lines.join("\n  "));
        }
    };
    let survivor = |it: &Inventory| {
        format!(
            "{} of cluster {}, with {} replicas",
            it.node,
            it.cluster,
            it.replicas.len()
        )
    };
    section("Survivors", survivors.iter().map(survivor).collect());
    section(
        "Nodes that will be fenced out for good (if one still has its disk, start it or include it instead)",
        loss.nodes
            .iter()
            .map(|(node, address)| format!("{node} at {}", escaped(address)))
            .collect(),
    );
    section(
        "Groups without a quorum",
        loss.groups.iter().map(|it| group(it, proposal)).collect(),
    );
    section(
        "Volumes that use a region without a surviving replica",
        proposal.affected_volumes.iter().cloned().collect(),
    );
    let repairs = &loss.repairs;
    for (title, paths) in [
        ("Paths that are lost", &repairs.removed[..]),
        (
            "Paths that lose part of their content (reading a lost range fails with EIO)",
            &repairs.incomplete,
        ),
        (
            "Paths whose lost content `polyfs salvage` may read, but only before the recovery (needs --discard-salvageable)",
            &proposal.salvageable,
        ),
        (
            "Files that may hold older bytes (they changed near or after the last surviving write)",
            &proposal.outdated,
        ),
        (
            "Files and directories that lose their names, and move to",
            &repairs.adopted,
        ),
    ] {
        section(
            title,
            paths.iter().map(|path| escaped(path).to_string()).collect(),
        );
    }
    if repairs.freed_chunks > 0 {
        text += &format!(
            "Up to {} MiB of content belongs to no surviving file, and will be deleted once no snapshot or clone reads it.\n",
            repairs.freed_chunks
        );
    }
    if repairs.last_change.seconds > 0 {
        text += &format!(
            "The newest surviving change is from {}.\n",
            utc(repairs.last_change)
        );
    }
    text + "Changes that reached only the missing nodes may be lost, even if they were fsynced; they cannot be listed.\nRecently written files, and their snapshots, may hold older bytes or zeros.\n"
}

fn group(lost: &LostGroup, proposal: &Proposal) -> String {
    let readers = proposal.pool_readers.get(&lost.group);
    let kind = match (lost.space, readers.map(Vec::as_slice)) {
        (None, _) => "master",
        (Some(Space::Meta), _) => "metadata",
        (Some(Space::Data), None | Some([])) => "file content",
        (Some(Space::Data), Some(volumes)) => &format!("file content of {}", volumes.join(", ")),
    };
    let fate = match &lost.source {
        None if lost.space.is_none() => {
            "no surviving replica; settings return to their defaults".into()
        }
        None => "NO SURVIVING REPLICA; it starts empty (needs --discard-lost-regions)".into(),
        Some((node, replica)) => {
            let defect = replica
                .defect
                .as_ref()
                .map(|why| format!("; {}", escaped(why)));
            format!(
                "rebuilt from {node}, up to log entry {}{}",
                replica.last.1,
                defect.unwrap_or_default()
            )
        }
    };
    let tokens = match lost.space {
        None => "; all tokens are deleted",
        Some(_) => "",
    };
    format!("{} ({kind}): {fate}{tokens}", lost.group)
}
