//! The schedule of a run. In each round the writer fails, the nemesis strikes, a successor writes, and the old writer returns.

use std::sync::Barrier;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use polyfs_processes::cluster::Host;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::checker::{self, Tenure};
use super::contender::{Contender, Contest, Processes};
use super::content::Content;
use crate::cluster::{Cluster, HEAL_LIMIT};
use crate::log::{Log, Reach};
use crate::run::{CALM, FAULT, Outcome, Setup, between};
use crate::verdict::alarms;

const VOLUME: &str = "exclusive";
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What happens to the writer's host until a successor has written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Partition,
    Freeze,
    Kill,
}

/// Runs the workload. It has a round for each [`Fault`], even if that takes longer than `setup.span`.
pub(crate) fn run(setup: &Setup) -> Result<Outcome> {
    let (log, mut plan) = (Log::new(), setup.plan());
    plan.mounts = plan.mounts.max(2);
    let mut cluster = Cluster::start(&plan, &log)?;
    cluster.driver.await_level_above(0)?;
    let mode = setup.metadata.name();
    let create = [
        "volume",
        "create",
        VOLUME,
        "--exclusive",
        "--metadata",
        mode,
    ];
    cluster.driver.ask(&create, HEAL_LIMIT)?;
    let contest = Contest::default();
    let played = while_contending(setup, &mut cluster, &contest, &log);
    let mut findings = log.noted().violations;
    for result in [played, check(&cluster, &contest, &mut findings)] {
        findings.extend(result.err().map(|error| format!("{error:#}")));
    }
    drop(cluster);
    // Refused and fenced mounts log errors.
    findings.extend(alarms::panics_in_logs(&setup.home)?);
    Ok(Outcome {
        noted: log.noted(),
        anomalies: Vec::new(),
        findings,
    })
}

fn check(cluster: &Cluster, contest: &Contest, findings: &mut Vec<String>) -> Result<()> {
    cluster.heal()?;
    let arguments = ["--volume", VOLUME, "--read-only"];
    let reader = (cluster.driver).mount_on(Host::Client(0), "reader", &arguments)?;
    let last = Content::read(&reader.point).context("the last read")?;
    let tenures = Vec::from_iter(contest.tenures.lock().iter().map(|it| it.0.clone()));
    findings.extend(checker::violations(&tenures, &last));
    cluster.driver.fsck().map(drop)
}

/// Ends the contest when it is dropped, also by a panic.
struct EndOnDrop<'a>(&'a Contest);

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, Ordering::Relaxed);
    }
}

/// Plays the rounds while a contender runs on the machine of each mount.
fn while_contending(
    setup: &Setup,
    cluster: &mut Cluster,
    contest: &Contest,
    log: &Log,
) -> Result<()> {
    let (hosts, home) = (cluster.seats().len(), &setup.home.canonicalize()?);
    let unshared = &Barrier::new(hosts + 1);
    std::thread::scope(|scope| {
        let _end = EndOnDrop(contest);
        for host in 0..hosts {
            let point = home.join(format!("contender-{host}"));
            let arguments = ["--volume", VOLUME, "--wait", "10s"];
            let command = (cluster.driver).mount_command(Host::Client(host), &point, &arguments);
            let contender = Contender {
                host,
                command,
                point,
            };
            scope.spawn(move || {
                // Otherwise every command would inherit this writer's files, and close them.
                let own_table = unshare(CloneFlags::CLONE_FILES);
                unshared.wait();
                own_table.expect("a thread may have descriptors of its own");
                contender.run(contest, home, log);
            });
        }
        // A contender's copy of a command's pipe would hide the end of its output.
        unshared.wait();
        play(setup, cluster, contest, log)
    })
}

