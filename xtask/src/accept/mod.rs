//! Acceptance lines: what PolyFS must show, each a check with a figure, run against the real binary.
//!
//! Owns the lines ([`TABLE`], [`LONG`]) and nothing about how one is carried out: the topics do that, one file each,
//! with [`context`] and [`mount`] as their tools, and [`runner`] runs each line in a process of its own. A line that
//! does not exist yet is not in the table.

mod backups;
mod bad_input;
mod bad_usage;
mod briefcase;
mod build;
mod console;
mod context;
mod controller;
mod copy;
mod damage;
mod databases;
mod deferred;
mod disk_cache;
mod docker;
mod docker_volumes;
mod doctor;
mod durability;
mod elastic;
mod entries;
mod erasure;
mod exclusive;
mod faults;
mod files;
mod fixture;
mod format;
mod formation;
mod group;
mod hosts;
mod idle;
mod jepsen;
mod keeper;
mod kernel;
mod kubernetes;
mod links;
mod live;
mod load;
mod locks;
mod metrics;
mod mirrors;
mod operate;
mod outage;
mod packages;
mod posix;
mod powercut;
mod recovery;
mod rollback;
mod runner;
mod scale;
mod schedule;
mod scrub;
mod security;
mod shaper;
mod sharing;
mod snapshots;
mod space;
mod suites;
mod transfer;
mod tree;
mod up;
mod upgrade;
mod volumes;
mod vpn;
mod watch;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use polyfs_processes::metadata::Metadata;

pub(crate) use context::{Context, Figure};
pub(crate) use group::{Ending, Group, run_one, upgrades};
pub(crate) use polyfs_processes::inspect::is_mounted;
pub(crate) use polyfs_processes::{cluster, mount};
pub(crate) use runner::{LineArguments, Options, run_line};

use crate::docker28;
use crate::workspace::Workspace;

/// One acceptance line.
pub(crate) struct Line {
    /// Short and stable: what `--only` matches.
    pub(crate) id: &'static str,
    /// What it shows, as a sentence.
    pub(crate) title: &'static str,
    /// What the machine must offer.
    pub(crate) needs: Needs,
    /// Debian packages it uses.
    pub(crate) packages: &'static [&'static str],
    /// When it is given up, hung or not.
    pub(crate) limit: Duration,
    /// Carries it out.
    pub(crate) run: fn(&Context) -> Result<Figure>,
}

/// What a line needs of the machine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Needs {
    /// Nothing special.
    Nothing,
    /// root and /dev/fuse.
    Mount,
}

/// The lines of every day, in the order they run. This table decides what CI holds us to.
const TABLE: &[&Line] = &[
    &build::VERSION,
    &build::WRONG_ARGUMENT,
    &up::START,
    &up::STOP,
    &up::REPLACED,
    &up::GROW,
    &up::SIGNALS,
    &up::NO_FUSE_CLONE,
    &up::POSIX,
    &up::OTHER_USER,
    &durability::KILL,
    &databases::SQLITE,
    &databases::POSTGRES,
    &suites::PJDFSTEST,
    &formation::START,
    &formation::GROW,
    &formation::MEMBERS,
    &console::CONSOLE,
    &security::SECRET,
    &security::TOKENS,
    &security::CAPTURE,
    &security::MIGRATION,
    &security::ROTATION,
    &sharing::SHARED,
    &sharing::KERNEL_CACHES,
    &metrics::METRICS,
    &locks::LOCKS,
    &locks::OUTAGE,
    &sharing::CONTENDED,
    &volumes::VOLUMES,
    &transfer::IMPORT_EXPORT,
    &backups::TREE,
    &exclusive::EXCLUSIVE,
    &snapshots::COMMANDS,
    &snapshots::SCHEDULE,
    &erasure::BASIC,
    &entries::UNTAR,
    &entries::SQLITE_WAL,
    &deferred::CRASH,
    &deferred::MODES,
    &copy::COPY,
    &watch::WATCH,
    &briefcase::COMMUTE,
    &posix::EXTENSIONS,
    &kernel::PAGE_CACHE,
    &kernel::OWN_WRITES,
    &kernel::COHERENCE,
    &kernel::MOUNT_CRASH,
    &disk_cache::SMALL,
    &keeper::CRASH,
    &keeper::UPGRADE,
    &faults::KILL,
    &faults::QUICK,
    &faults::MAJORITY,
    &outage::QUORUM,
    &outage::PAUSED,
    &mirrors::DIRECTORY,
    &mirrors::SFTP,
    &mirrors::S3,
    &mirrors::FTP,
    &mirrors::PURE_FTPD,
    &mirrors::RCLONE,
    &mirrors::CEPH,
    &mirrors::LOCK,
    &mirrors::GUARDS,
    &mirrors::FILESYSTEMS,
    &live::POSTGRES,
    &bad_input::NETWORK,
    &bad_input::STRANGER,
    &bad_input::MOUNTPOINT,
    &bad_input::DATA,
    &bad_input::FULL,
    &space::HEADROOM,
    &bad_usage::FLAGS,
    &bad_usage::MOUNTS,
    &bad_usage::LOSSES,
    &docker::SINGLE,
    &docker_volumes::OPTIONS,
    &kubernetes::SINGLE,
    &hosts::VALUES,
    &hosts::NAMES,
    &hosts::BTRFS,
    &hosts::FALLOCATE,
    &hosts::MOUNTPOINT,
    &hosts::UNIT,
    &hosts::PROCESS_GROUP,
    &doctor::HOST,
    &doctor::CLUSTER,
    &doctor::PROGRESS,
    &operate::NAMES,
    &operate::BASICS,
    &damage::SINGLE,
    &links::SHORT,
    &recovery::ONE_SURVIVOR,
    &scrub::SCRUB,
    &format::OLD,
    &format::RELEASED,
    &fixture::RELEASED_VOLUMES,
    &packages::DEB,
    &packages::TARBALL,
    &idle::IDLE,
    &jepsen::KILL,
    &jepsen::HALVES,
    &jepsen::CLIENTS,
    &jepsen::EXERCISER,
];

