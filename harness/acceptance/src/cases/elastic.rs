//! Acceptance tests for a cluster that grows, shrinks and loses a node under load.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::cluster::{Cluster, NodeLine, Status};
use super::files::{Files, Reader};
use super::load::Load;
use super::{Context, Measurement, Requires, TestCase, up};

/// Nodes at first, and as many join.
const NODES: usize = 3;
const REPLICAS: u64 = 3;
/// By how much of the fullest node's bytes the emptiest may differ, and by how many leaders any two.
const PERCENT_APART_MAX: u64 = 20;
const LEADERS_APART_MAX: u64 = 2;
const GAP_TARGET: Duration = Duration::from_secs(3);
/// For each of: the balance, the drain, the repair.
const STEP_LIMIT: Duration = Duration::from_secs(300);
const FSCK_LIMIT: Duration = Duration::from_secs(900);

/// At the size that is promised.
pub(super) const LARGE: TestCase = TestCase {
    id: "elastic",
    title: "4 GB on three nodes; three join, one is drained, one is lost: even shares, no error, no gap over 3 s",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(3600),
    run: |context| {
        let scale = Scale {
            count: 20_000,
            region_size: None,
            dead_after: "20s",
            quiet: Duration::from_secs(20),
            gap_max: GAP_TARGET,
        };
        elastic(context, &scale)
    },
};

/// The same for CI, whose machine is shared: a gap is a failure only well beyond the aim.
pub(super) const SMALL: TestCase = TestCase {
    id: "elastic-small",
    title: "160 MB in small regions; three nodes join, one is drained, one is lost: even shares, no error",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(900),
    run: |context| {
        let scale = Scale {
            count: 800,
            region_size: Some("32MiB"),
            dead_after: "10s",
            quiet: Duration::from_secs(4),
            gap_max: 3 * GAP_TARGET,
        };
        elastic(context, &scale)
    },
};

struct Scale {
    /// Files, of 200 kB on average.
    count: u64,
    region_size: Option<&'static str>,
    dead_after: &'static str,
    /// How long the loops are watched before anything changes.
    quiet: Duration,
    gap_max: Duration,
}

fn elastic(context: &Context, scale: &Scale) -> Result<Measurement> {
    let mut cluster = Cluster::whole(&context.binary, &context.scratch, NODES)?;
    cluster.set("dead_after", scale.dead_after)?;
    if let Some(size) = scale.region_size {
        cluster.set("region_size", size)?;
    }
    let (one, two) = (cluster.mount("m1")?, cluster.mount("m2")?);
    let files = Files {
        count: scale.count,
        average: 200_000,
    };
    files.write(&one.point, 0)?;
    cluster.heal(NODES)?;
    let load = Load::writer(context, &one.point);
    let reader = Reader::start(files, &two.point);
    load.await_outage(1, scale.quiet)?;
    let mut steps = Vec::new();
    let changed = change(&mut cluster, files, &mut steps);
    // First: a call that failed says more than what was not reached after it.
    let (written, reads) = (load.end(&two.point)?, reader.end()?);
    let told = changed?;
    let fresh = cluster.mount("fresh")?;
    files.check(&fresh.point)?;
    [fresh, one, two]
        .into_iter()
        .try_for_each(|mount| mount.stop().map(drop))?;
    cluster.fsck_within(FSCK_LIMIT)?;
    let (write_gap, writes) = waits("write+fsync", &written.waits, &steps)?;
    let (read_gap, reads) = waits("read", &reads, &steps)?;
    let more = format!("longest gap, aim 3 s; {told}; {writes}; {reads}");
    Measurement::within(write_gap.max(read_gap), scale.gap_max, &more).context(more)
}

