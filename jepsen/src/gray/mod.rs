//! Scenarios in which a machine or a link half fails under a steady load, and the rules that they check.

mod load;
mod trial;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use polyfs_model::availability::{Kind, PAUSE_MAX};

use self::trial::{Target, Trial};
use crate::nemesis::gray::Direction::{Both, Out};
use crate::nemesis::gray::{GrayFault, HANGS};

const SECOND: Duration = Duration::from_secs(1);
/// The rate must be back within this time. A fault lasts at least so long, which is longer than a session.
const ADAPTATION: Duration = Duration::from_secs(15);
/// The span over which a rate is measured.
const WINDOW: Duration = Duration::from_secs(5);
const RATE_PERCENT_MIN: f64 = 80.0;
/// With `--slack`, since other work may have begun since the former rate was measured.
const SLACK_RATE_PERCENT_MIN: f64 = 60.0;
/// Longer than a call's timeout.
const OUTLASTS_TIMEOUT: Duration = Duration::from_secs(35);
/// Dozens of syncs of 5 s.
const SLOW_PROGRESS_MAX: Duration = Duration::from_secs(180);
/// Long enough for status to be checked several times.
const STUCK_SPAN: Duration = Duration::from_secs(20);

/// The command line of `polyfs-jepsen gray`.
#[derive(clap::Args)]
pub(crate) struct Options {
    /// A scenario of `list`, or `all`
    #[arg(long, default_value = "all")]
    pub(crate) scenario: String,
    /// Let a follower half fail, instead of the leader
    #[arg(long)]
    follower: bool,
    /// Allow so many times as long for pauses and recovery, and 60% of the former rate, on a machine that has other work
    #[arg(long, default_value_t = 1, value_name = "TIMES", value_parser = clap::value_parser!(u32).range(1..=100))]
    slack: u32,
    /// Where the logs go
    #[arg(long, default_value = "/var/tmp/polyfs-jepsen")]
    pub(crate) out: PathBuf,
    /// The polyfs to check [default: what `cargo build --release` has built]
    #[arg(long, value_name = "PATH")]
    pub(crate) binary: Option<PathBuf>,
}

/// What happens, and what the mounts may experience.
#[derive(Clone, Copy)]
enum Script {
    /// The mounts hardly notice.
    Masked(Target, GrayFault),
    /// All nodes have the fault. Calls are slow, but none fails.
    Slow(GrayFault),
    /// All nodes sync in so many milliseconds, and one dies. Calls are slow, but none fails.
    Election { sync_ms: u32, has_timeout: bool },
    /// All nodes have the fault. Calls may hang.
    Stuck(GrayFault),
    /// A follower is full, and the leader dies. Reads go on.
    FullAndDown,
}

pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) about: &'static str,
    script: Script,
}

const fn scenario(name: &'static str, about: &'static str, script: Script) -> Scenario {
    Scenario {
        name,
        about,
        script,
    }
}

const fn host(fault: GrayFault) -> Script {
    Script::Masked(Target::Host, fault)
}

const fn link(fault: GrayFault) -> Script {
    Script::Masked(Target::Link, fault)
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario(
        "slow-sync",
        "one node syncs in 500 ms",
        host(GrayFault::SlowSyncs(500)),
    ),
    scenario(
        "slower-sync",
        "one node syncs in 5 s",
        host(GrayFault::SlowSyncs(5_000)),
    ),
    scenario(
        "data-disk-slow",
        "one data disk takes 500 ms, and its log works",
        host(GrayFault::SlowDataDisk(500)),
    ),
    scenario(
        "data-disk-hangs",
        "one data disk hangs, and its log works",
        host(GrayFault::SlowDataDisk(HANGS)),
    ),
    scenario(
        "reads-slow",
        "one node reads in 500 ms",
        host(GrayFault::SlowReads(500)),
    ),
    scenario(
        "reads-hang",
        "one node's reads hang",
        host(GrayFault::SlowReads(HANGS)),
    ),
    scenario(
        "starved",
        "one node gets 1% of a core",
        host(GrayFault::Starved),
    ),
    scenario(
        "lossy",
        "one machine loses 15% of its packets",
        host(GrayFault::Lossy(Both)),
    ),
    scenario(
        "large-packets",
        "one machine loses all full packets",
        host(GrayFault::DropsLargePackets(Both)),
    ),
    scenario("cut-link", "one link is cut", link(GrayFault::Cut(Both))),
    scenario(
        "one-way-link",
        "one link is cut in one direction",
        link(GrayFault::Cut(Out)),
    ),
    scenario(
        "slow-election",
        "all nodes sync in 500 ms, and one dies",
        Script::Election {
            sync_ms: 500,
            has_timeout: true,
        },
    ),
    scenario(
        "slower-election",
        "all nodes sync in 5 s, and one dies, without a timeout",
        Script::Election {
            sync_ms: 5_000,
            has_timeout: false,
        },
    ),
    scenario(
        "all-sync-slowly",
        "all nodes sync in 2 s",
        Script::Slow(GrayFault::SlowSyncs(2_000)),
    ),
    scenario(
        "all-starved",
        "all nodes get 1% of a core",
        Script::Slow(GrayFault::Starved),
    ),
    scenario(
        "all-data-disks-hang",
        "all data disks hang, and the logs work",
        Script::Stuck(GrayFault::SlowDataDisk(HANGS)),
    ),
    scenario(
        "full-and-down",
        "a follower is full, and the leader dies",
        Script::FullAndDown,
    ),
];