/// Those that take too long for CI: `cargo xtask nightly` runs them, and so does `--only`.
const LONG: &[&Line] = &[
    &briefcase::FAULTS,
    &build::CLEAN,
    &packages::CARGO_INSTALL,
    &tree::COPY,
    &faults::PAUSE,
    &powercut::KILL,
    &live::SQLITE,
    &keeper::POSTGRES,
    &keeper::IDLE,
    &disk_cache::LARGE,
    &damage::THREE,
    &space::FULL,
    &snapshots::FULL,
    &snapshots::POSTGRES,
    &snapshots::BENCHMARK,
    &erasure::PAIRS,
    &erasure::MAINTENANCE,
    &erasure::SPACE,
    &erasure::BENCHMARK,
    &security::COST,
    &suites::FSX,
    &suites::APPS,
    &sharing::LIMITS,
    &sharing::TREE,
    &powercut::MOVE,
    &docker::FAULTS,
    &docker::SWARM,
    &docker::MANAGERS,
    &docker_volumes::EXCLUSIVE,
    &docker_volumes::FAILOVER,
    &docker_volumes::MIRRORS,
    &operate::HOSTS,
    &operate::RECOVERY,
    &kubernetes::CLAIMS,
    &kubernetes::FAULTS,
    &kubernetes::SHARING,
    &kubernetes::POSTGRES,
    &kubernetes::EXTERNAL,
    &kubernetes::RECOVERY,
    &kubernetes::BACKUP,
    &kubernetes::MANUAL,
    &elastic::SMALL,
    &controller::LARGE,
    &outage::QUORUM_LONG,
    &elastic::LARGE,
    &scale::REGIONS,
    &scale::MILLION,
    &mirrors::LARGE,
    &mirrors::S3_CLEANUP,
    &mirrors::BENCHMARK,
    &backups::FAULTS,
    &backups::RECOVERY,
    &backups::POSTGRES,
    &backups::BENCHMARK,
    &links::SLOW_NEAR,
    &links::SLOW_FAR,
    &links::FAST_NEAR,
    &links::FAST_FAR,
    &vpn::THREE,
    &vpn::FIVE,
    &recovery::TWO_SURVIVORS,
    &rollback::FORK,
];

/// The tests that also run with `--metadata deferred`.
const DEFERRED: &[&Line] = &[
    &up::STOP,
    &up::POSIX,
    &up::OTHER_USER,
    &databases::SQLITE,
    &databases::POSTGRES,
    &suites::PJDFSTEST,
    &suites::FSX,
    &suites::APPS,
    &sharing::SHARED,
    &sharing::CONTENDED,
    &sharing::LIMITS,
    &sharing::TREE,
    &locks::LOCKS,
    &locks::OUTAGE,
    &posix::EXTENSIONS,
    &kernel::PAGE_CACHE,
    &kernel::OWN_WRITES,
    &keeper::UPGRADE,
    &faults::KILL,
    &snapshots::POSTGRES,
    &live::POSTGRES,
    &jepsen::KILL,
    &jepsen::HALVES,
    &jepsen::CLIENTS,
];

/// `cargo xtask accept`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Only list the lines
    #[arg(long)]
    list: bool,
    /// Only the long test with this ID, or else all tests whose ID contains it
    #[arg(long, value_name = "PATTERN")]
    only: Option<String>,
    /// Print results as JSON
    #[arg(long)]
    json: bool,
    /// Use this binary instead of building polyfs in release
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Leave the work directory in place
    #[arg(long)]
    keep: bool,
    /// How many tests run at a time
    #[arg(long, default_value_t = schedule::JOBS)]
    jobs: usize,
    /// The volume's metadata mode: durable, or deferred, which runs only the suites and mount tests
    #[arg(long, default_value = "durable", value_name = "MODE")]
    metadata: Metadata,
    /// Run only the tests with Docker engines, on Docker 28, which is downloaded if necessary
    #[arg(long)]
    docker28: bool,
}

