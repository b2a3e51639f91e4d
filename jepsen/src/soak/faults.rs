//! The faults of a soak. None ends a process that is measured, and each is over when it returns.

use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::{Signal, kill};
use polyfs_processes as processes;
use polyfs_schema::limits::SESSION_TERM;
use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;

use super::activity::Activity;
use super::site::{
    CRASHING_WRITER, DEFERRED_WRITER, LASTING_NODES, NODES, REPLICATED_WRITER, mount_command,
};
use crate::cluster::{HEAL_LIMIT, until};
use crate::deployment::Deployment;
use crate::nemesis::{self, admin};
use crate::run::{FAULT, between};

/// How far a mount's pause outlasts its session.
const MARGIN: Duration = Duration::from_secs(3);

pub(super) const TABLE: &[Activity] = &[
    Activity::new("kill", kill_node),
    Activity::new("pause", |site, random| suffer("pause", site, random)),
    Activity::new("halves", |site, random| suffer("halves", site, random)),
    Activity::new("one-way", |site, random| suffer("one-way", site, random)),
    Activity::new("isolated-master", |site, random| {
        suffer("isolated-master", site, random)
    }),
    Activity::new("slow", |site, random| suffer("slow", site, random)),
    Activity::new("full", |site, random| suffer("full", site, random)),
    Activity::new("join-drain", join_and_drain),
    Activity::new("mount-pause", pause_mount),
    Activity::new("worker-crash", crash_worker),
    Activity::new("mount-upgrade", upgrade_mount),
];

fn suffer(nemesis: &str, site: &mut Deployment, random: &mut ChaCha8Rng) -> Result<()> {
    let harm = nemesis::one_of(&[nemesis], &mut site.cluster, random)?;
    std::thread::sleep(between(FAULT, random));
    site.cluster.network().heal()?;
    (harm.undo)(&mut site.cluster)
}

fn kill_node(site: &mut Deployment, random: &mut ChaCha8Rng) -> Result<()> {
    let node = random.random_range(LASTING_NODES..NODES);
    site.cluster.driver.kill(node)?;
    std::thread::sleep(between(FAULT, random));
    site.cluster.launch(node)?;
    site.cluster.ready()
}

/// A new node takes over from a drained one, and is then drained and removed. Both move shards too.
fn join_and_drain(site: &mut Deployment, random: &mut ChaCha8Rng) -> Result<()> {
    let (cluster, old) = (&mut site.cluster, random.random_range(0..NODES));
    let new = cluster.spare();
    cluster.launch(new)?;
    cluster.ready()?;
    let driver = &mut cluster.driver;
    let drain = |id: u64| {
        driver.ask(
            &["node", "drain", &id.to_string(), "--wait"],
            2 * HEAL_LIMIT,
        )
    };
    admin::holdings(driver, new)?;
    let (old_id, _) = admin::holdings(driver, old)?;
    drain(old_id)?;
    let (new_id, replicas) = admin::holdings(driver, new)?;
    ensure!(replicas > 0, "n{new_id} has joined, but took no replica");
    driver.order("undrain", old_id)?;
    admin::holdings(driver, old)?;
    drain(new_id)?;
    admin::remove(driver, new, new_id)
}

/// The mount loses its session, and has to open a new one.
fn pause_mount(site: &mut Deployment, random: &mut ChaCha8Rng) -> Result<()> {
    let mount = if random.random() {
        REPLICATED_WRITER
    } else {
        DEFERRED_WRITER
    };
    let worker = site.cluster.worker(mount)?;
    kill(worker, Signal::SIGSTOP)?;
    std::thread::sleep(SESSION_TERM + MARGIN);
    Ok(kill(worker, Signal::SIGCONT)?)
}

fn crash_worker(site: &mut Deployment, _: &mut ChaCha8Rng) -> Result<()> {
    replace_worker(site, &|| {
        Ok(kill(
            site.cluster.worker(CRASHING_WRITER)?,
            Signal::SIGKILL,
        )?)
    })
}

fn upgrade_mount(site: &mut Deployment, _: &mut ChaCha8Rng) -> Result<()> {
    replace_worker(site, &|| {
        let mut reload = mount_command(site, "reload", CRASHING_WRITER);
        processes::check("polyfs reload", &mut reload, HEAL_LIMIT).map(drop)
    })
}

/// Runs `end`, and waits until the keeper has another worker.
fn replace_worker(site: &Deployment, end: &dyn Fn() -> Result<()>) -> Result<()> {
    let cluster = &site.cluster;
    let old = [
        cluster.worker(CRASHING_WRITER)?,
        cluster.keeper(CRASHING_WRITER)?,
    ];
    end()?;
    until("the mount has a new worker", || {
        Ok(!old.contains(&cluster.worker(CRASHING_WRITER)?))
    })
}