/// Runs a scenario in `home`, prints its figures, and returns the violated rules.
pub(crate) fn run(
    scenario: &Scenario,
    options: &Options,
    binary: &Path,
    home: &Path,
) -> Result<Vec<String>> {
    let (script, mut checked) = (scenario.script, &Kind::ALL[..]);
    let mut trial = Trial::start(script, options, binary, home)?;
    let mut is_pause_bounded = false;
    match script {
        Script::Masked(target, fault) => {
            trial.begin(target, fault)?;
            await_former_rate(&mut trial, options.slack);
            is_pause_bounded = true;
        }
        Script::Slow(fault) => {
            trial.begin(Target::Everywhere, fault)?;
            trial.wait(OUTLASTS_TIMEOUT);
            trial.expect_progress(SLOW_PROGRESS_MAX, "during the fault");
        }
        Script::Election {
            sync_ms,
            has_timeout,
        } => {
            trial.begin(Target::Everywhere, GrayFault::SlowSyncs(sync_ms))?;
            trial.wait(3 * SECOND);
            trial.kill(trial.victim)?;
            let limit = if has_timeout {
                OUTLASTS_TIMEOUT
            } else {
                SLOW_PROGRESS_MAX
            };
            // Each worker ends the call that met the kill, and completes another.
            trial.expect_progress(limit, "without the killed node");
        }
        Script::Stuck(fault) => {
            trial.begin(Target::Everywhere, fault)?;
            trial.wait(STUCK_SPAN);
            checked = &[];
        }
        Script::FullAndDown => {
            trial.fill(trial.victim)?;
            trial.wait(STUCK_SPAN / 2);
            trial.kill(trial.peer)?;
            trial.wait(WINDOW);
            trial.add_reader()?;
            trial.wait(STUCK_SPAN);
            (checked, is_pause_bounded) = (&[Kind::Read], true);
        }
    }
    trial.recover()?;
    let kinds = if is_pause_bounded {
        checked
    } else {
        &Kind::ALL
    };
    let (pause, worker) = trial.record.longest_pause(kinds, trial.baseline.end);
    let verdicts = trial.record.verdicts(trial.baseline.end);
    println!(
        "{}: longest pause {:.2} s, of {worker:?}; status {verdicts:.0?}",
        scenario.name,
        pause.as_secs_f64()
    );
    if is_pause_bounded && pause > PAUSE_MAX * options.slack {
        trial
            .violations
            .push(format!("{worker:?} paused for {pause:.1?}"));
    }
    trial.finish(checked)
}

/// Waits until every worker has most of its former rate.
fn await_former_rate(trial: &mut Trial<'_>, slack: u32) {
    let least = if slack > 1 {
        SLACK_RATE_PERCENT_MIN
    } else {
        RATE_PERCENT_MIN
    };
    trial.wait(ADAPTATION);
    loop {
        let now = trial.record.now();
        let (percent, worker) =
            (trial.record).lowest_rate_percent(&trial.baseline, &(now - WINDOW..now));
        let waited = now - trial.baseline.end;
        let figure = format!("{worker:?} has {percent:.0}% of its former rate after {waited:.0?}");
        if percent >= least {
            return println!("{figure}");
        }
        if waited >= ADAPTATION * slack {
            return trial.violations.push(figure);
        }
        trial.wait(SECOND);
    }
}
