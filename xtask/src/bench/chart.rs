//! The benchmark's bar chart: one panel per workload, one bar per replicated filesystem.

use std::fmt::{self, Write as _};

use super::results::{Metric, Results, UNREPLICATED, rounded};

/// Each panel's metric and title.
const PANELS: [(&str, &str); 12] = [
    ("untar", "untar"),
    ("cp -a", "cp -a"),
    ("git clone --local", "git clone"),
    ("meta 1 proc create", "create 4 KiB files"),
    ("meta 1 proc stat", "warm stat"),
    ("grep -r cold", "cold grep -r"),
    ("fio seq write 1M, end_fsync", "sequential write"),
    ("fio seq read 1M cold", "cold sequential read"),
    ("fio rand read 4K cold QD1", "cold random 4 KiB read"),
    ("fio rand write 4K fsync=1, 1 job", "synced 4 KiB write"),
    (
        "sqlite3 insert, one transaction each, journal=delete",
        "SQLite, rollback journal",
    ),
    ("pgbench -c 4 (TPC-B)", "pgbench"),
];
const COLUMNS: usize = 3;
const PANEL_WIDTH: usize = 310;
const LINE: usize = 17;
const BAR_START: f64 = 120.0;
const BAR_LENGTH: f64 = 135.0;

/// Returns the chart as an SVG document.
pub(super) fn draw(results: &Results) -> Result<String, fmt::Error> {
    let mut targets = results.targets();
    targets.retain(|(name, _)| !UNREPLICATED.contains(name));
    let panels: Vec<_> = PANELS
        .iter()
        .filter_map(|(name, title)| Some((results.metrics.get(*name)?, title)))
        .collect();
    let panel_height = (targets.len() + 2) * LINE;
    let width = COLUMNS * PANEL_WIDTH;
    let height = 2 * LINE + panels.len().div_ceil(COLUMNS) * panel_height;
    let mut svg = format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="12">
<rect width="100%" height="100%" fill="white"/>
<text x="10" y="20">Longer bars are faster. Light grey: fsync does not wait for the servers' disks.</text>
"#
    );
    for (index, (metric, title)) in panels.into_iter().enumerate() {
        let x = index % COLUMNS * PANEL_WIDTH;
        let y = 3 * LINE + index / COLUMNS * panel_height;
        let unit = &metric.unit;
        writeln!(
            svg,
            r#"<g transform="translate({x} {y})"><text x="10" font-weight="bold">{title} ({unit})</text>"#
        )?;
        for (row, (name, heading)) in targets.iter().enumerate() {
            let y = (row + 1) * LINE;
            let bar = bar(metric, name, y).unwrap_or_default();
            writeln!(svg, r#"<text x="10" y="{y}">{heading}</text>{bar}"#)?;
        }
        svg.push_str("</g>\n");
    }
    Ok(svg + "</svg>\n")
}

fn bar(metric: &Metric, target: &str, baseline: usize) -> Option<String> {
    let length = metric.share_of_best(target)? * BAR_LENGTH;
    let value = rounded(metric.median(target)?);
    let colour = match target {
        "polyfs" | "deferred" | "tls" | "encrypted" => "#1f6fc4",
        "moosefs" | "seaweedfs" => "#c8c8c8",
        _ => "#707070",
    };
    let (top, end) = (baseline - 10, BAR_START + length + 4.0);
    Some(format!(
        r#"<rect x="{BAR_START}" y="{top}" width="{length:.0}" height="12" fill="{colour}"/><text x="{end:.0}" y="{baseline}">{value}</text>"#
    ))
}
