//! The schedule of a run. In each round the writers work through one incident; then the cluster heals and is checked.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use polyfs_processes::metadata::Metadata;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::selection::{Feature, Features};
use super::{incidents, recovery};
use crate::deployment::ledger::Damage;
use crate::deployment::writer::PAUSE_MAX;
use crate::deployment::{AMPLE_QUOTA, Deployment, DiskCache, LEASES_RETURNED, Options};
use crate::log::{Log, Reach};
use crate::policies::{self, DEFAULT_REPLICAS};
use crate::run::{CALM, FAULT, Outcome, Setup, between};
use crate::verdict::alarms;

/// Each writer starts with a file of two chunks, which can be sealed, cached and shared.
const FIRST_FILE_BLOCKS: usize = 512;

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
    let log = Log::new();
    let mut deployment = deploy(setup, &features, &log)?;
    let result = Schedule { setup, features }.play(&mut deployment, &mut random);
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

/// Creates the volumes, mounts them, and gives each writer its first file.
fn deploy(setup: &Setup, features: &Features, log: &Log) -> Result<Deployment> {
    let options = Options {
        has_tokens: features.has(Feature::Tokens),
        disk_cache: match features.has(Feature::DiskCache) {
            true => DiskCache::All,
            false => DiskCache::Unused,
        },
        image_cache: setup.cache,
    };
    let mut plan = setup.plan();
    plan.secure |= options.has_tokens;
    let mut deployment = Deployment::start(plan, options, log)?;
    let names = match features.has(Feature::Volumes) {
        true => ["a", "b"].as_slice(),
        false => &["default"],
    };
    let metadata = match features.has(Feature::Deferred) {
        true => Metadata::Deferred,
        false => Metadata::Replicated,
    };
    for name in names {
        let local = features.has(Feature::Pools).then_some("--local");
        deployment.create_volume(name, metadata, local.as_slice())?;
        if features.has(Feature::Quotas) {
            deployment.admin(&["volume", "set", name, "--size", AMPLE_QUOTA])?;
        }
        if features.has(Feature::Deferred) {
            deployment.admin(&["volume", "set", name, "--metadata", "deferred"])?;
        }
    }
    for mount in 0..setup.mounts {
        deployment.remount(mount, names[mount % names.len()])?;
        deployment.writer(mount).create(FIRST_FILE_BLOCKS, true)?;
    }
    Ok(deployment)
}

/// The volume and name of a random snapshot of a mounted volume.
fn choose_snapshot(deployment: &Deployment, random: &mut ChaCha8Rng) -> Result<(String, String)> {
    let volumes = (0..deployment.plan.mounts).map(|mount| deployment.volume_of(mount));
    let all = Vec::from_iter(volumes.flat_map(|volume| {
        let snapshots = volume.snapshots.iter();
        snapshots.map(|it| (volume.name.clone(), it.name.clone()))
    }));
    all.choose(random).cloned().context("there is no snapshot")
}

/// What the rounds of a run consist of.
struct Schedule<'a> {
    setup: &'a Setup,
    features: Features,
}

