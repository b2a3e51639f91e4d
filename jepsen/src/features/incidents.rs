//! The faults and admin actions that belong to single features. Each fails unless its feature took effect.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use nix::sys::signal::Signal;
use polyfs_processes as processes;
use polyfs_processes::cluster::Status;
use polyfs_schema::limits::{CALL_DEADLINE, SESSION_TERM};

use crate::cluster::{Cluster, HEAL_LIMIT, until};
use crate::deployment::image::BLOCK_BYTES;
use crate::deployment::{CACHE_DIRECTORY, Deployment, LEASES_RETURNED};

/// Far below the rate at which an uplink counts as slow.
const SLOW_UPLINK: &str = "24mbit";
/// It fills a slow uplink for longer than one sample of its rate.
const BULK_BLOCKS: usize = 1024;
/// How far an outage outlasts the limit that it tests.
const MARGIN: Duration = Duration::from_secs(3);

/// Limits the uplink of every node, until the network heals.
pub(super) fn throttle(cluster: &Cluster) -> Result<()> {
    let slow = |machine| cluster.network().slow(machine, SLOW_UPLINK);
    cluster.machines().into_iter().try_for_each(slow)
}

/// Writes until a follower passes the data on. Before any split or sealing, only forwarding makes a second node send it.
pub(super) fn start_forwarding(deployment: &Deployment) -> Result<()> {
    let (cluster, mut writer) = (&deployment.cluster, deployment.writer(0));
    throttle(cluster)?;
    let sent = || -> Result<Vec<u64>> {
        let machines = cluster.machines().into_iter();
        machines
            .map(|it| cluster.network().sent_bytes(it))
            .collect()
    };
    let path = writer.create(0, true)?;
    until("a follower forwards data", || {
        let before = sent()?;
        writer.write(&path, 0..BULK_BLOCKS, true)?;
        let half = (BULK_BLOCKS * BLOCK_BYTES / 2) as u64;
        let after = sent()?.into_iter().zip(before);
        Ok(after
            .filter(|(after, before)| after - before > half)
            .count()
            > 1)
    })
}

/// Has all volumes seal their cold chunks. Later clones inherit the option.
pub(super) fn seal(deployment: &Deployment, has_pools: bool) -> Result<String> {
    for volume in deployment.volumes() {
        let mut set = vec!["volume", "set", volume.name.as_str(), "--erasure-after=2s"];
        if has_pools {
            // `--replicas all` prevents sealing.
            set.push("--replicas=default");
        }
        deployment.admin(&set)?;
    }
    let blocks = |status: &Status| status.erasure.map_or(0, |erasure| erasure.blocks);
    let driver = &deployment.cluster.driver;
    let status = driver.reach("a chunk is sealed", HEAL_LIMIT, |status| blocks(status) > 0)?;
    Ok(format!("{} blocks sealed", blocks(&status)))
}

pub(super) fn split(deployment: &Deployment) -> Result<String> {
    let driver = &deployment.cluster.driver;
    let before = driver.reach("there is a master", HEAL_LIMIT, |it| it.master.is_some())?;
    driver.set("region_size", "1MiB")?;
    let after = driver.reach("a region is split", HEAL_LIMIT, |status| {
        status.region_count() > before.region_count()
    })?;
    driver.set("region_size", "1GiB")?;
    Ok(format!(
        "{} regions split into {}",
        before.region_count(),
        after.region_count()
    ))
}

/// Pauses a mount with unsynced changes until its session has expired, and runs `meanwhile`. The mount's next
/// fsync must fail, or those changes must exist. Its own writer must not be running.
pub(super) fn pause_mount(
    deployment: &mut Deployment,
    mount: usize,
    meanwhile: impl FnOnce(&mut Deployment) -> Result<()>,
) -> Result<String> {
    let mut writer = deployment.writer(mount);
    let commit = writer.create(1, true)?;
    // Finding the worker is slow, and the queue commits within milliseconds.
    let worker = deployment.cluster.worker(mount)?;
    std::thread::sleep(LEASES_RETURNED);
    writer.create_unsynced(20)?;
    nix::sys::signal::kill(worker, Signal::SIGSTOP)?;
    let paused = Instant::now();
    let result = meanwhile(deployment);
    std::thread::sleep((SESSION_TERM + MARGIN).saturating_sub(paused.elapsed()));
    nix::sys::signal::kill(worker, Signal::SIGCONT)?;
    result?;
    std::thread::sleep(MARGIN);
    let outcome = match writer.write(&commit, 0..1, true) {
        Ok(()) => "succeeded".into(),
        Err(error) => format!("failed: {error}"),
    };
    Ok(format!(
        "mount {mount} paused beyond its session; its next fsync {outcome}"
    ))
}

/// Stops all nodes for longer than a call waits.
pub(super) fn stop_all_nodes(cluster: &mut Cluster) -> Result<String> {
    (0..cluster.size()).try_for_each(|node| cluster.driver.kill(node))?;
    std::thread::sleep(CALL_DEADLINE + MARGIN);
    (0..cluster.size()).try_for_each(|node| cluster.launch(node))?;
    Ok("all nodes down beyond the timeout of calls".into())
}

fn copy_directory(from: &Path, to: &Path) -> Result<()> {
    let mut command = processes::command("cp");
    command.args(["-a", "--sparse=always"]).args([from, to]);
    processes::check("cp", &mut command, HEAL_LIMIT).map(drop)
}

/// Restores a node from a copy that lacks the last seconds of its writes, as from a VM snapshot. Its peers keep running.
pub(super) fn roll_back(deployment: &mut Deployment, node: usize) -> Result<String> {
    let cluster = &mut deployment.cluster;
    let (data, copy) = (
        cluster.driver.data(node).to_owned(),
        deployment.plan.home.join("disk-copy"),
    );
    cluster.driver.signal(node, Signal::SIGSTOP)?;
    let copied = copy_directory(&data, &copy);
    cluster.driver.signal(node, Signal::SIGCONT)?;
    copied?;
    let acknowledged = || deployment.log.noted().promises.len();
    let before = acknowledged();
    until("further writes are acknowledged", || {
        Ok(acknowledged() > before + 10)
    })?;
    cluster.driver.kill(node)?;
    std::fs::remove_dir_all(&data)?;
    copy_directory(&copy, &data)?;
    std::fs::remove_dir_all(copy)?;
    cluster.launch(node)?;
    Ok(format!("node {node} rolled back"))
}

/// Fails unless the mounts have stored something in their disk cache.
pub(super) fn check_cache_is_used(deployment: &Deployment) -> Result<()> {
    let mut directories = vec![PathBuf::from(deployment.file(CACHE_DIRECTORY))];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory)? {
            let entry = entry?;
            match entry.metadata() {
                Ok(found) if found.is_dir() => directories.push(entry.path()),
                Ok(found) if found.len() >= BLOCK_BYTES as u64 => return Ok(()),
                // An entry may be evicted at any time.
                Ok(_) | Err(_) => {}
            }
        }
    }
    bail!("the disk cache is empty")
}
