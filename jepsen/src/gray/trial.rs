//! One run of a scenario: three hosts with a node each, two mounts under load, and `polyfs status` every second.
//!
//! Each process has a machine of its own. A mount is on a node's *host* if the faults of links treat the two as one.

use std::ops::Range;
use std::path::Path;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use polyfs_model::availability::{Kind, Record, Worker};
use polyfs_processes::metadata::Metadata;
use polyfs_schema::status::Verdict;

use super::load::Load;
use super::{ADAPTATION, Options, SECOND, Script, WINDOW};
use crate::client::Cache;
use crate::cluster::{Cluster, Plan};
use crate::log::Log;
use crate::nemesis::Undo;
use crate::nemesis::gray::GrayFault;
use crate::network::Machine;
use crate::verdict::alarms;

const HOSTS: usize = 3;
const MOUNTS: usize = 2;

/// Where a fault strikes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    /// The victim's node, or all its links. The mounts are on the two other hosts.
    Host,
    /// The link between the victim and its peer. The mounts are at its ends.
    Link,
    /// All nodes.
    Everywhere,
}

pub(super) struct Trial<'a> {
    pub(super) record: Record,
    pub(super) victim: usize,
    /// The leader if the victim follows, or else the host after the victim.
    pub(super) peer: usize,
    /// When the healthy cluster was measured. The fault begins at its end.
    pub(super) baseline: Range<Duration>,
    pub(super) violations: Vec<String>,
    slack: u32,
    home: &'a Path,
    undo: Vec<Undo>,
    load: Load,
    cluster: Cluster,
}

fn clock() -> Duration {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed()
}

impl<'a> Trial<'a> {
    /// Starts the cluster and its load, and measures the rates.
    pub(super) fn start(
        script: Script,
        options: &Options,
        binary: &Path,
        home: &'a Path,
    ) -> Result<Self> {
        let own_disks = matches!(script, Script::FullAndDown);
        let logs = format!(
            "--database-dir={}",
            home.canonicalize()?.join("disk-logs").display()
        );
        let has_log_disk = matches!(
            script,
            Script::Masked(_, GrayFault::SlowDataDisk(_))
                | Script::Stuck(GrayFault::SlowDataDisk(_))
        );
        std::fs::create_dir(home.join("disk-logs"))?;
        let plan = Plan {
            binary: binary.into(),
            home: home.into(),
            nodes: HOSTS,
            mounts: MOUNTS + usize::from(own_disks),
            own_disks,
            slow_disks: true,
            heap_reports: None,
            // TLS handshakes are the most expensive work of a starved node.
            secure: matches!(script, Script::Slow(GrayFault::Starved)),
            node_arguments: Vec::from_iter(has_log_disk.then_some(logs)),
            metadata: Metadata::Replicated,
            cache: Cache::Bypassed,
        };
        let mut cluster = Cluster::start(&plan, &Log::new())?;
        // A timeout turns a call that makes no progress into a failure.
        if !matches!(
            script,
            Script::Election {
                has_timeout: false,
                ..
            }
        ) {
            for mount in 0..MOUNTS {
                cluster.set_mount_arguments(mount, vec!["--timeout=30s".into()]);
                cluster.mount_fresh(mount)?;
            }
        }
        let record = Record::new(clock);
        let points = [0, 1].map(|mount| cluster.seats()[mount].path());
        let load = Load::start(points, &record)?;
        let mut trial = Self {
            record,
            victim: 0,
            peer: 0,
            baseline: Range::default(),
            violations: Vec::new(),
            slack: options.slack,
            home,
            undo: Vec::new(),
            load,
            cluster,
        };
        let began = clock();
        trial.wait(WINDOW);
        // In a new cluster, the master's node also leads the regions.
        let leader = trial.cluster.master().context("status names no master")?;
        let next = (leader + 1) % HOSTS;
        (trial.victim, trial.peer) = if options.follower || own_disks {
            (next, leader)
        } else {
            (leader, next)
        };
        trial.baseline = began..clock();
        Ok(trial)
    }

