//! The parts that run every workload of `polyfs-jepsen` under every nemesis.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use polyfs_processes::metadata::Metadata;
use polyfs_processes::{self as process, Echo, inspect};

use super::setup::Setup;
use super::suite::{Outcome, Suite};
use crate::jepsen;

/// How long the clients work in each cell.
const SECONDS: u64 = 20;
/// The incidents of `features` and the takeovers of `exclusive-volume` add many minutes.
const CELL_LIMIT: Duration = Duration::from_secs(31 * 60);
/// Holds the output of the failed cells, in a directory for each metadata mode.
const OUT: &str = "/var/tmp/polyfs-jepsen";

/// An item is `WORKLOAD/NEMESIS`.
pub(super) fn open(setup: Setup<'_>, metadata: Metadata) -> Result<Suite<'_>> {
    let program = jepsen::build(&setup.workspace.root, &setup.workspace.target)?;
    let mut list = process::command(&program);
    let list = process::check("polyfs-jepsen list", list.arg("list"), CELL_LIMIT)?;
    let (seed, mode) = (setup.first_seed, metadata.name());
    let arguments = move |cell: &str| {
        let cell = cell.replace('/', " --nemesis ");
        format!("run --workload {cell} --seconds {SECONDS} --seed {seed} --metadata {mode}")
    };
    let replay = move |cell: &str| {
        let flag = setup.binary_flag();
        format!("cargo run -p polyfs-jepsen -- {}{flag}", arguments(cell))
    };
    let suite = Suite::new("cells", cells(&list)?, replay, move || {
        ensure!(nix::unistd::geteuid().is_root(), "real clusters need root");
        let (binary, out) = (setup.binary()?, Path::new(OUT).join(mode));
        Ok(move |cell: &str, _| {
            let mut command = process::command(&program);
            command.args(arguments(cell).split(' '));
            command.arg("--binary").arg(&binary).arg("--out").arg(&out);
            let finished = process::run(&mut command, CELL_LIMIT, Echo::Hide)?;
            let text = finished.text.trim_end();
            let directory = out.join(format!("{}-{seed}", cell.replace('/', "-")));
            if !finished.success() {
                let lines: Vec<&str> = text.lines().take(100).collect();
                return Ok(Outcome::Failed(lines.join("\n") + &keep_output(&directory)));
            }
            println!("{text}");
            remove_output(&directory);
            Ok(Outcome::passed(1))
        })
    });
    Ok(suite.jobs(2))
}

/// Moves a failed cell's output to where a retry does not replace it. Returns a line that says where.
fn keep_output(directory: &Path) -> String {
    let mut names =
        (1..u32::MAX).map(|number| directory.with_extension(format!("failed-{number}")));
    match names.find(|name| !name.exists()) {
        Some(kept) if std::fs::rename(directory, &kept).is_ok() => {
            format!("\nthe output was moved to {}", kept.display())
        }
        _ => String::new(),
    }
}

/// With fresh seeds no run overwrites an earlier one, so the histories of passed cells would fill the disk.
fn remove_output(directory: &Path) {
    let Ok(directory) = directory.canonicalize() else {
        return;
    };
    let mounts = inspect::mounts();
    if !mounts.iter().any(|point| point.starts_with(&directory)) {
        let _left_behind = std::fs::remove_dir_all(directory);
    }
}

fn cells(list: &str) -> Result<Vec<String>> {
    fn names(section: &str) -> Vec<&str> {
        let rows = section.lines().filter(|line| line.starts_with("  "));
        rows.filter_map(|row| row.split_whitespace().next())
            .collect()
    }
    let (workloads, nemeses) = list
        .split_once("workloads:\n")
        .and_then(|(_, rest)| rest.split_once("\nnemeses:\n"))
        .context("`polyfs-jepsen list` names no nemeses")?;
    let nemeses = names(nemeses);
    let row = |workload| nemeses.iter().map(move |it| format!("{workload}/{it}"));
    Ok(names(workloads).into_iter().flat_map(row).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cell_comes_once() {
        let list = "scenarios:\n  s  one\nworkloads:\n  a  one\n  b  two\nnemeses:\n  x  one\n  y  two\n  z  three\n";
        let expected = ["a/x", "a/y", "a/z", "b/x", "b/y", "b/z"];
        assert_eq!(cells(list).unwrap(), expected);
    }
}
