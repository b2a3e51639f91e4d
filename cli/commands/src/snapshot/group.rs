//! `polyfs snapshot create`, `remove` and `restore` for several volumes, whose snapshots are of one instant.

use std::collections::BTreeMap;

use polyfs_access::snapshot;
use polyfs_access::volume;
use polyfs_access::volume::clones::CloneError;
use polyfs_access::volume::history::{self, Found};
use polyfs_cli_support::output;
use polyfs_command_line::snapshot_options::{SnapshotCommand, SnapshotTarget};
use polyfs_schema::snapshot::SnapshotError;
use polyfs_schema::volume::VolumeInfo;
use serde_json::json;

use super::{Outcome, to_json};
use crate::cluster::{self, ClusterAccess};
use crate::terminal::outcome::{code, failure};

/// Looks up the volumes of a list with commas.
pub(crate) async fn find_all(
    access: &ClusterAccess,
    names: &str,
) -> anyhow::Result<Vec<VolumeInfo>> {
    let mut all = Vec::new();
    for name in names.split(',') {
        all.push(volume::find(access, name).await?);
    }
    // A claim may name a volume of the list again.
    all.sort_by_key(|it| it.id);
    all.dedup_by_key(|it| it.id);
    access.await_level().await;
    if all.len() > 1 && !snapshot::has_groups(access) {
        let text = "several volumes at one instant need feature level 11; finish the upgrade, as `polyfs status` describes";
        return Err(failure("refused", text));
    }
    Ok(all)
}

/// An error that names the volumes which caused it.
pub(crate) fn blame(names: &[&str], error: SnapshotError) -> anyhow::Error {
    let text = format!("volume {}: {error}", names.join(", "));
    failure(code(&error.into()), text)
}

pub(super) async fn execute(command: &SnapshotCommand, target: &SnapshotTarget) -> Outcome {
    let (access, name) = (&cluster::reach(&target.common.cluster).await?, &target.name);
    let mut all = Vec::new();
    for volume in find_all(access, &target.volume).await? {
        let snapshots = history::list(access, &volume).await?;
        all.push((volume, snapshots));
    }
    if matches!(command, SnapshotCommand::Create(_)) {
        return create(access, &all, name).await;
    }
    let is_restore = matches!(command, SnapshotCommand::Restore(_));
    let chosen = of_one_instant(&all, name)?;
    if let Some((used, _)) = all.iter().find(|it| is_restore && !it.0.mounts.is_empty()) {
        return Err(CloneError::Mounted(used.record.name.clone(), used.mounts.clone()).into());
    }
    let (mut results, mut lines) = (Vec::new(), Vec::new());
    for (volume, name) in chosen {
        let result = match is_restore {
            true => super::restore(access, volume, name, &target.common).await,
            false => super::remove(access, volume, name, &target.common).await,
        };
        let (json, text) =
            result.inspect_err(|_| lines.iter().for_each(|it: &String| output::notice(it)))?;
        results.push(json);
        lines.push(text);
    }
    Ok((
        json!({ "done": true, "results": results }),
        lines.join("\n"),
    ))
}

async fn create(access: &ClusterAccess, all: &[(VolumeInfo, Vec<Found>)], name: &str) -> Outcome {
    if let Some((volume, _)) = all
        .iter()
        .find(|(_, it)| it.iter().any(|it| it.snapshot.name == name))
    {
        return Err(blame(
            &[&volume.record.name],
            SnapshotError::Exists(name.into()),
        ));
    }
    let volumes = BTreeMap::from_iter(all.iter().map(|(it, _)| (it.id, it.record.name.as_str())));
    let names = volumes.keys().map(|id| (*id, name.into())).collect();
    let taken = snapshot::create_group(access, names)
        .await
        .map_err(|failure| {
            let names = failure
                .volumes
                .iter()
                .filter_map(|id| volumes.get(id).copied());
            blame(&Vec::from_iter(names), failure.error)
        })?;
    let results = volumes.values().zip(taken).map(|(volume, snapshot)| {
        let volume = (*volume).to_owned();
        json!({ "done": true, "snapshot": to_json(&Found { volume, snapshot }) })
    });
    let json = json!({ "done": true, "results": Vec::from_iter(results) });
    let volumes = Vec::from_iter(volumes.into_values()).join(", ");
    Ok((
        json,
        format!("created snapshot {name} of volumes {volumes}"),
    ))
}

/// Each volume with its snapshot that was taken together with `name`. Scheduled snapshots differ in the ends of their names.
fn of_one_instant<'a>(
    all: &'a [(VolumeInfo, Vec<Found>)],
    name: &str,
) -> anyhow::Result<Vec<(&'a str, &'a str)>> {
    let named = all
        .iter()
        .flat_map(|(_, it)| it)
        .rfind(|it| it.snapshot.name == name);
    let named = &named
        .ok_or_else(|| SnapshotError::NotFound(name.into()))?
        .snapshot;
    let choose = |(volume, snapshots): &'a (VolumeInfo, Vec<Found>)| {
        let (volume, mut snapshots) = (
            volume.record.name.as_str(),
            snapshots.iter().map(|it| &it.snapshot),
        );
        match snapshots.find(|it| (it.created, it.nonce) == (named.created, named.nonce)) {
            Some(found) => Ok((volume, found.name.as_str())),
            None => Err(failure(
                "not_found",
                format!(
                    "volume {volume} has no snapshot of the same instant as {name}; name each volume in a command of its own"
                ),
            )),
        }
    };
    all.iter().map(choose).collect()
}
