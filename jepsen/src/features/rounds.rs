//! The schedule of a run. In each round the writers work through one incident; then the cluster heals and is checked.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use polyfs_processes::metadata::Metadata;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::deployment::Deployment;
use super::ledger::Damage;
use super::selection::{Feature, Features};
use super::writer::{self, PAUSE_MAX};
use super::{incidents, recovery};
use crate::cluster::Cluster;
use crate::log::{Log, Reach};
use crate::policies::{self, DEFAULT_REPLICAS};
use crate::run::{CALM, FAULT, Outcome, Setup, between};
use crate::verdict::alarms;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Round {
    Nemesis,
    /// Makes a clone, then writes it under the nemesis.
    Clone,
    Restore,
    Seal,
    Split,
    FullQuota,
    PausedMount,
    ClusterOutage,
    Rollback,
    /// Changes a policy and drops a pool, just before a fault of the nemesis.
    Policy,
}

/// The rounds that a feature requires.
const REQUIRED: [(Feature, Round); 10] = [
    (Feature::Clones, Round::Clone),
    (Feature::Clones, Round::Clone),
    (Feature::Restores, Round::Restore),
    (Feature::Sealing, Round::Seal),
    (Feature::Splits, Round::Split),
    (Feature::Quotas, Round::FullQuota),
    (Feature::Outages, Round::PausedMount),
    (Feature::Outages, Round::ClusterOutage),
    (Feature::Rollbacks, Round::Rollback),
    (Feature::Pools, Round::Policy),
];

/// Runs the workload with the `named` features, or else with those of its seed. It takes longer than `setup.span` if its features require that.
pub(crate) fn run(setup: &Setup, named: &[Feature]) -> Result<Outcome> {
    let mut random = ChaCha8Rng::seed_from_u64(setup.seed);
    // Each cell of the nightly matrix meets other features.
    let cell = setup
        .nemesis
        .name
        .bytes()
        .chain(setup.metadata.name().bytes());
    random.set_stream(cell.fold(0, |hash: u64, byte| {
        hash.wrapping_mul(31).wrapping_add(byte.into())
    }));
    let mut features = Features::draw(&mut random, setup.nodes, setup.nemesis.name);
    if !named.is_empty() {
        features = Features::named(named, setup.nodes, setup.nemesis.name)?;
    }
    if setup.metadata == Metadata::Deferred {
        features.insert(Feature::Deferred);
    }
    println!("features: {features}");
    let (log, mut plan) = (Log::new(), setup.plan());
    plan.secure |= features.has(Feature::Tokens);
    let mut deployment = Deployment::new(Cluster::start(&plan, &log)?, setup, features, &log)?;
    let result = play(&mut deployment, &mut random);
    drop(deployment);
    let noted = log.noted();
    let mut findings = noted.violations.clone();
    findings.extend(result.err().map(|error| format!("{error:#}")));
    // Lost writes and lost quorums are logged as errors, rightly.
    findings.extend(alarms::panics_in_logs(&setup.home)?);
    Ok(Outcome {
        noted,
        anomalies: Vec::new(),
        findings,
    })
}

fn play(deployment: &mut Deployment<'_>, random: &mut ChaCha8Rng) -> Result<()> {
    let features = deployment.features.clone();
    if features.has(Feature::Forwarding) {
        incidents::start_forwarding(deployment)?;
    }
    let required = REQUIRED
        .iter()
        .filter(|(feature, _)| features.has(*feature));
    let mut rounds: Vec<Round> = required.map(|(_, round)| *round).collect();
    rounds.shuffle(random);
    // The first round takes the snapshot that a clone needs.
    rounds.push(Round::Nemesis);
    let ends = Instant::now() + deployment.setup.span;
    while let Some(round) = rounds
        .pop()
        .or((Instant::now() < ends).then_some(Round::Nemesis))
    {
        play_round(deployment, round, random).with_context(|| format!("round {round:?}"))?;
        if !deployment.log.noted().violations.is_empty() {
            return Ok(());
        }
    }
    deployment.cluster.network().heal()?;
    deployment.check_volumes()?;
    deployment.check_snapshots("at the end", Damage::Nothing)?;
    deployment.cluster.driver.fsck()?;
    if features.has(Feature::DiskCache) {
        incidents::check_cache_is_used(deployment)?;
    }
    if features.has(Feature::Recover) {
        recovery::lose_quorum_and_recover(deployment, random).context("recovery")?;
    }
    Ok(())
}

