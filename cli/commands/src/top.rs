//! `polyfs top`: the current load of volumes and mounts, and contended locks.

use std::cmp::Reverse;
use std::io::IsTerminal as _;
use std::time::Duration;

use anyhow::bail;
use comfy_table::CellAlignment;
use polyfs_cli_support::format::{bytes, table};
use polyfs_cli_support::output;
use polyfs_command_line::Top;
use polyfs_schema::escape::escaped;
use serde::Serialize;
use serde_json::json;

use crate::cluster;
use crate::metrics::live::{
    self, ContendedLock, LoadReport, MountLoad, Process, Rates, VolumeLoad,
};
use crate::metrics::{Collected, deferral};

const INTERVAL: Duration = Duration::from_secs(1);
/// The length of each table while the screen refreshes.
const SCREEN_ROWS_MAX: usize = 10;
const LOAD_COLUMNS: [&str; 5] = ["OPS/S", "READ/S", "WRITE/S", "MEAN", "SLOWEST"];

#[derive(Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    load: LoadReport<'a>,
    /// The volumes that would gain from deferred metadata.
    suggest_deferred: Vec<String>,
}

pub(crate) fn run(options: &Top) -> anyhow::Result<()> {
    let redraws = std::io::stdout().is_terminal() && !options.common.json && !options.once;
    let repeats = redraws || options.watch;
    cluster::block_on(async {
        let access = cluster::reach(&options.common.cluster).await?;
        loop {
            let all = Collected::fetch(&access, None).await;
            if all.responses == 0 {
                bail!(
                    "no node returned its load: the nodes are unreachable, or need an upgrade; run `polyfs status` for the cause"
                );
            }
            let report = Report {
                load: live::current(&all),
                suggest_deferred: deferral::suggestions(&access, &all).await,
            };
            let is_read = match (options.common.json, repeats) {
                (true, true) => output::print_to_reader(&json!(report).to_string()),
                (true, false) => output::print_to_reader(&format!("{:#}", json!(report))),
                _ if redraws => output::redraw(&to_text(report, SCREEN_ROWS_MAX)),
                (false, true) => output::print_to_reader(&(to_text(report, usize::MAX) + "\n")),
                (false, false) => output::print_to_reader(&to_text(report, usize::MAX)),
            };
            if !is_read? || !repeats {
                return Ok(());
            }
            tokio::time::sleep(INTERVAL).await;
        }
    })
}

fn to_text(report: Report<'_>, rows_max: usize) -> String {
    let mut load = report.load;
    load.volumes
        .sort_by_key(|it| Reverse(whole(it.rates.ops_per_second)));
    load.mounts
        .sort_by_key(|it| Reverse((it.oldest_operation_seconds, whole(it.rates.ops_per_second))));
    let mut sections = Vec::new();
    let mut section = |names: &[&str], figures: &[&str], rows: Vec<Vec<String>>| {
        let mut table = table(&[names, figures].concat());
        table.add_rows(rows.iter().take(rows_max));
        for column in table.column_iter_mut().skip(names.len()) {
            column.set_cell_alignment(CellAlignment::Right);
        }
        match rows.len() {
            0 => {}
            count if count <= rows_max => sections.push(table.trim_fmt()),
            count => sections.push(format!(
                "{}\n {} more; `polyfs top --once` lists all",
                table.trim_fmt(),
                count - rows_max
            )),
        }
    };
    let volumes = load.volumes.iter().map(volume_row).collect();
    section(&["VOLUME", "MOUNTS"], &LOAD_COLUMNS, volumes);
    let mounts = load.mounts.iter().map(mount_row).collect();
    section(&["HOST", "MOUNTPOINT", "VOLUME"], &LOAD_COLUMNS, mounts);
    let locks = load.locks.iter().map(lock_row).collect();
    section(
        &["VOLUME", "CONTENDED LOCK", "HELD BY", "WANTED BY"],
        &[],
        locks,
    );
    if sections.is_empty() {
        sections.push("no mount reports its load".into());
    }
    for volume in report.suggest_deferred.iter().map(escaped) {
        sections.push(format!(
            "volume {volume} mostly waits for metadata commits; `polyfs volume set {volume} --metadata deferred` is faster, but a crashed mount then loses its last unsynced changes"
        ));
    }
    for node in load.missing_nodes {
        sections.push(format!(
            "node {node} did not respond or needs an upgrade; some mounts may be missing"
        ));
    }
    sections.join("\n\n")
}

fn volume_row(volume: &VolumeLoad<'_>) -> Vec<String> {
    let mut cells = vec![name(volume.name), volume.mounts.to_string()];
    cells.extend(load_cells(&volume.rates, 0));
    cells
}

fn mount_row(mount: &MountLoad<'_>) -> Vec<String> {
    let labels = mount.labels;
    let tree = match &labels.snapshot {
        Some(snapshot) => format!("{}@{}", name(&labels.volume), name(snapshot)),
        None => name(&labels.volume),
    };
    let mut cells = vec![name(&labels.host), name(&labels.mountpoint), tree];
    cells.extend(load_cells(&mount.rates, mount.oldest_operation_seconds));
    cells
}

fn lock_row(lock: &ContendedLock<'_>) -> Vec<String> {
    vec![
        name(lock.volume),
        name(lock.path),
        processes(&lock.holders),
        processes(&lock.waiters),
    ]
}

fn name(text: &str) -> String {
    escaped(text).to_string()
}

#[expect(clippy::cast_possible_truncation, reason = "it saturates")]
fn whole(rate: f64) -> u64 {
    rate.round() as u64
}

fn load_cells(rates: &Rates, oldest_operation_seconds: u64) -> [String; LOAD_COLUMNS.len()] {
    let latency = |seconds: Option<f64>| {
        seconds.map_or_else(|| "-".into(), |it| format!("{:.2} ms", it * 1e3))
    };
    [
        whole(rates.ops_per_second).to_string(),
        bytes(whole(rates.read_bytes_per_second)),
        bytes(whole(rates.write_bytes_per_second)),
        latency(rates.latency_mean_seconds),
        match oldest_operation_seconds {
            0 => latency(rates.latency_max_seconds),
            seconds => format!("waiting {seconds} s"),
        },
    ]
}

fn processes(list: &[Process<'_>]) -> String {
    let line = |it: &Process<'_>| {
        let [command, host, mountpoint] = [it.command, it.host, it.mountpoint].map(name);
        format!("{command}[{}] on {host}:{mountpoint}", it.pid)
    };
    match list {
        [] => "released or unknown".into(),
        all => all.iter().map(line).collect::<Vec<_>>().join("\n"),
    }
}
