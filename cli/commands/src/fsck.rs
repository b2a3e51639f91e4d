//! `polyfs fsck`: runs the consistency checks, and prints their progress and findings.
//!
//! The exit code is 1 if there is a finding, or if a region was not checked.

mod shards;

use std::collections::BTreeSet;
use std::process::ExitCode;

use indicatif::ProgressBar;
use polyfs_access::fsck::{Coverage, Progress, Report};
use polyfs_cli_support::{output, progress};
use polyfs_command_line::CommonOptions;
use polyfs_connect::checks;
use polyfs_region::audit::Finding;
use polyfs_schema::escape::escaped;
use polyfs_schema::master_rpc::RegionLine;
use polyfs_schema::place::Ino;
use serde_json::{Value, json};

use self::shards::RemovedShards;
use crate::cluster;
use crate::machine::temp_files;

/// Audits and prints.
pub(crate) fn run(options: &CommonOptions) -> anyhow::Result<ExitCode> {
    let bar = progress::start("checking", "", options.json);
    let report = cluster::block_on(async {
        let access = cluster::reach(&options.cluster).await?;
        let show = |progress| show(&bar, progress);
        let checked = checks::fsck_spilling(access.clone(), temp_files::scratch(), &show).await?;
        Ok((checked, RemovedShards::count(&access).await))
    });
    bar.finish_and_clear();
    let ((report, coverage), removed) = report?;
    let text = if options.json {
        format!("{:#}", to_json(&report, &coverage, &removed))
    } else {
        removed.annotate_text(to_text(&report, &coverage))
    };
    output::print(&text)?;
    Ok(
        if report.findings.is_empty() && coverage.regions.is_empty() {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        },
    )
}

fn show(bar: &ProgressBar, progress: Progress) {
    match progress.total {
        Some(total) => {
            bar.set_style(progress::style("{pos}/{len} {eta}"));
            bar.set_length(total);
        }
        None => {
            bar.set_style(progress::style("{pos}"));
            bar.unset_length();
        }
    }
    bar.set_position(progress.done);
    if bar.message() != progress.stage {
        bar.set_message(progress.stage);
        bar.reset_eta();
        // The rate limit would skip a short stage.
        bar.force_draw();
    }
}

fn is_complete(report: &Report, coverage: &Coverage) -> bool {
    coverage.regions.is_empty() && report.unsettled == 0
}

/// The label of the volume whose pool has this region, unless only its clones are left.
fn pool_owner(coverage: &Coverage, line: &RegionLine) -> Option<String> {
    let root = coverage.paths.of(line.places.pool()?.root());
    Some(String::from_utf8_lossy(root.strip_suffix(b":/")?).into_owned())
}

fn to_json(report: &Report, coverage: &Coverage, removed: &RemovedShards) -> Value {
    let path = |ino: &Ino| String::from_utf8_lossy(&coverage.paths.of(*ino)).into_owned();
    let finding = |found: &Finding| {
        let inodes: Vec<u64> = found.subjects().iter().map(|ino| ino.0).collect();
        let paths: Vec<String> = found.subjects().iter().map(path).collect();
        json!({
            "kind": found.kind(),
            "code": found.kind(),
            "what": found.released_text(),
            "inodes": inodes,
            "paths": paths,
        })
    };
    json!({
        "clean": report.findings.is_empty() && is_complete(report, coverage),
        "unchecked_regions": coverage.regions.iter().map(|line| line.group.0).collect::<Vec<_>>(),
        "unchecked_volumes": BTreeSet::from_iter(coverage.regions.iter().filter_map(|line| pool_owner(coverage, line))),
        "unchecked_paths": coverage.inodes.iter().map(path).collect::<Vec<_>>(),
        "regions": report.regions,
        "inodes": report.inodes,
        "chunks": report.chunks,
        "chunks_verified": report.verified,
        "shards_on_removed_nodes": removed.0,
        "unsettled": report.unsettled,
        "findings": report.findings.iter().map(finding).collect::<Vec<_>>(),
    })
}

fn to_text(report: &Report, coverage: &Coverage) -> String {
    let path = |ino: &Ino| escaped(&coverage.paths.of(*ino)).to_string();
    let mut text = String::new();
    for found in &report.findings {
        let paths: Vec<String> = found.subjects().iter().map(path).collect();
        text += &match paths.is_empty() {
            true => format!("{}: {found}\n", found.kind()),
            false => format!("{}: {found} ({})\n", found.kind(), paths.join(", ")),
        };
    }
    for ino in &coverage.inodes {
        text += &format!("not checked: {}\n", path(ino));
    }
    for line in &coverage.regions {
        let pool = pool_owner(coverage, line)
            .map(|name| format!(" of volume {name}"))
            .unwrap_or_default();
        text += &format!(
            "not checked: region {}{pool} is unavailable; see `polyfs status`\n",
            line.group
        );
    }
    if report.unsettled > 0 {
        text += &format!(
            "{} items changed too fast to be checked; run it again under less write load\n",
            report.unsettled
        );
    }
    let Report {
        regions,
        inodes,
        verified,
        ..
    } = report;
    text += &format!("read {regions} regions, {inodes} inodes, {verified} chunks: ");
    text += &match report.findings.len() {
        count if !is_complete(report, coverage) => {
            format!("{count} findings, but the check is incomplete")
        }
        0 => "all is well".to_owned(),
        count => format!("{count} findings"),
    };
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn to_text(report: &Report) -> String {
        super::to_text(report, &Coverage::default())
    }

    fn to_json(report: &Report) -> Value {
        super::to_json(report, &Coverage::default(), &RemovedShards(0))
    }

    #[test]
    fn an_incomplete_check_is_not_clean() {
        let report = Report {
            unsettled: 1,
            ..Report::default()
        };
        assert!(to_text(&report).ends_with("the check is incomplete"));
        assert_eq!(to_json(&report)["clean"], false);
    }

    #[test]
    fn findings_appear_in_text_and_json() {
        let mut report = Report::default();
        assert!(to_text(&report).ends_with("all is well"));
        assert_eq!(to_json(&report)["clean"], true);
        report.findings.push(Finding::Forgotten { ino: Ino(77) });
        let json = to_json(&report);
        assert_eq!(json["findings"][0]["kind"], "forgotten");
        assert_eq!(json["findings"][0]["inodes"][0], 77);
        assert_eq!(json["findings"][0]["code"], "forgotten");
        let released = format!("{:?} has no name and nobody waits for its end", Ino(77));
        assert_eq!(json["findings"][0]["what"], released);
        assert!(to_text(&report).contains("has no name and no orphan record"));
        assert!(to_text(&report).contains("1 findings"));
    }
}
