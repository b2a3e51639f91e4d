//! The last backups in `polyfs status`.

use std::time::Duration;

use polyfs_access::status::Known;
use polyfs_access::volume::backups;
use polyfs_cli_support::format::{table, utc};
use polyfs_schema::escape::escaped;
use polyfs_schema::level::Level;
use polyfs_schema::volume::backup::BackupInfo;
use serde_json::{Value, json};

use crate::advice::{Advisor, Remedy};
use crate::cluster::ClusterAccess;

/// The status does not wait longer for a master that has just responded.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The most volumes without a backup that are named.
const NAMED_MAX: usize = 10;

/// A cluster's last backups; `None` if the master did not list them.
#[derive(Default)]
pub(crate) struct Backups(Option<Vec<BackupInfo>>);

impl Backups {
    pub(crate) async fn fetch(access: &ClusterAccess, known: &Known) -> Self {
        Self(match known {
            Known::Headless(_) => None,
            Known::Cluster(status) if status.level.current < Level::INTEGRITY => Some(Vec::new()),
            Known::Cluster(_) => {
                let listed = tokio::time::timeout(TIMEOUT, backups::list(access)).await;
                listed.ok().and_then(Result::ok)
            }
        })
    }

    /// Adds the backups to both forms of a status.
    pub(crate) fn annotate(&self, (mut json, mut text): (Value, String)) -> (Value, String) {
        json["backups"] = self
            .0
            .as_ref()
            .map_or(Value::Null, |all| all.iter().map(to_json).collect());
        if let Some(all) = self.0.as_deref().filter(|all| !all.is_empty()) {
            text += &to_text(all, json["volumes"].as_array().map_or(&[], Vec::as_slice));
        }
        (json, text)
    }
}

/// The age from which a backup is late: two periods of its schedule and time to finish, or else a little over a day.
pub(crate) fn age_limit_seconds(info: &BackupInfo) -> u64 {
    let scheduled = info.record.interval.map(|it| 2 * u64::from(it.0) + 300);
    scheduled.unwrap_or(26 * 3600)
}

fn state(info: &BackupInfo) -> &'static str {
    match (&info.record.error, info.record.interval) {
        (Some(_), _) => "failing",
        (None, None) => "unscheduled",
        (None, Some(_)) if info.age_seconds > Some(age_limit_seconds(info)) => "overdue",
        (None, Some(_)) => "scheduled",
    }
}

fn to_json(info: &BackupInfo) -> Value {
    let record = &info.record;
    json!({
        "volume": info.volume,
        "target": info.key.target,
        "host": record.host,
        "state": state(info),
        "id": record.last.as_ref().map(|it| &it.id),
        "created": record.last.as_ref().map(|it| utc(it.created)),
        "age_seconds": info.age_seconds,
        "every_seconds": record.interval.map(|it| it.0),
        "error": record.error,
    })
}

fn to_text(all: &[BackupInfo], volumes: &[Value]) -> String {
    let mut table = table(&["volume", "backups on", "host", "state", "last backup"]);
    let mut notes = String::new();
    for info in all {
        let age = info.age_seconds.map_or_else(
            || "none".into(),
            |it| {
                format!(
                    "{} ago",
                    humantime::format_duration(Duration::from_secs(it))
                )
            },
        );
        let cells: [&str; 5] = [
            &info.volume,
            &info.key.target,
            &info.record.host,
            state(info),
            &age,
        ];
        table.add_row(cells.map(|cell| escaped(cell).to_string()));
        if let Some(error) = &info.record.error {
            notes += &format!("\nbackup of {}: {}", info.volume, escaped(error));
        }
    }
    if let Some(behind) = all
        .iter()
        .find(|it| matches!(state(it), "failing" | "overdue"))
    {
        let remedy = Remedy::RetryBackup(escaped(&behind.record.host).to_string());
        notes.extend(
            Advisor::local()
                .hint(&remedy)
                .map(|hint| format!("\n{hint}")),
        );
    }
    let ready = volumes.iter().filter(|it| it["state"] == "ready");
    let names = ready.filter_map(|it| it["name"].as_str());
    let mut without = Vec::from_iter(names.filter(|name| all.iter().all(|it| it.volume != *name)));
    if without.len() > NAMED_MAX {
        without.truncate(NAMED_MAX);
        without.push("...");
    }
    if !without.is_empty() {
        notes += &format!("\nvolumes without backups: {}", without.join(", "));
    }
    format!("\n\n{table}{notes}")
}

#[cfg(test)]
mod tests {
    use polyfs_schema::ids::VolumeId;
    use polyfs_schema::schedule::Interval;
    use polyfs_schema::volume::backup::{BackupKey, BackupRecord};

    use super::*;

    #[test]
    fn a_scheduled_backup_is_overdue_after_two_periods() {
        let shown = |age, interval: Option<u32>| {
            let info = BackupInfo {
                key: BackupKey {
                    volume: VolumeId(2),
                    target: "s3://bucket/".into(),
                },
                volume: "db".into(),
                record: BackupRecord {
                    interval: interval.map(Interval),
                    ..BackupRecord::default()
                },
                age_seconds: Some(age),
            };
            let volumes = ["db", "web"].map(|name| json!({ "name": name, "state": "ready" }));
            Backups(Some(vec![info])).annotate((json!({ "volumes": volumes }), String::new()))
        };
        assert_eq!(
            shown(7200, Some(3600)).0["backups"][0]["state"],
            "scheduled"
        );
        assert_eq!(
            shown(9_999_999, None).0["backups"][0]["state"],
            "unscheduled"
        );
        let text = shown(9000, Some(3600)).1;
        assert!(
            text.contains("overdue") && text.contains("2h 30m ago"),
            "{text}"
        );
        assert!(text.ends_with("volumes without backups: web"), "{text}");
    }
}