/// The Debian packages that the lines use.
pub(crate) fn packages() -> Vec<&'static str> {
    let used = TABLE.iter().chain(LONG).flat_map(|line| line.packages);
    let mut packages: Vec<&str> = used.copied().collect();
    packages.sort_unstable();
    packages.dedup();
    packages
}

fn uses_docker(line: &Line) -> bool {
    line.packages.contains(&"docker.io")
}

fn all_pass(lines: &[&'static Line], options: &Options) -> Result<()> {
    let workspace = Workspace::load()?;
    let outcomes = runner::run(&workspace, lines, options)?;
    runner::print_table(&outcomes);
    let supported = lines.iter().filter(|it| runner::unsupported(it).is_none());
    let (passed, all) = (runner::counts(&outcomes).passed, supported.count());
    ensure!(passed == all as u64, "{passed} of {all} tests passed");
    Ok(())
}

/// Opens the stored fixtures with `binary`.
pub(crate) fn open_fixtures(binary: PathBuf) -> Result<()> {
    let options = Options {
        binary: Some(binary),
        jobs: 1,
        ..Options::default()
    };
    all_pass(
        &[&format::OLD, &format::RELEASED, &fixture::RELEASED_VOLUMES],
        &options,
    )
}

/// `cargo xtask fixture`: has `binary`, a build of the latest release, write that release's fixture.
pub(crate) fn generate_fixture(binary: PathBuf) -> Result<()> {
    let options = Options {
        binary: Some(binary),
        ..Options::default()
    };
    let outcomes = runner::run(&Workspace::load()?, &[&fixture::GENERATE], &options)?;
    ensure!(
        runner::counts(&outcomes).passed == 1,
        "the fixture was not written"
    );
    Ok(())
}

/// What `--only` asks for.
fn chosen(pattern: &str) -> Vec<&'static Line> {
    if let Some(line) = LONG.iter().find(|line| line.id == pattern) {
        return vec![line];
    }
    let long = LONG.iter().filter(|_| !pattern.is_empty());
    let chosen = TABLE
        .iter()
        .chain(long)
        .filter(|line| line.id.contains(pattern));
    chosen.copied().collect()
}

/// `cargo xtask accept`.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let pattern = arguments.only.as_deref().unwrap_or_default();
    let applies = |line: &&Line| {
        let is_deferred = DEFERRED.iter().any(|it| it.id == line.id);
        (arguments.metadata == Metadata::Durable || is_deferred)
            && (!arguments.docker28 || uses_docker(line))
    };
    let mut lines = chosen(pattern);
    lines.retain(applies);
    if lines.is_empty() {
        bail!("no such line; --list shows all");
    }
    if arguments.list {
        for line in lines {
            println!("{:<16} {}", line.id, line.title);
        }
        for line in LONG
            .iter()
            .filter(|line| pattern.is_empty() && applies(line))
        {
            println!("{:<16} (long) {}", line.id, line.title);
        }
        return Ok(());
    }
    let options = Options {
        binary: arguments.binary.clone(),
        old_binary: None,
        limit: None,
        metadata: arguments.metadata,
        docker28: arguments.docker28.then(docker28::install).transpose()?,
        keep: arguments.keep,
        quiet: arguments.json,
        // Long tests measure, so each needs the machine to itself.
        jobs: if lines
            .iter()
            .any(|line| LONG.iter().any(|long| long.id == line.id))
        {
            1
        } else {
            arguments.jobs
        },
    };
    let outcomes = runner::run(&Workspace::load()?, &lines, &options)?;
    if arguments.json {
        println!("{}", serde_json::to_string_pretty(&outcomes)?);
    } else {
        runner::print_table(&outcomes);
    }
    if runner::counts(&outcomes).failed != 0 {
        bail!("not all lines hold");
    }
    Ok(())
}

/// The line of that id.
fn find(id: &str) -> Option<&'static Line> {
    let unlisted = [&upgrade::ROLLING, &upgrade::VOLUMES, &fixture::GENERATE];
    let mut all = TABLE.iter().chain(LONG).copied().chain(unlisted);
    all.find(|line| line.id == id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_unique_and_plain() {
        let mut ids: Vec<&str> = TABLE.iter().chain(LONG).map(|line| line.id).collect();
        let plain = |id: &&str| {
            id.chars()
                .all(|c| c.is_ascii_lowercase() || "-0123456789".contains(c))
        };
        assert!(ids.iter().all(plain));
        ids.sort_unstable();
        let count = ids.len();
        ids.dedup();
        assert_eq!(ids.len(), count);
    }
}