/// When each step began.
type Steps = Vec<(Instant, &'static str)>;

/// All that happens to the cluster, and its figures.
fn change(cluster: &mut Cluster, files: Files, steps: &mut Steps) -> Result<String> {
    steps.push((Instant::now(), "join"));
    let grown = grow(cluster, files)?;
    steps.push((Instant::now(), "drain"));
    let (drained, drain) = shrink(cluster).with_context(|| format!("after {grown}"))?;
    steps.push((Instant::now(), "loss"));
    let told = format!("{grown}; drained in {drain:.0?}");
    let (lost, repair) = lose(cluster).with_context(|| format!("after {told}"))?;
    check_events(cluster, drained, lost)?;
    Ok(format!("{told}; whole again {repair:.0?} after the kill"))
}

/// The least and the most that any node has of something.
fn span(status: &Status, of: fn(&NodeLine) -> u64) -> (u64, u64) {
    let all = || status.nodes.iter().map(of);
    (all().min().unwrap_or(0), all().max().unwrap_or(0))
}

/// Shares are even, and they add up to what there is.
fn is_balanced(status: &Status, files: Files) -> bool {
    let sum = |of: fn(&NodeLine) -> u64| status.nodes.iter().map(of).sum::<u64>();
    let (emptiest, fullest) = span(status, |line| line.used_bytes);
    let (fewest, most) = span(status, |line| line.leaders);
    status.health == "ok"
        && status.nodes.len() == 2 * NODES
        && sum(|line| line.used_bytes) >= REPLICAS * files.total() / 10 * 9
        && sum(|line| line.leaders) >= status.region_count()
        && (fullest - emptiest) * 100 <= fullest * PERCENT_APART_MAX
        && most - fewest <= LEADERS_APART_MAX
}

fn grow(cluster: &mut Cluster, files: Files) -> Result<String> {
    let started = Instant::now();
    cluster.add(NODES)?;
    let left = STEP_LIMIT.saturating_sub(started.elapsed());
    let what = "six nodes have even shares of bytes and leaders";
    let status = cluster.reach(what, left, |status| is_balanced(status, files))?;
    let (emptiest, fullest) = span(&status, |line| line.used_bytes);
    let (fewest, most) = span(&status, |line| line.leaders);
    Ok(format!(
        "balanced in {:.0?}: {} to {} MB, {fewest} to {most} leaders, {} regions",
        started.elapsed(),
        emptiest / 1_000_000,
        fullest / 1_000_000,
        status.region_count()
    ))
}

/// The master, whose going is felt most: its id, and which of our nodes it is.
fn master(cluster: &Cluster) -> Result<(u64, usize)> {
    let status = cluster.reach("health is ok", STEP_LIMIT, |status| status.health == "ok")?;
    let line = status.master.and_then(|id| status.node(id));
    let line = line.with_context(|| format!("no master is listed: {}", status.brief()))?;
    ensure!(
        line.replicas > 1,
        "the master holds no region: {}",
        status.brief()
    );
    Ok((line.id, cluster.index_of(line)?))
}

/// Drains a node and removes it: which, and how long the drain took.
fn shrink(cluster: &mut Cluster) -> Result<(u64, Duration)> {
    let (id, index) = master(cluster)?;
    let early = cluster
        .order("remove", id)
        .map_err(|error| format!("{error:#}"));
    ensure!(
        early.as_ref().is_err_and(|said| said.contains("refused")),
        "removing n{id} before its drain is not refused: {early:?}"
    );
    let started = Instant::now();
    cluster.order("drain", id)?;
    cluster.reach(&format!("n{id} is drained"), STEP_LIMIT, |status| {
        status.health == "ok" && status.node(id).is_some_and(|line| line.replicas == 0)
    })?;
    let took = started.elapsed();
    cluster.order("remove", id)?;
    let ended = cluster.await_end(index)?;
    ensure!(ended.code().is_some(), "the removed node ends with {ended}");
    cluster.reach(&format!("n{id} is forgotten"), STEP_LIMIT, |status| {
        status.health == "ok" && status.node(id).is_none()
    })?;
    Ok((id, took))
}

/// Kills a node for good: which, and how long it took until others had all that it held.
fn lose(cluster: &mut Cluster) -> Result<(u64, Duration)> {
    let (id, index) = master(cluster)?;
    let started = Instant::now();
    cluster.kill(index)?;
    // Four nodes remain, so the master group keeps its fifth voter until the node is removed.
    cluster.reach(&format!("n{id} is replaced"), STEP_LIMIT, |status| {
        let is_past = |line: &NodeLine| line.state == "dead" && line.replicas == 1;
        status.regions.under_replicated == 1
            && status.node(id).is_some_and(is_past)
            && status.mrg.members.contains(&id)
    })?;
    cluster.order("remove", id)?;
    cluster.reach(&format!("n{id} is forgotten"), STEP_LIMIT, |status| {
        status.health == "ok" && !status.mrg.members.contains(&id)
    })?;
    Ok((id, started.elapsed()))
}

fn check_events(cluster: &Cluster, drained: u64, lost: u64) -> Result<()> {
    let events = cluster.events()?;
    let (drained, lost) = (format!("n{drained} "), format!("n{lost} "));
    let expected: [(&str, &[&str]); 7] = [
        ("node", &["join"]),
        ("split", &[]),
        ("move", &[]),
        ("operator", &[&drained, "drained"]),
        ("operator", &[&drained, "removed"]),
        ("node", &[&lost, "dead"]),
        ("repair", &[]),
    ];
    for (topic, words) in expected {
        let mut about = events.iter().filter(|event| event.topic == topic);
        ensure!(
            about.any(|event| words.iter().all(|word| event.what.contains(word))),
            "no event of topic {topic} says {words:?}: {events:#?}"
        );
    }
    let codes = cluster.event_codes()?;
    for code in [
        "node_joined",
        "region_split",
        "move_started",
        "drain_started",
        "node_removed",
        "node_dead",
    ] {
        ensure!(
            codes.iter().any(|it| it == code),
            "no event has the code {code}: {events:#?}"
        );
    }
    ensure!(
        codes.iter().all(|code| code != "other"),
        "an event has no code: {events:#?}"
    );
    Ok(())
}

/// The longest wait of a loop, and its figures before the first step and since.
fn waits(name: &str, all: &[(Instant, Duration)], steps: &Steps) -> Result<(Duration, String)> {
    let step = |(began, took): &(Instant, Duration)| {
        let step = steps.iter().rfind(|(at, _)| *at <= *began + *took);
        step.map(|(_, name)| *name)
    };
    let p99 = |is_quiet: bool| {
        let chosen = all.iter().filter(|wait| step(wait).is_none() == is_quiet);
        let mut times: Vec<Duration> = chosen.map(|(_, took)| *took).collect();
        times.sort_unstable();
        let found = times.get(times.len() * 99 / 100).copied();
        found.with_context(|| format!("no {name} has ended; quiet: {is_quiet}"))
    };
    let (quiet, changing) = (p99(true)?, p99(false)?);
    let longest = all.iter().max_by_key(|(_, took)| *took);
    let longest = longest.context("there are some")?;
    let text = format!(
        "{name} p99 {changing:.1?} against {quiet:.1?} when quiet, longest of {} {:.2?} ({})",
        all.len(),
        longest.1,
        step(longest).unwrap_or("quiet")
    );
    Ok((longest.1, text))
}
