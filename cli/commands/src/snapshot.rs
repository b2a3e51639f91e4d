//! `polyfs snapshot`: runs the commands and prints their results.

pub(crate) mod group;
mod schedule;

use std::collections::{BTreeMap, BTreeSet};

use polyfs_access::snapshot;
use polyfs_access::volume::history::{self, Found};
use polyfs_access::volume::{self, claims, clones, space};
use polyfs_cli_support::format::utc;
use polyfs_cli_support::format::{bytes, table};
use polyfs_cli_support::output;
use polyfs_command_line::CommonOptions;
use polyfs_command_line::snapshot_options::{SnapshotCommand, SnapshotTarget};
use polyfs_master::volume::replaced_name;
use polyfs_schema::snapshot::{Holder, SnapshotError};
use polyfs_schema::volume::Phase;
use serde_json::{Value, json};

use crate::cluster::{self, ClusterAccess};
use crate::terminal::outcome::report;
use crate::transfer::outage;
use crate::volume::progress_bar;
use crate::volume::space::incomplete_note;

/// A command's result, as JSON and as text.
type Outcome = anyhow::Result<(Value, String)>;

pub(crate) fn run(command: &SnapshotCommand) -> anyhow::Result<()> {
    match command {
        SnapshotCommand::Create(target)
        | SnapshotCommand::Remove(target)
        | SnapshotCommand::Restore(target)
            if target.volume.contains(',') =>
        {
            report(
                &target.common,
                cluster::block_on(group::execute(command, target)),
            )
        }
        SnapshotCommand::Create(target) => {
            report(&target.common, cluster::block_on(create(target)))
        }
        SnapshotCommand::List { volume, common } => {
            report(common, cluster::block_on(list(volume.as_deref(), common)))
        }
        SnapshotCommand::Remove(target) => {
            report(&target.common, cluster::block_on(alone(target, remove)))
        }
        SnapshotCommand::Schedule(options) => report(
            &options.common,
            cluster::block_on(schedule::execute(options)),
        ),
        SnapshotCommand::Restore(target) => {
            report(&target.common, cluster::block_on(alone(target, restore)))
        }
    }
}

async fn create(
    SnapshotTarget {
        volume,
        name,
        common,
    }: &SnapshotTarget,
) -> Outcome {
    let access = &cluster::reach(&common.cluster).await?;
    let source = volume::find(access, volume).await?;
    if history::list(access, &source)
        .await?
        .iter()
        .any(|it| it.snapshot.name == *name)
    {
        return Err(SnapshotError::Exists(name.clone()).into());
    }
    let created = Found {
        volume: source.record.name.clone(),
        snapshot: snapshot::create(access, source.id, name).await?,
    };
    Ok((
        json!({ "done": true, "snapshot": to_json(&created) }),
        format!("created snapshot {name} of volume {volume}"),
    ))
}

async fn list(volume: Option<&str>, common: &CommonOptions) -> Outcome {
    let access = &cluster::reach(&common.cluster).await?;
    let mut all = Vec::new();
    if let Some(name) = volume {
        all = history::list(access, &volume::find_retained(access, name).await?).await?;
    } else {
        let retained = claims::retained(access).await?;
        for volume in volume::list(access).await? {
            if volume.record.phase == Phase::Ready {
                all.extend(history::own(access, &volume).await?);
            } else if retained.contains(&volume.id) {
                let own = history::own(access, &volume).await?.into_iter();
                all.extend(own.filter(|it| it.snapshot.is_retained()));
            }
        }
    }
    let (status, mut spaces) = (space::status(access).await?, BTreeMap::new());
    for id in BTreeSet::from_iter(all.iter().map(|it| it.snapshot.id.volume)) {
        spaces.insert(id, space::of_snapshots(access, id).await?);
    }
    let claims = claims::list(access).await?;
    let claim = |it: &Found| claims.get(&it.snapshot.id.volume).map(|it| it.name.clone());
    let mut headers = vec!["volume", "name", "created", "clones", "used", "unique"];
    headers.extend(all.iter().any(|it| claim(it).is_some()).then_some("claim"));
    let mut table = table(&headers);
    let mut rows = Vec::new();
    for it in &all {
        let (id, mut row) = (it.snapshot.id, to_json(it));
        let space = spaces.get(&id.volume).and_then(|all| all.get(&id.era));
        let (used, unique) = space.map(|it| (it.used_bytes, it.unique_bytes)).unzip();
        row["used_bytes"] = json!(used);
        row["unique_bytes"] = json!(unique);
        row["claim"] = json!(claim(it));
        rows.push(row);
        let mut cells = vec![
            it.volume.clone(),
            it.snapshot.name.clone(),
            utc(it.snapshot.created),
            clone_count(it).to_string(),
            used.map_or("unknown".into(), bytes),
            unique.map_or("unknown".into(), bytes),
        ];
        cells.extend(claim(it));
        table.add_row(cells);
    }
    let text = if all.is_empty() {
        "no snapshots".to_owned()
    } else {
        table.to_string() + incomplete_note(Some(&status))
    };
    Ok((rows.into(), text))
}

async fn alone(
    target: &SnapshotTarget,
    command: impl AsyncFn(&ClusterAccess, &str, &str, &CommonOptions) -> Outcome,
) -> Outcome {
    let access = &cluster::reach(&target.common.cluster).await?;
    command(access, &target.volume, &target.name, &target.common).await
}

async fn remove(access: &ClusterAccess, volume: &str, name: &str, _: &CommonOptions) -> Outcome {
    let found = history::find(access, &volume::find_retained(access, volume).await?, name).await?;
    snapshot::remove(access, found.snapshot.id).await?;
    let mut text = format!("removed snapshot {name} of volume {volume}");
    if clone_count(&found) > 0 {
        text += "; its space is freed once the volumes cloned or restored from it are purged";
    }
    Ok((json!({ "done": true, "snapshot": to_json(&found) }), text))
}

async fn restore(
    access: &ClusterAccess,
    volume: &str,
    name: &str,
    common: &CommonOptions,
) -> Outcome {
    let old = volume::find(access, volume).await?;
    let previous = replaced_name(&old.record.name, old.id);
    let restored = clones::restore(access, volume, name, &progress_bar(common)).await?;
    if let Some(outage) = outage::lasting(access, restored.id).await {
        output::notice(&format!("warning: {outage}"));
    }
    let restored = crate::volume::to_row(&restored, &crate::volume::Settings::fetch(access).await?);
    Ok((
        json!({ "done": true, "volume": restored, "previous": previous }),
        format!(
            "restored volume {volume} to snapshot {name}; its previous state and snapshots are kept until you remove volume {previous}"
        ),
    ))
}

fn clone_count(found: &Found) -> usize {
    found
        .snapshot
        .holders
        .iter()
        .filter(|it| matches!(it, Holder::Volume(_)))
        .count()
}

fn to_json(found: &Found) -> Value {
    json!({
        "volume": found.volume,
        "name": found.snapshot.name,
        "created": utc(found.snapshot.created),
        "clones": clone_count(found),
        "scheduled": found.snapshot.interval().is_some(),
    })
}
