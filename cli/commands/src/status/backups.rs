//! The last backups in `polyfs status`.

use std::time::Duration;

use polyfs_access::status::ClusterView;
use polyfs_access::volume::backups;
use polyfs_cli_support::format::{span, table, utc};
use polyfs_schema::escape::escaped;
use polyfs_schema::volume::backup::BackupInfo;
use serde::Serialize;

use crate::cluster::ClusterAccess;
use crate::volume::VolumeRow;

/// The status does not wait longer for a master that has just responded.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A cluster's last backups; `None` if the master did not list them.
#[derive(Default)]
pub(crate) struct Backups(pub(crate) Option<Vec<BackupInfo>>);

impl Backups {
    pub(crate) async fn fetch(access: &ClusterAccess, known: &ClusterView) -> Self {
        Self(match known {
            ClusterView::Headless(_) => None,
            ClusterView::Cluster(_) => {
                let listed = tokio::time::timeout(TIMEOUT, backups::list(access)).await;
                listed.ok().and_then(Result::ok)
            }
        })
    }

    pub(crate) fn rows(&self) -> Option<Vec<BackupRow>> {
        Some(self.0.as_ref()?.iter().map(to_row).collect())
    }

    /// The table of `polyfs status`, after an empty line.
    pub(crate) fn to_text(&self, volumes: &[VolumeRow]) -> String {
        match self.0.as_deref() {
            None | Some([]) => String::new(),
            Some(all) => to_text(all, volumes),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum BackupState {
    Scheduled,
    Unscheduled,
    Overdue,
    Failing,
}

impl BackupState {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Scheduled => "scheduled",
            Self::Unscheduled => "unscheduled",
            Self::Overdue => "overdue",
            Self::Failing => "failing",
        }
    }
}

/// An element of `backups` in `polyfs status --json`.
#[derive(Clone, Serialize)]
pub(crate) struct BackupRow {
    pub(crate) volume: String,
    pub(crate) target: String,
    pub(crate) host: String,
    pub(crate) state: BackupState,
    pub(crate) id: Option<String>,
    pub(crate) created: Option<String>,
    pub(crate) age_seconds: Option<u64>,
    pub(crate) every_seconds: Option<u32>,
    pub(crate) error: Option<String>,
}

/// The age from which a backup is late: two periods of its schedule and time to finish, or else a little over a day.
pub(crate) fn age_limit_seconds(info: &BackupInfo) -> u64 {
    let scheduled = info.record.interval.map(|it| 2 * u64::from(it.0) + 300);
    scheduled.unwrap_or(26 * 3600)
}

fn state(info: &BackupInfo) -> BackupState {
    match (&info.record.error, info.record.interval) {
        (Some(_), _) => BackupState::Failing,
        (None, None) => BackupState::Unscheduled,
        (None, Some(_)) if info.age_seconds > Some(age_limit_seconds(info)) => BackupState::Overdue,
        (None, Some(_)) => BackupState::Scheduled,
    }
}

fn to_row(info: &BackupInfo) -> BackupRow {
    let record = &info.record;
    BackupRow {
        volume: info.volume.clone(),
        target: info.key.target.clone(),
        host: record.host.clone(),
        state: state(info),
        id: record.last.as_ref().map(|it| it.id.clone()),
        created: record.last.as_ref().map(|it| utc(it.created)),
        age_seconds: info.age_seconds,
        every_seconds: record.interval.map(|it| it.0),
        error: record.error.clone(),
    }
}

fn to_text(all: &[BackupInfo], volumes: &[VolumeRow]) -> String {
    let claim = |info: &BackupInfo| {
        volumes
            .iter()
            .find(|it| it.id == info.key.volume)?
            .claim
            .clone()
    };
    let mut headers = vec!["volume", "backups on", "host", "state", "last backup"];
    headers.extend(all.iter().any(|it| claim(it).is_some()).then_some("claim"));
    let mut table = table(&headers);
    for info in all {
        let age = info
            .age_seconds
            .map_or("none".into(), |it| span(it) + " ago");
        let cells: [&str; 5] = [
            &info.volume,
            &info.key.target,
            &info.record.host,
            state(info).name(),
            &age,
        ];
        let mut row = Vec::from(cells.map(|cell| escaped(cell).to_string()));
        row.extend(claim(info));
        table.add_row(row);
    }
    format!("\n\n{table}")
}