fn play(setup: &Setup, cluster: &mut Cluster, contest: &Contest, log: &Log) -> Result<()> {
    let mut random = ChaCha8Rng::seed_from_u64(setup.seed);
    let mut faults = [Fault::Partition, Fault::Freeze, Fault::Kill];
    faults.shuffle(&mut random);
    let ends = Instant::now() + setup.span;
    for (round, fault) in faults.iter().cycle().enumerate() {
        if round >= faults.len() && Instant::now() >= ends {
            break;
        }
        std::thread::sleep(between(CALM, &mut random));
        let (index, host, processes) = await_writer(contest, 0)?;
        let (from, began) = (log.now(), Instant::now());
        let injected = fault.inject(cluster, host, processes);
        let taken_over = injected.and_then(|()| {
            let what = suffer(setup, cluster, &mut random, |cluster| {
                fault.renew(cluster, host)
            })?;
            await_writer(contest, index + 1).context("no successor")?;
            Ok(what)
        });
        let took = began.elapsed();
        fault.end(cluster, processes)?;
        let what = format!("{fault:?} of host {host}; {}", taken_over?);
        println!("  {what}; a successor has written after {took:.1?}");
        log.fault(what, Reach::MajorityAndMount, from);
        let has_ended = || contest.tenures.lock()[index].0.has_ended.then_some(());
        await_some(has_ended).context("the old writer's calls do not fail")?;
        cluster.heal()?;
    }
    Ok(())
}

/// One fault of the nemesis, at a random time before the takeover. `renew` runs after the network has healed.
fn suffer(
    setup: &Setup,
    cluster: &mut Cluster,
    random: &mut ChaCha8Rng,
    renew: impl FnOnce(&Cluster) -> Result<()>,
) -> Result<String> {
    std::thread::sleep(polyfs_schema::limits::SESSION_TERM.mul_f64(random.random()));
    let harm = (setup.nemesis.begin)(cluster, random)?;
    std::thread::sleep(between(FAULT, random));
    cluster.network().heal()?;
    renew(cluster)?;
    (harm.undo)(cluster).with_context(|| format!("after {}", harm.what))?;
    cluster.ready()?;
    Ok(harm.what)
}

impl Fault {
    fn inject(
        self,
        cluster: &mut Cluster,
        host: usize,
        Processes { keeper, worker }: Processes,
    ) -> Result<()> {
        match self {
            Self::Partition => {
                cluster.postpone_starts(host);
                self.renew(cluster, host)?;
            }
            Self::Freeze => kill(worker, Signal::SIGSTOP)?,
            Self::Kill => {
                // A running keeper would replace its worker, and a running worker could react to its keeper's death.
                kill(keeper, Signal::SIGSTOP)?;
                kill(worker, Signal::SIGKILL)?;
                kill(keeper, Signal::SIGKILL)?;
            }
        }
        Ok(())
    }

    /// Cuts the host off from all nodes, if this is a partition.
    fn renew(self, cluster: &Cluster, host: usize) -> Result<()> {
        if self != Self::Partition {
            return Ok(());
        }
        let nodes = Vec::from_iter((0..=cluster.spare()).map(|node| cluster.machine(node)));
        cluster
            .network()
            .part(&[cluster.mount_machine(host)], &nodes)
    }

    fn end(self, cluster: &mut Cluster, processes: Processes) -> Result<()> {
        if self == Self::Freeze {
            kill(processes.worker, Signal::SIGCONT)?;
        }
        cluster.network().heal()?;
        cluster.start_postponed()
    }
}

/// Waits until the newest tenure has at least this index and an acknowledged write. Returns its index, host and processes.
fn await_writer(contest: &Contest, least: usize) -> Result<(usize, usize, Processes)> {
    let is_writing = |tenure: &Tenure| !tenure.acknowledged.is_empty() && !tenure.has_ended;
    await_some(|| {
        let tenures = contest.tenures.lock();
        let (index, (tenure, processes)) = tenures.iter().enumerate().next_back()?;
        (index >= least && is_writing(tenure)).then_some((index, tenure.host, *processes))
    })
}

fn await_some<T>(find: impl Fn() -> Option<T>) -> Result<T> {
    let began = Instant::now();
    loop {
        if let Some(found) = find() {
            return Ok(found);
        }
        ensure!(began.elapsed() < HEAL_LIMIT, "it waited for {HEAL_LIMIT:?}");
        std::thread::sleep(POLL_INTERVAL);
    }
}