impl Schedule<'_> {
    fn play(&self, deployment: &mut Deployment, random: &mut ChaCha8Rng) -> Result<()> {
        let features = &self.features;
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
        let ends = Instant::now() + self.setup.span;
        while let Some(round) = rounds
            .pop()
            .or((Instant::now() < ends).then_some(Round::Nemesis))
        {
            self.play_round(deployment, round, random)
                .with_context(|| format!("round {round:?}"))?;
            if !deployment.log.noted().violations.is_empty() {
                return Ok(());
            }
        }
        deployment.cluster.network().heal()?;
        for volume in deployment.volumes() {
            deployment.check_volume(&volume.name)?;
        }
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
        &self,
        deployment: &mut Deployment,
        round: Round,
        random: &mut ChaCha8Rng,
    ) -> Result<()> {
        let mounts = deployment.plan.mounts;
        if round == Round::Clone {
            let (volume, snapshot) = choose_snapshot(deployment, random)?;
            let clone = deployment.clone_snapshot(&volume, &snapshot)?;
            deployment.remount(mounts - 1, &clone)?;
        } else if round == Round::Restore {
            let (volume, snapshot) = choose_snapshot(deployment, random)?;
            deployment.restore(&volume, &snapshot)?;
        }
        let mount = random.random_range(0..mounts);
        let idle = (round == Round::PausedMount).then_some(mount);
        let acknowledged = deployment.log.noted().promises.len();
        let writers = (0..mounts).filter(|mount| Some(*mount) != idle);
        deployment.while_writing(writers, random.random(), |deployment| {
            std::thread::sleep(between(CALM, random));
            let (from, snapshots) = (
                deployment.log.now(),
                deployment.volume_of(mount).snapshots.len(),
            );
            let (what, reach) = match round {
                Round::Nemesis | Round::Clone | Round::Restore => {
                    self.suffer(deployment, mount, random)?
                }
                Round::Policy => self.change_pools_and_suffer(deployment, mount, random)?,
                Round::Seal => {
                    let has_pools = self.features.has(Feature::Pools);
                    (incidents::seal(deployment, has_pools)?, Reach::Node)
                }
                Round::Split => (incidents::split(deployment)?, Reach::Node),
                Round::FullQuota => {
                    let volume = &deployment.volume_of(0).name;
                    deployment.exhaust_quota(volume)?;
                    (format!("quota of {volume} exhausted"), Reach::Node)
                }
                Round::PausedMount => {
                    let what =
                        incidents::pause_mount(deployment, mount, |it| self.snapshot(it, mount));
                    (what?, Reach::Mount)
                }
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
                self.snapshot(deployment, mount)?;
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
        if self.features.has(Feature::Deferred) {
            std::thread::sleep(LEASES_RETURNED);
        }
        for mount in 0..mounts {
            deployment.check_mount(mount)?;
        }
        deployment.check_new_snapshots()
    }

    /// Takes a snapshot of a mount's volume, if the run uses snapshots.
    fn snapshot(&self, deployment: &mut Deployment, mount: usize) -> Result<()> {
        if self.features.has(Feature::Snapshots) {
            let volume = deployment.volume_of(mount).name.clone();
            deployment.snapshot(&volume)?;
        }
        Ok(())
    }

    /// One fault of the nemesis, with a snapshot in its midst if the master has a quorum.
    fn suffer(
        &self,
        deployment: &mut Deployment,
        mount: usize,
        random: &mut ChaCha8Rng,
    ) -> Result<(String, Reach)> {
        let harm = (self.setup.nemesis.begin)(&mut deployment.cluster, random)?;
        let ends = Instant::now() + between(FAULT, random);
        if matches!(harm.reach, Reach::Node | Reach::Mount) && random.random() {
            let _retried_after_the_fault = self.snapshot(deployment, mount);
        }
        std::thread::sleep(ends.saturating_duration_since(Instant::now()));
        deployment.cluster.network().heal()?;
        (harm.undo)(&mut deployment.cluster).with_context(|| format!("after {}", harm.what))?;
        if self.features.has(Feature::Forwarding) {
            incidents::throttle(&deployment.cluster)?;
        }
        Ok((harm.what, harm.reach))
    }

    /// The fault strikes while a mounted volume gets new copies, and the pool of its clone is dropped.
    fn change_pools_and_suffer(
        &self,
        deployment: &mut Deployment,
        mount: usize,
        random: &mut ChaCha8Rng,
    ) -> Result<(String, Reach)> {
        let (cluster, volume) = (
            &deployment.cluster,
            deployment.volume_of(mount).name.clone(),
        );
        let (change, copies) = match self.setup.nemesis.name {
            // It waits until the dead node is empty, but that would keep its copies.
            "loss" => ("--local=false", DEFAULT_REPLICAS),
            _ => ("--replicas=all", cluster.size()),
        };
        cluster.admin(&["volume", "clone", &volume, "dropped"])?;
        cluster.admin(&["volume", "set", &volume, change])?;
        cluster.admin(&["volume", "remove", "dropped", "--now"])?;
        let (what, reach) = self.suffer(deployment, mount, random)?;
        policies::await_copies(&deployment.cluster, &volume, |nodes| nodes >= copies)?;
        policies::await_purges(&deployment.cluster)?;
        Ok((format!("{volume} set to {change}; {what}"), reach))
    }
}
