//! The mirrors in `polyfs status`.

use std::time::Duration;

use polyfs_access::mirrors;
use polyfs_access::status::Known;
use polyfs_cli_support::format::table;
use polyfs_cli_support::format::utc;
use polyfs_master::mirrors::{MirrorInfo, MirrorMode, MirrorReply, MirrorRequest};
use polyfs_schema::escape::escaped;
use polyfs_schema::level::Level;
use serde_json::{Value, json};

use crate::cluster::ClusterAccess;

/// A cluster's mirrors; `None` if the master did not list them.
#[derive(Default)]
pub(crate) struct Mirrors(Option<Vec<MirrorInfo>>);

impl Mirrors {
    pub(crate) async fn fetch(access: &ClusterAccess, known: &Known) -> Self {
        Self(match known {
            Known::Headless(_) => None,
            Known::Cluster(status) if status.level.current < Level::SNAPSHOTS => Some(Vec::new()),
            Known::Cluster(_) => match mirrors::request(access, MirrorRequest::List).await {
                Some(MirrorReply::Mirrors(all)) => Some(all),
                _ => None,
            },
        })
    }

    /// Adds the mirrors to both forms of a status.
    pub(crate) fn annotate(&self, (mut json, text): (Value, String)) -> (Value, String) {
        json["mirrors"] = self
            .0
            .as_ref()
            .map_or(Value::Null, |all| all.iter().map(to_json).collect());
        (json, text + &to_text(self.0.as_deref().unwrap_or_default()))
    }
}

const fn mode(info: &MirrorInfo) -> &'static str {
    match info.record.report.mode {
        MirrorMode::OneWay => "one-way",
        MirrorMode::TwoWay => "two-way",
        MirrorMode::Restore => "restore",
    }
}

const fn state(info: &MirrorInfo) -> &'static str {
    match (
        info.is_running,
        &info.record.runner,
        &info.record.report.error,
    ) {
        (true, _, None) => "running",
        (true, _, Some(_)) => "failing",
        (false, Some(_), _) => "unreachable",
        (false, None, _) => "stopped",
    }
}

fn to_json(info: &MirrorInfo) -> Value {
    let report = &info.record.report;
    json!({
        "volume": info.key.volume,
        "target": info.key.target,
        "mode": mode(info),
        "host": report.host,
        "state": state(info),
        "lag_seconds": info.lag_ms.map(|lag| lag as f64 / 1000.0),
        "synced": info.record.synced.map(utc),
        "pending": report.pending,
        "skipped": report.skipped,
        "error": report.error,
    })
}

fn to_text(all: &[MirrorInfo]) -> String {
    if all.is_empty() {
        return String::new();
    }
    let (mut table, mut notes) = (
        table(&["volume", "mirror", "mode", "host", "state", "lag"]),
        String::new(),
    );
    for info in all {
        let (target, report) = (&info.key.target, &info.record.report);
        let lag = match info.lag_ms.map(Duration::from_millis) {
            None => "first copy incomplete".to_owned(),
            Some(lag) if lag.as_secs() < 60 => format!("{:.1}s", lag.as_secs_f64()),
            Some(lag) => humantime::format_duration(Duration::from_secs(lag.as_secs())).to_string(),
        };
        let cells: [&str; 6] = [
            &info.key.volume,
            target,
            mode(info),
            &report.host,
            state(info),
            &lag,
        ];
        table.add_row(cells.map(|cell| escaped(cell).to_string()));
        let skipped = (report.skipped > 0)
            .then(|| format!("{} skipped; --dry-run lists the paths", report.skipped));
        for note in report.error.iter().chain(&skipped) {
            notes += &format!("\nmirror {}: {}", escaped(target), escaped(note));
        }
    }
    format!("\n\n{table}{notes}")
}