fn play_round(
    deployment: &mut Deployment<'_>,
    round: Round,
    random: &mut ChaCha8Rng,
) -> Result<()> {
    match round {
        Round::Clone => deployment.clone_volume(random)?,
        Round::Restore => deployment.restore_volume(random)?,
        _ => {}
    }
    let mount = random.random_range(0..deployment.setup.mounts);
    let idle = (round == Round::PausedMount).then_some(mount);
    let acknowledged = deployment.log.noted().promises.len();
    while_writing(deployment, idle, random.random(), |deployment| {
        std::thread::sleep(between(CALM, random));
        let (from, snapshots) = (
            deployment.log.now(),
            deployment.volume_of(mount).snapshots.len(),
        );
        let (what, reach) = match round {
            Round::Nemesis | Round::Clone | Round::Restore => suffer(deployment, mount, random)?,
            Round::Policy => change_pools_and_suffer(deployment, mount, random)?,
            Round::Seal => (incidents::seal(deployment)?, Reach::Node),
            Round::Split => (incidents::split(deployment)?, Reach::Node),
            Round::FullQuota => (incidents::exhaust_quota(deployment)?, Reach::Node),
            Round::PausedMount => (incidents::pause_mount(deployment, mount)?, Reach::Mount),
            Round::ClusterOutage => (
                incidents::stop_all_nodes(&mut deployment.cluster)?,
                Reach::Majority,
            ),
            Round::Rollback => {
                let node = deployment.cluster.master().unwrap_or(0);
                (incidents::roll_back(deployment, node)?, Reach::Node)
            }
        };
        println!("  {round:?}: {what}");
        deployment.log.fault(what, reach, from);
        deployment.cluster.ready()?;
        deployment.cluster.heal()?;
        if deployment.volume_of(mount).snapshots.len() == snapshots {
            deployment.snapshot(mount)?;
        }
        let started = Instant::now();
        while idle.is_none() && deployment.log.noted().promises.len() == acknowledged {
            ensure!(
                started.elapsed() < crate::cluster::HEAL_LIMIT,
                "no fsync succeeds"
            );
            std::thread::sleep(PAUSE_MAX);
        }
        Ok(())
    })?;
    deployment.check_mounts_and_new_snapshots()
}

/// One fault of the nemesis, with a snapshot in its midst if the master has a quorum.
fn suffer(
    deployment: &mut Deployment<'_>,
    mount: usize,
    random: &mut ChaCha8Rng,
) -> Result<(String, Reach)> {
    let harm = (deployment.setup.nemesis.begin)(&mut deployment.cluster, random)?;
    let ends = Instant::now() + between(FAULT, random);
    if matches!(harm.reach, Reach::Node | Reach::Mount) && random.random() {
        let _retried_after_the_fault = deployment.snapshot(mount);
    }
    std::thread::sleep(ends.saturating_duration_since(Instant::now()));
    deployment.cluster.network().heal()?;
    (harm.undo)(&mut deployment.cluster).with_context(|| format!("after {}", harm.what))?;
    if deployment.features.has(Feature::Forwarding) {
        incidents::throttle(&deployment.cluster)?;
    }
    Ok((harm.what, harm.reach))
}

/// The fault strikes while a mounted volume gets new copies, and the pool of its clone is dropped.
fn change_pools_and_suffer(
    deployment: &mut Deployment<'_>,
    mount: usize,
    random: &mut ChaCha8Rng,
) -> Result<(String, Reach)> {
    let (cluster, volume) = (
        &deployment.cluster,
        deployment.volume_of(mount).name.clone(),
    );
    let (change, copies) = match deployment.setup.nemesis.name {
        // It waits until the dead node is empty, but that would keep its copies.
        "loss" => ("--local=false", DEFAULT_REPLICAS),
        _ => ("--replicas=all", cluster.size()),
    };
    cluster.admin(&["volume", "clone", &volume, "dropped"])?;
    cluster.admin(&["volume", "set", &volume, change])?;
    cluster.admin(&["volume", "remove", "dropped", "--now"])?;
    let (what, reach) = suffer(deployment, mount, random)?;
    policies::await_copies(&deployment.cluster, &volume, |nodes| nodes >= copies)?;
    policies::await_purges(&deployment.cluster)?;
    Ok((format!("{volume} set to {change}; {what}"), reach))
}

/// Runs `body` while the writers of all mounts but `idle` work.
pub(super) fn while_writing(
    deployment: &mut Deployment<'_>,
    idle: Option<usize>,
    seed: u64,
    mut body: impl FnMut(&mut Deployment<'_>) -> Result<()>,
) -> Result<()> {
    let mounts = (0..deployment.setup.mounts).filter(|mount| Some(*mount) != idle);
    let writers = mounts.map(|mount| deployment.writer(mount)).collect();
    writer::while_running(writers, seed, &mut || body(deployment))
}
