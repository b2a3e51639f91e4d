//! Compares PolyFS with the local disk and other distributed filesystems on this machine.
//!
//! The harness is in `bench/` of [`Workspace::shared`]. A run takes long and needs idle CPUs, so it is not part of CI.

mod chart;
mod results;
mod verdict;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use self::results::Results;
use crate::workspace::Workspace;
use polyfs_processes::{self as process, Echo};

/// `cargo xtask bench`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// The harness's long profile instead of its quick one
    #[arg(long)]
    full: bool,
    /// What to compare with; `deferred` and `tls` are further PolyFS clusters
    #[arg(long, value_delimiter = ',', value_parser = PEERS, default_value = "glusterfs")]
    peers: Vec<String>,
    /// Leave GlusterFS out
    #[arg(long)]
    no_glusterfs: bool,
    /// Where everybody's data lies: on the disk that is to be measured with
    #[arg(long, default_value = "/var/tmp", value_name = "DIR")]
    disk: PathBuf,
    /// Use this binary instead of building polyfs with the dist profile
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Where the results go (JSON); the table is printed
    #[arg(long, default_value = "/var/tmp/polyfs-bench.json")]
    out: PathBuf,
    /// Put the table and the chart into docs/performance.md
    #[arg(long)]
    write: bool,
    /// Measure nothing: report on the results of an earlier run
    #[arg(long)]
    report: bool,
    /// Given to the harness as it is
    #[arg(last = true)]
    more: Vec<String>,
}

const PEERS: [&str; 6] = [
    "deferred",
    "tls",
    "glusterfs",
    "cephfs",
    "moosefs",
    "seaweedfs",
];
const LIMIT: Duration = Duration::from_secs(4 * 3600);
/// Before each cold row the harness drops all of the machine's caches, those of the targets that it has just read too, so
/// in a whole run only the last of them is read warm. These rounds have nothing cold in them. They are many: a file is read up
/// to 10% faster or slower for good, by where the kernel happened to lay its pages, and only new files tell more.
const UNDISTURBED: [&str; 6] = [
    "--only",
    "^(seqwrite|seqread_warm)",
    "--set",
    "rounds=241",
    "--deadline",
    "1500",
];
/// Between these lines of docs/performance.md lies what a run wrote.
const MARKS: (&str, &str) = (
    "<!-- begin: cargo xtask bench --write -->\n",
    "<!-- end -->\n",
);

/// Starts everything, measures, and takes everything down.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let workspace = Workspace::load()?;
    let harness = workspace.shared().join("bench");
    ensure!(
        harness.join("bench.py").is_file(),
        "{} is not there; set POLYFS_SHARED to the directory that holds bench/",
        harness.join("bench.py").display()
    );
    if !arguments.report {
        ensure!(
            nix::unistd::geteuid().is_root(),
            "mounting and dropping caches needs root"
        );
        everything(arguments, &workspace, &harness)?;
    }
    report(arguments, &workspace)
}

fn everything(arguments: &Arguments, workspace: &Workspace, harness: &Path) -> Result<()> {
    let built = match &arguments.binary {
        Some(binary) => binary.clone(),
        None => {
            let mut build =
                workspace.cargo(&["build", "--profile=dist", "--package", "polyfs-cli"]);
            process::check("the dist build", &mut build, LIMIT)?;
            workspace.target.join("dist/polyfs")
        }
    };
    let home = format!("polyfs-bench-{}", std::process::id());
    let home = std::path::absolute(arguments.disk.join(home))?;
    let compare = |peers: &[&str], out: &Path, options: &[String]| {
        std::fs::create_dir_all(&home)?;
        // The harness finds processes by this name.
        let binary = home.join("polyfs");
        std::fs::copy(&built, &binary).with_context(|| built.display().to_string())?;
        let mut command = process::command("bash");
        command
            .arg(workspace.root.join("xtask/src/bench/targets.sh"))
            .args(["compare", &format!("polyfs {}", peers.join(" "))])
            .arg(if arguments.full { "--full" } else { "--quick" })
            .arg("--out")
            .arg(out)
            .args(options)
            .env("HARNESS", harness)
            .env("POLYFS_BIN", binary)
            .env("PEERS_ROOT", &home);
        let finished = process::run(&mut command, LIMIT, Echo::Show)?;
        ensure!(
            finished.success(),
            "the harness failed; see {}/log",
            home.display()
        );
        Ok(std::fs::remove_dir_all(&home)?)
    };
    let undisturbed = undisturbed(&arguments.out);
    if undisturbed.exists() {
        std::fs::remove_file(&undisturbed)?;
    }
    let mut peers: Vec<&str> = arguments.peers.iter().map(String::as_str).collect();
    peers.retain(|peer| *peer != "glusterfs" || !arguments.no_glusterfs);
    compare(&peers, &arguments.out, &arguments.more)?;
    if arguments.more.is_empty() {
        peers.retain(|peer| *peer == "glusterfs");
        compare(&peers, &undisturbed, &UNDISTURBED.map(str::to_owned))?;
    }
    Ok(())
}

/// Where the results of [`UNDISTURBED`] go.
fn undisturbed(out: &Path) -> PathBuf {
    out.with_extension("warm.json")
}

/// Prints the table and the verdict, and updates the docs if asked to.
fn report(arguments: &Arguments, workspace: &Workspace) -> Result<()> {
    let mut results = Results::load(&arguments.out)?;
    let text = format!("{}\n\n{}", results.circumstances(), results.table());
    println!("{text}");
    if arguments.write {
        let docs = workspace.root.join("docs");
        write_down(&docs.join("performance.md"), &text)?;
        std::fs::write(
            docs.join("pictures/performance.svg"),
            chart::draw(&results)?,
        )?;
    }
    let undisturbed = undisturbed(&arguments.out);
    if undisturbed.is_file() {
        let warm = Results::load(&undisturbed)?;
        println!(
            "Warm reads with no cold read in between:\n\n{}",
            warm.table()
        );
        results.judge_warm_reads_by(warm);
    }
    let verdict = verdict::demands(&results);
    for demand in &verdict {
        println!("{}", demand.text);
    }
    let broken = verdict.iter().filter(|demand| !demand.holds).count();
    ensure!(broken == 0, "{broken} demands do not hold");
    Ok(())
}

fn write_down(page: &Path, text: &str) -> Result<()> {
    let old = std::fs::read_to_string(page).with_context(|| page.display().to_string())?;
    let lost = || format!("{} has lost its marks", page.display());
    let (before, rest) = old.split_once(MARKS.0).with_context(lost)?;
    let (_, after) = rest.split_once(MARKS.1).with_context(lost)?;
    let new = format!("{before}{}\n{text}\n{}{after}", MARKS.0, MARKS.1);
    Ok(std::fs::write(page, new)?)
}
