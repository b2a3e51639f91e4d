//! Compares PolyFS with the local disk and other distributed filesystems on this machine.
//!
//! The harness is the Python package in `xtask/bench/`. A run takes long and needs idle CPUs, so it is not part of CI.

mod chart;
mod results;
mod verdict;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use self::results::Results;
use crate::install;
use crate::workspace::Workspace;
use polyfs_processes::{self as process, Echo};

/// `cargo xtask bench`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// What to measure
    #[arg(value_enum, default_value_t)]
    tool: Tool,
    /// The harness's long profile instead of its quick one
    #[arg(long)]
    full: bool,
    /// What to compare with; `deferred`, `tls` and `encrypted` are further PolyFS clusters, and `glusterfs-db` (topology only) is tuned for databases [default: glusterfs; for topology also glusterfs-db and cephfs; for ratios also cephfs and moosefs]
    #[arg(long, value_delimiter = ',', value_parser = PEERS)]
    peers: Vec<String>,
    /// Only these rows of `ratios` or `topology`, such as pgbench,sqlite-wal
    #[arg(long, value_name = "NAMES")]
    rows: Option<String>,
    /// Leave GlusterFS out
    #[arg(long)]
    no_glusterfs: bool,
    /// A directory for the servers' data, on the disk to measure
    #[arg(long, default_value = "/var/tmp", value_name = "DIR")]
    disk: PathBuf,
    /// Use this binary instead of building polyfs with the dist profile
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Where the results go (JSON); the table is printed [default: /var/tmp/polyfs-bench.json, or polyfs-TOOL.json]
    #[arg(long)]
    out: Option<PathBuf>,
    /// Put the table, and the comparison's chart, into the manual
    #[arg(long)]
    write: bool,
    /// Measure nothing: report on the results of an earlier run
    #[arg(long)]
    report: bool,
    /// Options for the harness; `-- --help` lists them
    #[arg(last = true)]
    more: Vec<String>,
}

/// A subcommand of the harness.
#[derive(Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
enum Tool {
    /// Every workload on every filesystem
    #[default]
    Compare,
    /// The performance targets
    Ratios,
    /// The requests, log entries and system calls of one operation
    Counts,
    /// The cost of 200 idle mounts
    Idle,
    /// The pause of writes when servers fail
    Faults,
    /// How costs grow with regions, file data and files
    Capacity,
    /// Databases and copies on three emulated hosts, with network and sync delays
    Topology,
    /// What light, steady work costs the nodes' disks and links
    Wear,
}

impl Tool {
    const fn name(self) -> &'static str {
        match self {
            Self::Compare => "compare",
            Self::Ratios => "ratios",
            Self::Counts => "counts",
            Self::Idle => "idle",
            Self::Faults => "faults",
            Self::Capacity => "capacity",
            Self::Topology => "topology",
            Self::Wear => "wear",
        }
    }
}

impl Arguments {
    fn out(&self) -> PathBuf {
        let name = match self.tool {
            Tool::Compare => "bench",
            tool => tool.name(),
        };
        let default = || format!("/var/tmp/polyfs-{name}.json").into();
        self.out.clone().unwrap_or_else(default)
    }

    /// `None` leaves the choice to the harness.
    fn peers(&self) -> Option<Vec<&str>> {
        let mut peers = match (self.peers.is_empty(), self.tool) {
            (false, _) => self.peers.iter().map(String::as_str).collect(),
            (true, Tool::Compare) => vec!["glusterfs"],
            (true, Tool::Ratios) => vec!["glusterfs", "cephfs", "moosefs"],
            (true, Tool::Topology) => vec!["glusterfs", "glusterfs-db", "cephfs"],
            (true, _) => return None,
        };
        peers.retain(|peer| !peer.starts_with("glusterfs") || !self.no_glusterfs);
        Some(peers)
    }
}

