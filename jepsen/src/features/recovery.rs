//! Ends a run with a lost quorum and `polyfs recover`.
//!
//! Afterwards every byte must be right or give EIO, fsck must name each damaged file, and both must stay so after an
//! append. What `polyfs salvage` could read must still be readable. A survivor lags, so changes after [`settle`] may be lost.

use std::io::Write as _;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use polyfs_processes::{self as processes, Echo, Finished};
use rand::RngExt as _;
use rand::seq::SliceRandom as _;
use rand_chacha::ChaCha8Rng;
use serde_json::Value;

use crate::client::Cache;
use crate::cluster::HEAL_LIMIT;
use crate::deployment::Deployment;
use crate::deployment::image::{self, Image, Reading};
use crate::deployment::ledger::{self, Damage, Time};
use crate::log::Reach;

/// How long the writers work while a survivor is down.
const LAG: Duration = Duration::from_secs(4);

pub(super) fn lose_quorum_and_recover(
    deployment: &mut Deployment,
    random: &mut ChaCha8Rng,
) -> Result<()> {
    let settled = settle(deployment)?;
    let mut survivors = choose_survivors(deployment, random)?;
    let lagging = *survivors.last().expect("the master survives");
    deployment.cluster.driver.kill(lagging)?;
    deployment.while_writing(0..deployment.plan.mounts, random.random(), |_| {
        std::thread::sleep(LAG);
        Ok(())
    })?;
    (0..deployment.plan.mounts).try_for_each(|mount| deployment.cluster.unmount(mount))?;
    let nodes = 0..deployment.cluster.size();
    for node in nodes.clone().filter(|node| *node != lagging) {
        deployment.cluster.driver.kill(node)?;
    }
    let during = settled..deployment.log.now();
    // It refuses survivors that hold a quorum of every group.
    while survivors.len() > 1
        && !offline(deployment, &["recover", "--dry-run"], &survivors)?.success()
    {
        survivors.pop();
    }
    let mut salvaged = salvage(deployment, &survivors)?;
    let (damage, output) = recover(deployment, &survivors)?;
    let given_up = salvage_only_paths(&output);
    for (volume, image) in deployment.volumes().iter().zip(&mut salvaged) {
        let prefix = fsck_prefix(&volume.name);
        image.retain(|path, _| !given_up.contains(&format!("{prefix}/{path}").as_str()));
    }

    let cluster = &mut deployment.cluster;
    survivors
        .iter()
        .try_for_each(|node| cluster.launch(*node))?;
    cluster.ready()?;
    for node in nodes.filter(|node| !survivors.contains(node)) {
        cluster.erase(node)?;
        cluster.launch(node)?;
    }
    cluster.ready()?;
    cluster.heal()?;
    let what = format!("recovered from nodes {survivors:?}; {damage:?} may be lost");
    println!("  Recover: {what}");
    deployment.log.fault(what, Reach::Majority, during.end);
    check(deployment, &salvaged, &during, damage)
}

/// Returns a time before which every replica has all acknowledged changes: a scrub compares them at one log position.
fn settle(deployment: &Deployment) -> Result<Time> {
    let now = deployment.log.now();
    let (_, scrub) = deployment.cluster.driver.scrub()?;
    ensure!(
        scrub.damaged.is_empty(),
        "replicas differ before the failure: {scrub:?}"
    );
    Ok(now)
}

/// A minority of the nodes. The master's node is the first, so that the names of volumes and snapshots survive.
fn choose_survivors(deployment: &Deployment, random: &mut ChaCha8Rng) -> Result<Vec<usize>> {
    let cluster = &deployment.cluster;
    let master = cluster.master().context("there is no master")?;
    let mut nodes: Vec<usize> = (0..cluster.size()).filter(|node| *node != master).collect();
    nodes.shuffle(random);
    nodes.insert(0, master);
    nodes.truncate((cluster.size() - 1) / 2);
    Ok(nodes)
}

/// Runs a command on the survivors' directories. It runs on a survivor's machine, because `recover` probes the lost nodes.
fn offline(deployment: &Deployment, arguments: &[&str], survivors: &[usize]) -> Result<Finished> {
    let cluster = &deployment.cluster;
    let machine = cluster.machine(survivors[0]);
    let mut command = cluster.network().command(machine, &deployment.plan.binary);
    command.args(arguments).arg("--data");
    command.args(survivors.iter().map(|node| cluster.driver.data(*node)));
    let finished = processes::run(&mut command, HEAL_LIMIT, Echo::Hide)?;
    let log = processes::mount::fresh_log(&deployment.plan.home, arguments[0]);
    std::fs::write(log, &finished.text)?;
    Ok(finished)
}

/// What salvage can read of each volume.
fn salvage(deployment: &Deployment, survivors: &[usize]) -> Result<Vec<Image>> {
    let to = deployment.plan.home.join("disk-salvaged");
    let finished = offline(
        deployment,
        &["salvage", "--to", &to.to_string_lossy()],
        survivors,
    )?;
    // It exits with 1 if anything is missing.
    ensure!(to.exists(), "salvage failed:\n{}", finished.tail());
    let reading = Reading {
        cache: Cache::Used,
        expects_damage: false,
    };
    let volumes = deployment.volumes().iter();
    volumes
        .map(|volume| image::read_image(&to.join(&volume.name), deployment.plan.mounts, reading))
        .collect()
}

/// The paths for which `recover` says to salvage first. It deletes their content only with its user's consent.
fn salvage_only_paths(output: &str) -> Vec<&str> {
    let lines = output.lines();
    let section = lines.skip_while(|line| !line.contains("only before the recovery"));
    section
        .skip(1)
        .map_while(|line| line.strip_prefix("  "))
        .map(without_default_label)
        .collect()
}

