//! `polyfs snapshot schedule`: sets and shows schedules.

use polyfs_access::snapshot;
use polyfs_access::volume;
use polyfs_cli_support::format::table;
use polyfs_cli_support::format::utc;
use polyfs_cli_support::output;
use polyfs_command_line::schedule_options::ScheduleOptions;
use polyfs_schema::schedule::Interval;
use polyfs_schema::snapshot::SnapshotInfo;
use serde_json::{Value, json};

use crate::cluster;

/// Returns the result as JSON and as text.
pub(crate) async fn execute(
    ScheduleOptions {
        volume: name,
        rules,
        common,
    }: &ScheduleOptions,
) -> anyhow::Result<(Value, String)> {
    let access = &cluster::reach(&common.cluster).await?;
    let volumes = match name {
        Some(name) => vec![volume::find(access, name).await?],
        None => volume::list(access).await?,
    };
    if let (Some(rules), [found]) = (rules, &volumes[..]) {
        volume::schedule::set(access, found, rules).await?;
    }
    let mut schedules = volume::schedule::list(access).await?;
    let (mut rows, mut table) = (
        Vec::new(),
        table(&["volume", "every", "keep", "snapshots", "latest"]),
    );
    for found in volumes.iter().filter(|it| it.is_live()) {
        let schedule = schedules.remove(&found.id).unwrap_or_default().0;
        if schedule.is_empty() && name.is_none() {
            continue;
        }
        let (name, snapshots) = (&found.record.name, snapshot::list(access, found.id).await?);
        for (interval, keep) in &schedule {
            let (count, latest) = taken(&snapshots, *interval);
            rows.push(json!({ "volume": name, "every_seconds": interval.0, "keep": keep, "snapshots": count, "latest": latest }));
            table.add_row([
                name.clone(),
                interval.to_string(),
                keep.to_string(),
                count.to_string(),
                latest.unwrap_or_else(|| "none yet".into()),
            ]);
        }
        let intervals = snapshots.iter().filter_map(SnapshotInfo::interval);
        if let count @ 1.. = intervals.filter(|it| !schedule.contains_key(it)).count() {
            output::notice(&format!(
                "note: volume {name} keeps the snapshots of earlier rules ({count}) until you run `polyfs snapshot remove {name} SNAPSHOT`"
            ));
        }
    }
    let text = if rows.is_empty() {
        "no schedule".into()
    } else {
        table.to_string()
    };
    Ok((
        if rules.is_some() {
            json!({ "done": true, "schedule": rows })
        } else {
            rows.into()
        },
        text,
    ))
}

/// The number of a rule's snapshots, and the time of the latest.
fn taken(snapshots: &[SnapshotInfo], interval: Interval) -> (usize, Option<String>) {
    let own: Vec<_> = snapshots
        .iter()
        .filter(|it| it.interval() == Some(interval))
        .collect();
    (own.len(), own.last().map(|it| utc(it.created)))
}
