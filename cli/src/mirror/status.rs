//! The mirrors in `polyfs status`, and `polyfs mirror --forget`.

use std::time::Duration;

use anyhow::{bail, ensure};
use polyfs_master::mirrors::{MirrorInfo, MirrorMode, MirrorReply, MirrorRequest};
use polyfs_master::operator::{Answer, Request};
use polyfs_node::mirrors;
use polyfs_node::status::{Known, operate};
use polyfs_node::volume;
use polyfs_remotes::Target;
use polyfs_schema::escape::escaped;
use polyfs_schema::level::Level;
use serde_json::{Value, json};

use super::state::State;
use super::{connection, lock};
use crate::cluster::{self, Reached};
use crate::mirror_options::Mirror;
use crate::operator::{self, utc};
use crate::status::table;

const UNREACHABLE: &str = "cannot reach the master; run `polyfs status` for the cause";

/// A cluster's mirrors; `None` if the master did not list them.
#[derive(Default)]
pub(crate) struct Mirrors(Option<Vec<MirrorInfo>>);

impl Mirrors {
    pub(crate) async fn fetch(access: &Reached, known: &Known) -> Self {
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

/// An older master cannot decode requests about mirrors.
pub(super) fn check_level(access: &Reached) -> anyhow::Result<()> {
    ensure!(
        access.links().gate().level() >= Some(Level::SNAPSHOTS),
        "mirrors need feature level 6; upgrade all nodes and mounts (`polyfs status` lists those that hold it back)"
    );
    Ok(())
}

async fn request(access: &Reached, request: MirrorRequest) -> anyhow::Result<MirrorReply> {
    match operate(access, &Request::Mirror(request)).await {
        Some(Answer::Mirror(reply)) => Ok(reply),
        _ => bail!(UNREACHABLE),
    }
}

/// Forgets a mirror, which is named as it was started or as the status shows it.
pub(super) fn forget(options: &Mirror) -> anyhow::Result<()> {
    let own_prefix = format!("{}:", super::host_name());
    let own_path = options
        .target
        .to_str()
        .and_then(|it| it.strip_prefix(&own_prefix))
        .filter(|it| !it.starts_with("//"));
    let target = Target::parse(own_path.map_or(options.target.as_os_str(), AsRef::as_ref)).ok();
    let typed = target.as_ref().map(|it| super::key(options, it));
    cluster::block_on(async {
        let access = cluster::reach(&options.ask.cluster).await?;
        access.await_level().await;
        check_level(&access)?;
        let MirrorReply::Mirrors(all) = request(&access, MirrorRequest::List).await? else {
            bail!(UNREACHABLE);
        };
        let mut keys = all
            .into_iter()
            .map(|it| it.key)
            .filter(|it| it.volume == options.volume);
        let Some(key) = keys.find(|it| typed.as_ref() == Some(it) || options.target == *it.target)
        else {
            bail!(
                "volume {} has no such mirror; see `polyfs status`",
                options.volume
            );
        };
        if let MirrorReply::Locked(info) =
            request(&access, MirrorRequest::Forget(key.clone())).await?
        {
            bail!(lock::already_running(&info));
        }
        if let (Some(target), Ok(volume)) = (&target, volume::find(&access, &key.volume).await) {
            let state = State::locate(options, &connection::identity(&access, volume.id), target)?;
            if state.path().exists() {
                let _lock = state.lock()?;
                state.clear()?;
            }
        }
        let text = format!(
            "forgot the mirror of volume {} to {}",
            key.volume,
            escaped(&key.target)
        );
        operator::print(&options.ask, &json!({ "done": true }), &text)
    })
}
