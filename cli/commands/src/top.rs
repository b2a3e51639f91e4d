//! `polyfs top`: the current load of volumes and mounts, and contended locks.

use std::io::IsTerminal as _;
use std::time::Duration;

use anyhow::bail;
use comfy_table::CellAlignment;
use polyfs_args::Top;
use polyfs_cli_support::format::{bytes, table};
use polyfs_cli_support::output;
use polyfs_schema::escape::escaped;
use serde_json::Value;

use crate::cluster;
use crate::metrics::{Collected, deferral, live};

const INTERVAL: Duration = Duration::from_secs(1);
/// The length of each table while the screen refreshes.
const SCREEN_ROWS_MAX: usize = 10;
const LOAD_COLUMNS: [&str; 5] = ["OPS/S", "READ/S", "WRITE/S", "MEAN", "SLOWEST"];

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
            let mut json = live::current(&all);
            json["suggest_deferred"] = deferral::suggestions(&access, &all).await.into();
            let is_read = match (options.common.json, repeats) {
                (true, true) => output::print_to_reader(&json.to_string()),
                (true, false) => output::print_to_reader(&format!("{json:#}")),
                _ if redraws => output::redraw(&to_text(&json, SCREEN_ROWS_MAX)),
                (false, true) => output::print_to_reader(&(to_text(&json, usize::MAX) + "\n")),
                (false, false) => output::print_to_reader(&to_text(&json, usize::MAX)),
            };
            if !is_read? || !repeats {
                return Ok(());
            }
            tokio::time::sleep(INTERVAL).await;
        }
    })
}

fn to_text(json: &Value, rows_max: usize) -> String {
    let mut sections = Vec::new();
    let mut section =
        |key: &str, names: &[&str], figures: &[&str], row: fn(&Value) -> Vec<String>| {
            let mut rows: Vec<_> = items(&json[key]).iter().collect();
            rows.sort_by_key(|it| {
                std::cmp::Reverse((
                    whole(&it["oldest_operation_seconds"]),
                    whole(&it["ops_per_second"]),
                ))
            });
            let mut table = table(&[names, figures].concat());
            table.add_rows(rows.iter().take(rows_max).map(|it| row(it)));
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
    section("volumes", &["VOLUME", "MOUNTS"], &LOAD_COLUMNS, |it| {
        with_load(it, vec![name(&it["name"]), it["mounts"].to_string()])
    });
    section(
        "mounts",
        &["HOST", "MOUNTPOINT", "VOLUME"],
        &LOAD_COLUMNS,
        |it| {
            let at = if it["snapshot"].is_null() { "" } else { "@" };
            with_load(
                it,
                vec![
                    name(&it["host"]),
                    name(&it["mountpoint"]),
                    name(&it["volume"]) + at + &name(&it["snapshot"]),
                ],
            )
        },
    );
    section(
        "locks",
        &["VOLUME", "CONTENDED LOCK", "HELD BY", "WANTED BY"],
        &[],
        |it| {
            vec![
                name(&it["volume"]),
                name(&it["path"]),
                processes(&it["holders"]),
                processes(&it["waiters"]),
            ]
        },
    );
    if sections.is_empty() {
        sections.push("no mount reports its load".into());
    }
    for volume in items(&json["suggest_deferred"]).iter().map(name) {
        sections.push(format!(
            "volume {volume} mostly waits for metadata commits; `polyfs volume set {volume} --metadata deferred` is faster, but a crashed mount then loses its last unsynced changes"
        ));
    }
    for node in items(&json["missing_nodes"]) {
        sections.push(format!(
            "node n{node} did not respond or needs an upgrade; some mounts may be missing"
        ));
    }
    sections.join("\n\n")
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn name(value: &Value) -> String {
    escaped(value.as_str().unwrap_or_default()).to_string()
}

#[expect(clippy::cast_possible_truncation, reason = "it saturates")]
fn whole(value: &Value) -> u64 {
    value.as_f64().unwrap_or_default().round() as u64
}

fn with_load(load: &Value, mut cells: Vec<String>) -> Vec<String> {
    let latency = |key: &str| {
        load[key]
            .as_f64()
            .map_or_else(|| "-".into(), |seconds| format!("{:.2} ms", seconds * 1e3))
    };
    cells.extend([
        whole(&load["ops_per_second"]).to_string(),
        bytes(whole(&load["read_bytes_per_second"])),
        bytes(whole(&load["write_bytes_per_second"])),
        latency("latency_mean_seconds"),
        match whole(&load["oldest_operation_seconds"]) {
            0 => latency("latency_max_seconds"),
            seconds => format!("waiting {seconds} s"),
        },
    ]);
    cells
}

fn processes(list: &Value) -> String {
    let line = |it: &Value| {
        format!(
            "{}[{}] on {}:{}",
            name(&it["command"]),
            it["pid"],
            name(&it["host"]),
            name(&it["mountpoint"])
        )
    };
    match items(list) {
        [] => "released or unknown".into(),
        all => all.iter().map(line).collect::<Vec<_>>().join("\n"),
    }
}
