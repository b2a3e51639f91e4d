//! The mirrors in `polyfs status`.

use std::time::Duration;

use polyfs_access::mirrors;
use polyfs_access::status::ClusterView;
use polyfs_cli_support::format::{span, table, utc};
use polyfs_master::mirrors::{MirrorInfo, MirrorMode, MirrorReply, MirrorRequest};
use polyfs_schema::escape::escaped;
use serde::Serialize;

use crate::cluster::ClusterAccess;

/// A cluster's mirrors; `None` if the master did not list them.
#[derive(Default)]
pub(crate) struct Mirrors(pub(crate) Option<Vec<MirrorInfo>>);

impl Mirrors {
    pub(crate) async fn fetch(access: &ClusterAccess, known: &ClusterView) -> Self {
        Self(match known {
            ClusterView::Headless(_) => None,
            ClusterView::Cluster(_) => match mirrors::request(access, MirrorRequest::List).await {
                Some(MirrorReply::Mirrors(all)) => Some(all),
                _ => None,
            },
        })
    }

    pub(crate) fn rows(&self) -> Option<Vec<MirrorRow>> {
        Some(self.0.as_ref()?.iter().map(to_row).collect())
    }

    /// The table of `polyfs status`, after an empty line.
    pub(crate) fn to_text(&self) -> String {
        to_text(self.0.as_deref().unwrap_or_default())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum MirrorState {
    Running,
    Failing,
    Unreachable,
    Stopped,
}

impl MirrorState {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Failing => "failing",
            Self::Unreachable => "unreachable",
            Self::Stopped => "stopped",
        }
    }
}

/// An element of `mirrors` in `polyfs status --json`.
#[derive(Clone, Serialize)]
pub(crate) struct MirrorRow {
    pub(crate) volume: String,
    pub(crate) target: String,
    pub(crate) mode: &'static str,
    pub(crate) host: String,
    pub(crate) state: MirrorState,
    pub(crate) lag_seconds: Option<f64>,
    pub(crate) synced: Option<String>,
    pub(crate) pending: u64,
    pub(crate) skipped: u64,
    pub(crate) error: Option<String>,
}

const fn mode(info: &MirrorInfo) -> &'static str {
    match info.record.report.mode {
        MirrorMode::OneWay => "one-way",
        MirrorMode::TwoWay => "two-way",
        MirrorMode::Restore => "restore",
    }
}

const fn state(info: &MirrorInfo) -> MirrorState {
    match (
        info.is_running,
        &info.record.runner,
        &info.record.report.error,
    ) {
        (true, _, None) => MirrorState::Running,
        (true, _, Some(_)) => MirrorState::Failing,
        (false, Some(_), _) => MirrorState::Unreachable,
        (false, None, _) => MirrorState::Stopped,
    }
}

fn to_row(info: &MirrorInfo) -> MirrorRow {
    let report = &info.record.report;
    MirrorRow {
        volume: info.key.volume.clone(),
        target: info.key.target.clone(),
        mode: mode(info),
        host: report.host.clone(),
        state: state(info),
        lag_seconds: info.lag_ms.map(|lag| lag as f64 / 1000.0),
        synced: info.record.synced.map(utc),
        pending: report.pending,
        skipped: report.skipped,
        error: report.error.clone(),
    }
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
            Some(lag) => span(lag.as_secs()),
        };
        let cells: [&str; 6] = [
            &info.key.volume,
            target,
            mode(info),
            &report.host,
            state(info).name(),
            &lag,
        ];
        table.add_row(cells.map(|cell| escaped(cell).to_string()));
        if let (skipped @ 1.., target) = (report.skipped, escaped(target)) {
            notes += &format!("\nmirror {target}: {skipped} skipped; --dry-run lists the paths");
        }
    }
    format!("\n\n{table}{notes}")
}
