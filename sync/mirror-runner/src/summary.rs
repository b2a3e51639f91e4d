//! Prints what a synchronisation did, and derives its exit code.

use std::process::ExitCode;

use polyfs_cli_support::format::bytes;
use polyfs_cli_support::output;
use polyfs_mirror::{Problem, Report, Side, TreePath};
use serde_json::{Value, json};

/// Failures tend to share one cause. JSON lists all of them.
const FAILURES_LISTED_MAX: usize = 20;

/// Prints warnings to stderr and one line of totals to stdout. `labels` name the left and the right side.
pub fn print(
    report: &Report,
    labels: [&'static str; 2],
    dry_run: bool,
    json: bool,
) -> anyhow::Result<ExitCode> {
    for warning in warnings(report, labels) {
        output::notice(&warning);
    }
    output::print(&match (json, dry_run) {
        (true, _) => to_json(report, labels, dry_run).to_string(),
        (false, true) => format!("dry run: {}", totals(report, labels)),
        (false, false) => totals(report, labels),
    })?;
    Ok(if is_done(report, labels) {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// A mirror reports what its target cannot store and goes on, but a restore is incomplete without it.
fn is_done(report: &Report, labels: [&str; 2]) -> bool {
    let is_restore = labels[Side::Right] == "volume";
    report.is_complete() && (!is_restore || report.skipped.is_empty())
}

/// The main reason why a round is incomplete.
pub(crate) fn obstacle(report: &Report) -> Option<String> {
    held_deletes(report, true).or_else(|| report.failed.first().map(Problem::to_string))
}

/// Adds a round that retried all that had failed in `total`.
pub(crate) fn add_retry(total: &mut Report, retry: Report) {
    for side in Side::BOTH {
        total.copied[side] += retry.copied[side];
        total.removed[side] += retry.removed[side];
        total.updated[side] += retry.updated[side];
    }
    total.bytes += retry.bytes;
    total.resumed_bytes += retry.resumed_bytes;
    total.conflicts.extend(retry.conflicts);
    total.preserved.extend(retry.preserved);
    total.skipped.extend(retry.skipped);
    total.failed = retry.failed;
    total.held_deletes = total.held_deletes.max(retry.held_deletes);
}

fn held_deletes(report: &Report, is_mirror: bool) -> Option<String> {
    let undo = if is_mirror {
        "; to bring a volume's files back, stop the mirror and run it with --restore --undelete TIME; to bring back those of a two-way target, with --once --reset"
    } else {
        ""
    };
    let count = report.held_deletes;
    (count > 0).then(|| format!("withheld {count} deletions, because most files are gone; if that is intended, run once with --allow-mass-delete{undo}"))
}

fn warnings(report: &Report, [_, right]: [&str; 2]) -> Vec<String> {
    let conflicts = report
        .conflicts
        .iter()
        .map(|path| format!("conflict: the other version is in {path}"));
    let preserved = report
        .preserved
        .iter()
        .map(|path| format!("replaced: the {right}'s own version is in {path}"));
    let skipped = report
        .skipped
        .iter()
        .map(|problem| format!("skipped: {problem}"));
    let failed = report
        .failed
        .iter()
        .take(FAILURES_LISTED_MAX)
        .map(|problem| format!("failed: {problem}"));
    conflicts
        .chain(preserved)
        .chain(skipped)
        .chain(failed)
        .chain(held_deletes(report, right == "target"))
        .collect()
}

fn totals(report: &Report, labels: [&str; 2]) -> String {
    let nonzero = |counts: &[(u64, &str)]| {
        let counts = counts.iter().filter(|(count, _)| *count > 0);
        counts
            .map(|(count, what)| format!("{count} {what}"))
            .collect::<Vec<_>>()
    };
    let mut parts = Vec::new();
    for side in Side::BOTH {
        let changes = nonzero(&[
            (report.copied[side], "copied"),
            (report.removed[side], "deleted"),
            (report.updated[side], "updated"),
        ]);
        if !changes.is_empty() {
            parts.push(format!("{}: {}", labels[side], changes.join(", ")));
        }
    }
    if parts.is_empty() {
        parts.push(
            if is_done(report, labels) {
                "up to date"
            } else {
                "nothing changed"
            }
            .into(),
        );
    }
    for (count, what) in [
        (report.bytes, "transferred"),
        (report.resumed_bytes, "resumed"),
    ] {
        parts.extend((count > 0).then(|| format!("{} {what}", bytes(count))));
    }
    parts.extend(nonzero(&[
        (report.conflicts.len() as u64, "in conflict"),
        (report.skipped.len() as u64, "skipped"),
        (report.failed.len() as u64, "failed"),
        (
            report.foreign,
            &format!("only in the {}", labels[Side::Right]),
        ),
    ]));
    parts.join("; ")
}

fn to_json(report: &Report, labels: [&str; 2], dry_run: bool) -> Value {
    let paths = |paths: &[TreePath]| paths.iter().map(TreePath::to_string).collect::<Value>();
    let problems = |problems: &[Problem]| {
        problems
            .iter()
            .map(|it| json!({ "path": it.path.to_string(), "reason": it.reason }))
            .collect::<Value>()
    };
    let mut json = json!({
        "done": is_done(report, labels),
        "dry_run": dry_run,
        "bytes": report.bytes,
        "resumed_bytes": report.resumed_bytes,
        "conflicts": paths(&report.conflicts),
        "preserved": paths(&report.preserved),
        "foreign": report.foreign,
        "skipped": problems(&report.skipped),
        "failed": problems(&report.failed),
        "withheld_deletions": report.held_deletes,
    });
    for side in Side::BOTH {
        json[labels[side]] = json!({ "copied": report.copied[side], "deleted": report.removed[side], "updated": report.updated[side] });
    }
    json
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_that_skips_a_path_is_not_done() {
        let skipped = vec![Problem {
            path: TreePath::new("fifo").unwrap(),
            reason: "special".into(),
        }];
        let report = Report {
            skipped,
            ..Report::default()
        };
        assert_eq!(to_json(&report, ["volume", "target"], false)["done"], true);
        assert_eq!(to_json(&report, ["target", "volume"], false)["done"], false);
    }

    #[test]
    fn a_successful_retry_adds_its_copies_and_clears_the_failure() {
        let labels = ["volume", "target"];
        let copied = Report {
            copied: [0, 1],
            bytes: 5,
            ..Report::default()
        };
        let failed = vec![Problem {
            path: TreePath::new("a\n").unwrap(),
            reason: "busy".into(),
        }];
        let mut total = Report {
            failed,
            ..copied.clone()
        };
        assert_eq!(warnings(&total, labels), [r"failed: a\n: busy"]);
        add_retry(&mut total, copied);
        assert_eq!(totals(&total, labels), "target: 2 copied; 10 B transferred");
        assert_eq!(obstacle(&total), None);
    }
}