    pub(super) fn begin(&mut self, target: Target, fault: GrayFault) -> Result<()> {
        let cluster = &self.cluster;
        for node in (0..HOSTS).filter(|it| target == Target::Everywhere || *it == self.victim) {
            let machine = cluster.machine(node);
            let (near, far): (Vec<Machine>, Vec<Machine>) = match target {
                Target::Link => (
                    vec![machine, cluster.mount_machine(0)],
                    vec![cluster.machine(self.peer), cluster.mount_machine(1)],
                ),
                Target::Host | Target::Everywhere => {
                    cluster.network().all().partition(|it| *it == machine)
                }
            };
            self.undo.push(fault.begin(cluster, node, (&near, &far))?);
        }
        Ok(())
    }

    pub(super) fn kill(&mut self, node: usize) -> Result<()> {
        self.cluster.driver.kill(node)?;
        self.undo.push(Box::new(move |it| it.launch(node)));
        Ok(())
    }

    pub(super) fn fill(&mut self, node: usize) -> Result<()> {
        self.cluster.fill(node)?;
        self.undo.push(Box::new(move |it| it.make_room(node)));
        Ok(())
    }

    /// Starts a reader on the third mount. That knows no log position, so at first only a leader can serve it.
    pub(super) fn add_reader(&mut self) -> Result<()> {
        let (mount, kind) = (MOUNTS, Kind::Read);
        let point = self.cluster.seats()[mount].path();
        self.load.add(Worker { mount, kind }, point, &self.record)
    }

    /// Lets at least this time pass, and records the status. A command without a verdict claims nothing.
    pub(super) fn wait(&self, span: Duration) {
        let end = clock() + span;
        while clock() < end {
            let began = clock();
            let status = self.cluster.query(&["status"]).unwrap_or_default();
            let verdict = match status["health"].as_str() {
                Some("ok") => Verdict::Ok,
                Some("degraded") => Verdict::Degraded,
                _ => Verdict::Unavailable,
            };
            self.record.note_status(began, verdict);
            std::thread::sleep(SECOND.min(end.saturating_sub(clock())));
        }
    }

    /// Waits until every worker has completed a new call. It is a violation if that takes longer than `limit`.
    pub(super) fn expect_progress(&mut self, limit: Duration, when: &str) {
        let (since, limit) = (clock(), limit * self.slack);
        loop {
            self.wait(SECOND);
            let idle = self.record.idle_workers(since);
            if idle.is_empty() {
                return;
            }
            if clock() - since >= limit {
                return (self.violations)
                    .push(format!("{when}, no progress in {limit:?}: {idle:?}"));
            }
        }
    }

    /// Ends all faults, and waits until the workers make progress.
    pub(super) fn recover(&mut self) -> Result<()> {
        self.cluster.network().heal()?;
        for undo in std::mem::take(&mut self.undo) {
            undo(&mut self.cluster)?;
        }
        self.cluster.ready()?;
        self.expect_progress(ADAPTATION, "after the fault");
        Ok(())
    }

    /// Stops the load, and returns all violations. No worker of the `checked` kinds may have failed.
    pub(super) fn finish(mut self, checked: &[Kind]) -> Result<Vec<String>> {
        let failures = self.record.failures(checked).into_iter();
        self.violations
            .extend(failures.map(|(at, worker, failure)| {
                let at = at.saturating_sub(self.baseline.end);
                format!("{worker:?} failed after {at:.1?}: {failure:?}")
            }));
        self.violations
            .extend(self.record.untrue_reports(Duration::ZERO));
        self.load.stop()?;
        let end = self
            .cluster
            .heal()
            .and_then(|()| self.cluster.driver.fsck());
        self.violations
            .extend(end.err().map(|it| format!("{it:#}")));
        self.violations.extend(alarms::panics_in_logs(self.home)?);
        Ok(self.violations)
    }
}
