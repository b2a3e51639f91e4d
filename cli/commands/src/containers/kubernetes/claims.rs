//! The `polyfs kubernetes` commands for the claims of volumes, and for the snapshots of the CSI driver.

use std::collections::BTreeMap;

use polyfs_access::volume::history::{self, Found};
use polyfs_access::volume::staging::shown_phase;
use polyfs_access::volume::{self, claims, declarations};
use polyfs_cli_support::output::{self, usage};
use polyfs_command_line::CommonOptions;
use polyfs_command_line::kubernetes_options::{ClaimCommand, SetClaim};
use polyfs_schema::level::Level;
use polyfs_schema::volume::claim::{Claim, DETAILS_BYTES_MAX, is_claim_name};
use polyfs_schema::volume::declaration::{Declaration, SNAPSHOT_DIR};
use polyfs_schema::volume::{Phase, Setting, VolumeError, VolumeInfo, VolumeSettings};
use polyfs_supervisor::snapshots::SnapshotInfo;
use serde_json::{Value, json};

use crate::cluster::{self, block_on};
use crate::terminal::outcome::{failure, report};

/// A command's result, as JSON and as text.
type Outcome = anyhow::Result<(Value, String)>;

pub(crate) fn run(command: &ClaimCommand) -> anyhow::Result<()> {
    match command {
        ClaimCommand::Claims(common) => report(common, block_on(objects(common))),
        ClaimCommand::SetClaim(options) => report(&options.common, block_on(set(options))),
        ClaimCommand::ClaimRecords(common) => report(
            common,
            block_on(records(common)).map(|it| as_json(json!(it))),
        ),
        ClaimCommand::KeepSnapshotDir { volume, common } => {
            report(common, block_on(keep_snapshot_dir(volume, common)))
        }
        ClaimCommand::Snapshots { id, common } => {
            let found = block_on(snapshots(id.as_deref(), common));
            report(common, found.map(|it| as_json(json!(it))))
        }
    }
}

fn as_json(json: Value) -> (Value, String) {
    let text = format!("{json:#}");
    (json, text)
}

/// The claim of each volume that can be mounted.
async fn records(common: &CommonOptions) -> anyhow::Result<BTreeMap<String, Option<Claim>>> {
    let access = &cluster::reach(&common.cluster).await?;
    // Unlike the list of claims, this fails if the cluster cannot store any.
    claims::retained(access).await?;
    let (mut volumes, mut claims) = (volume::list(access).await?, claims::list(access).await?);
    volumes.retain(|it| shown_phase(&it.record) == Phase::Ready);
    let all = volumes
        .into_iter()
        .map(|it| (it.record.name, claims.remove(&it.id)));
    Ok(all.collect())
}

async fn objects(common: &CommonOptions) -> Outcome {
    let records = records(common).await?;
    for (name, claim) in &records {
        if name.starts_with("pvc-") && claim.as_ref().is_none_or(|it| it.details.is_empty()) {
            output::notice(&format!("note: volume {name} has no claim to restore"));
        }
    }
    let objects = polyfs_kubernetes::restored_objects(&records);
    objects
        .map(as_json)
        .map_err(|error| failure("refused", format!("{error:#}")))
}

async fn set(options: &SetClaim) -> Outcome {
    let details = options.details.clone().unwrap_or_default();
    let claim = is_claim_name(&options.claim).then(|| Claim::new(options.claim.clone(), details));
    if claim.as_ref().is_some_and(|it| !it.is_valid()) {
        return Err(usage(format!(
            "the details of claim {} exceed {DETAILS_BYTES_MAX} bytes",
            options.claim
        )));
    }
    let access = &cluster::reach(&options.common.cluster).await?;
    let found = volume::find(access, &options.volume).await?;
    let text = match &claim {
        Some(claim) => format!("volume {} has the claim {}", found.record.name, claim.name),
        None => format!("volume {} has no claim", found.record.name),
    };
    claims::set(access, &found, claim).await?;
    Ok((json!({ "done": true }), text))
}

/// Declares the option so that the raise to level 11 spares it, and undoes the restriction if that has come first.
async fn keep_snapshot_dir(name: &str, common: &CommonOptions) -> Outcome {
    let access = &cluster::reach(&common.cluster).await?;
    let found = volume::find(access, name).await?;
    if access.links().gate().level() < Some(Level::CLOSED_SNAPSHOT_DIRS) {
        let stored = declarations::of(access, found.id).await?;
        let mut declaration = stored.unwrap_or_else(|| Declaration::new(0, BTreeMap::new()));
        declaration.options.insert(SNAPSHOT_DIR.into(), "on".into());
        declarations::set(access, &found, declaration).await?;
    }
    let settings = volume::settings(access).await?.remove(&found.id);
    if settings.is_some_and(VolumeSettings::is_snapshot_dir_closed) {
        volume::configure(access, &found, &[(Setting::RootSnapshotDir, false)]).await?;
    }
    Ok(as_json(json!({ "done": true })))
}

/// The snapshot with this ID, or all that the driver has taken.
async fn snapshots(id: Option<&str>, common: &CommonOptions) -> anyhow::Result<Vec<SnapshotInfo>> {
    let access = &cluster::reach(&common.cluster).await?;
    if let Some((volume, name)) = id.and_then(|it| it.split_once('@')) {
        let source = match volume::find(access, volume).await {
            Err(VolumeError::NotFound(_)) => return Ok(Vec::new()),
            found => found?,
        };
        let all = history::list(access, &source).await?;
        let found = all.iter().rfind(|it| it.snapshot.name == name);
        return Ok(Vec::from_iter(
            found.map(|it| describe(format!("{volume}@{name}"), &source, it)),
        ));
    }
    let (retained, mut rows) = (claims::retained(access).await?, Vec::new());
    let volumes = volume::list(access).await?;
    for source in volumes.iter().filter(|it| retained.contains(&it.id)) {
        for found in history::own(access, source).await? {
            let name = &found.snapshot.name;
            if found.snapshot.is_retained() && id.is_none_or(|id| id == name) {
                rows.push(describe(name.clone(), source, &found));
            }
        }
    }
    Ok(rows)
}

fn describe(id: String, source: &VolumeInfo, found: &Found) -> SnapshotInfo {
    SnapshotInfo {
        id,
        volume: source.record.name.clone(),
        reference: format!("{}@{}", found.volume, found.snapshot.name),
        created: found.snapshot.created.seconds,
        size: source.record.quota.bytes,
    }
}