/// Also returns the command's output.
fn recover(deployment: &Deployment, survivors: &[usize]) -> Result<(Damage, String)> {
    let (mut finished, mut damage) = (
        offline(deployment, &["recover", "--yes"], survivors)?,
        Damage::Content,
    );
    if !finished.success() && finished.text.contains("--discard-") {
        let arguments = [
            "recover",
            "--yes",
            "--discard-lost-regions",
            "--discard-salvageable",
        ];
        finished = offline(deployment, &arguments, survivors)?;
        let loses_metadata =
            |line: &str| line.contains("NO SURVIVING REPLICA") && !line.contains("(file content");
        if finished.text.lines().any(loses_metadata) {
            damage = Damage::Files;
        }
    }
    ensure!(finished.success(), "recover failed:\n{}", finished.tail());
    Ok((damage, finished.text))
}

fn check(
    deployment: &Deployment,
    salvaged: &[Image],
    during: &Range<Time>,
    damage: Damage,
) -> Result<()> {
    let (mut images, report) = (Vec::new(), deployment.cluster.query(&["fsck"])?);
    let named = named_paths(&report, |_| true)?;
    for (volume, salvaged) in deployment.volumes().iter().zip(salvaged) {
        let (image, ledger) = (deployment.read(&volume.name, damage)?, volume.ledger.lock());
        let mut findings = ledger.check(&image, during, damage);
        findings.extend(ledger.check_salvaged(salvaged, &image, during));
        findings.extend(ledger::unnamed_damage(
            &image,
            &fsck_prefix(&volume.name),
            &named,
        ));
        deployment.report(&format!("{} after the recovery", volume.name), findings);
        images.push(image);
    }
    let files = images.iter().flat_map(Image::values);
    let damaged = files.clone().filter(|content| content.is_damaged()).count();
    println!("  {damaged} of {} files give EIO", files.count());
    let lost_blocks = named_paths(&report, |kind| kind == "block-lost")?;
    for (volume, image) in deployment.volumes().iter().zip(&images) {
        let prefix = fsck_prefix(&volume.name);
        let has_lost_block = |path: &str| lost_blocks.contains(&format!("{prefix}/{path}"));
        deployment.with_mount(&volume.name, damage, |root| {
            append_to_all(root, image, &has_lost_block)
        })?;
    }
    let named = named_paths(&deployment.cluster.query(&["fsck"])?, |_| true)?;
    for (volume, before) in deployment.volumes().iter().zip(&images) {
        let mut after = deployment.read(&volume.name, damage)?;
        for content in after.values_mut().filter(|it| it.tail_bytes == 1) {
            content.tail_bytes = 0;
        }
        let mut findings = ledger::changes(before, &after, Damage::Nothing);
        findings.extend(volume.ledger.lock().check(&after, during, damage));
        findings.extend(ledger::unnamed_damage(
            &after,
            &fsck_prefix(&volume.name),
            &named,
        ));
        deployment.report(&format!("{} after an append", volume.name), findings);
    }
    deployment.check_snapshots("after the recovery", damage)
}

/// Appends one byte to each file. Only a damaged file may refuse it.
///
/// A file with a lost block is damaged even if it was truncated to the bytes of a surviving shard (docs/reference/recovery.md).
fn append_to_all(root: &Path, image: &Image, has_lost_block: &dyn Fn(&str) -> bool) -> Result<()> {
    for (path, content) in image {
        let file = std::fs::File::options().append(true).open(root.join(path));
        match file.and_then(|mut file| file.write_all(b"x").and_then(|()| file.sync_all())) {
            Err(error) if !content.is_damaged() && !has_lost_block(path) => {
                bail!("cannot append to {path}: {error}")
            }
            Ok(()) | Err(_) => {}
        }
    }
    Ok(())
}

/// The paths in fsck's findings of the selected kinds.
fn named_paths(report: &Value, is_selected: fn(&str) -> bool) -> Result<Vec<String>> {
    let findings = report["findings"]
        .as_array()
        .with_context(|| format!("fsck printed {report}"))?;
    let paths = findings
        .iter()
        .filter(|it| it["kind"].as_str().is_some_and(is_selected))
        .filter_map(|it| it["paths"].as_array())
        .flatten();
    Ok(paths
        .filter_map(|path| Some(without_default_label(path.as_str()?).to_owned()))
        .collect())
}

/// The paths in `default` have a label only after a restore of it.
fn without_default_label(path: &str) -> &str {
    path.strip_prefix("default:").unwrap_or(path)
}

fn fsck_prefix(volume: &str) -> String {
    match volume {
        "default" => String::new(),
        other => format!("{other}:"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_default_volume_has_the_paths_of_the_first() {
        let paths = ["/a", "default:/b", "default.old:/c"];
        let report = serde_json::json!({"findings": [{"kind": "block-lost", "paths": paths}]});
        let named = named_paths(&report, |_| true).unwrap();
        assert_eq!(named, ["/a", "/b", "default.old:/c"]);
    }

    #[test]
    fn only_the_paths_that_recover_leaves_to_salvage_are_excused() {
        let damaged = "Paths that lose part of their content:\n  /w0/f1\n\n";
        assert!(salvage_only_paths(damaged).is_empty());
        let output = format!(
            "Paths that `polyfs salvage` may read, but only before the recovery:\n  a:/w0/f2\n\n{damaged}"
        );
        assert_eq!(salvage_only_paths(&output), ["a:/w0/f2"]);
    }
}