/// What the harness needs before it can fetch the other programs.
const PACKAGES: [&str; 5] = ["python3", "iproute2", "gcc", "libc6-dev", "git"];
const PEERS: [&str; 9] = [
    "bindfs",
    "deferred",
    "tls",
    "encrypted",
    "glusterfs",
    "glusterfs-db",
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
/// Between these lines of docs/reference/performance.md lies what a run wrote.
const MARKS: (&str, &str) = (
    "<!-- begin: cargo xtask bench --write -->\n",
    "<!-- end -->\n",
);

/// Starts everything, measures, and takes everything down.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let workspace = Workspace::load()?;
    let is_comparison = arguments.tool == Tool::Compare;
    ensure!(
        !matches!(
            arguments.tool,
            Tool::Idle | Tool::Faults | Tool::Capacity | Tool::Wear
        ) || !(arguments.report || arguments.write),
        "--report and --write apply only to `compare`, `ratios`, `counts` and `topology`"
    );
    if arguments.more.iter().any(|word| word == "--help") {
        return harness(&workspace, arguments.tool, &["--help".into()]);
    }
    if arguments.report && !is_comparison {
        let mut options = vec!["--report".into(), "--out".into(), arguments.out().into()];
        options.extend(arguments.write.then(|| "--write".into()));
        return harness(&workspace, arguments.tool, &options);
    }
    if !arguments.report {
        ensure!(
            nix::unistd::geteuid().is_root(),
            "mounting and dropping caches needs root"
        );
        measure(arguments, &workspace)?;
    }
    if is_comparison {
        report(arguments, &workspace)?;
    }
    Ok(())
}

fn harness(workspace: &Workspace, tool: Tool, options: &[OsString]) -> Result<()> {
    let packages = ["xtask", "harness/acceptance/scripts"].map(|it| workspace.root.join(it));
    let mut command = process::command("python3");
    command
        .args(["-B", "-m", "bench", tool.name()])
        .args(options)
        .env("PYTHONPATH", std::env::join_paths(packages)?);
    let finished = process::run(&mut command, LIMIT, Echo::Show)?;
    ensure!(
        finished.success(),
        "`bench {}` failed or missed a target",
        tool.name()
    );
    Ok(())
}

fn measure(arguments: &Arguments, workspace: &Workspace) -> Result<()> {
    install::debian(&PACKAGES)?;
    if arguments.peers.iter().any(|peer| peer == "seaweedfs") {
        install::seaweedfs()?;
    }
    let binary = match &arguments.binary {
        Some(binary) => binary.clone(),
        None => {
            let mut build =
                workspace.cargo(&["build", "--profile=dist", "--package", "polyfs-cli"]);
            process::check("the dist build", &mut build, LIMIT)?;
            workspace.target.join("dist/polyfs")
        }
    };
    let is_comparison = arguments.tool == Tool::Compare;
    let run = |peers: Option<&Vec<&str>>, out: &Path, more: &[String]| {
        let paths = [
            ("--binary", &*binary),
            ("--disk", &arguments.disk),
            ("--out", out),
        ];
        let mut options: Vec<OsString> = Vec::new();
        options.extend(
            paths
                .iter()
                .flat_map(|(flag, path)| [flag.into(), path.into()]),
        );
        options.extend(peers.map(|peers| format!("--peers={}", peers.join(",")).into()));
        options.extend(
            arguments
                .rows
                .iter()
                .map(|rows| format!("--rows={rows}").into()),
        );
        options.extend(arguments.full.then(|| "--full".into()));
        options.extend(is_comparison.then(|| "--quiet".into()));
        options.extend((arguments.write && !is_comparison).then(|| "--write".into()));
        options.extend(more.iter().map(OsString::from));
        harness(workspace, arguments.tool, &options)
    };
    let (out, mut peers) = (arguments.out(), arguments.peers());
    let undisturbed = undisturbed(&out);
    if undisturbed.exists() {
        std::fs::remove_file(&undisturbed)?;
    }
    run(peers.as_ref(), &out, &arguments.more)?;
    if is_comparison && arguments.more.is_empty() {
        peers
            .get_or_insert_default()
            .retain(|peer| *peer == "glusterfs");
        run(
            peers.as_ref(),
            &undisturbed,
            &UNDISTURBED.map(str::to_owned),
        )?;
    }
    Ok(())
}

/// Where the results of [`UNDISTURBED`] go.
fn undisturbed(out: &Path) -> PathBuf {
    out.with_extension("warm.json")
}

/// Prints the table and the verdict, and updates the docs if asked to.
fn report(arguments: &Arguments, workspace: &Workspace) -> Result<()> {
    let mut results = Results::load(&arguments.out())?;
    let text = format!("{}\n\n{}", results.circumstances(), results.table());
    println!("{text}");
    if arguments.write {
        let docs = workspace.root.join("docs");
        write_down(&docs.join("reference/performance.md"), &text)?;
        std::fs::write(
            docs.join("pictures/performance.svg"),
            chart::draw(&results)?,
        )?;
    }
    let undisturbed = undisturbed(&arguments.out());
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
