//! Seeds on a volume with deferred metadata. Even seeds run bursts, and odd seeds the usual random calls.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use polyfs_model::deferred;
use polyfs_model::failure::said;
use polyfs_model::linearize::Verdict;
use polyfs_model::marks::Marks;
use polyfs_model::toy::{DEFERRED_MARKS, Programs, World};

use super::{
    Failure, Weather, config, failures_max, nothing_hangs, nothing_hurt, seeds, stopped_at, tell,
};

/// Seeds of each weather when none are asked for.
const SEEDS: u64 = 24;
const LIMIT: Duration = Duration::from_secs(3600);

pub(crate) fn judge(world: &mut World, weather: Weather, marks: &mut Marks) -> Result<(), Failure> {
    world.run(LIMIT);
    world.read_back(LIMIT);
    world.settle(Duration::from_secs(60));
    marks.add(&world.deferred_marks());
    let findings = [world.audit(), deferred::incomplete_files(world.history())].concat();
    if !findings.is_empty() {
        return Err(Failure::of(format!("the audit found: {findings:#?}")));
    }
    if weather.is_rough() {
        nothing_hangs(world)?
    } else {
        nothing_hurt(world, weather)?
    }
    let surviving = deferred::check(&world.start(), world.history());
    if let Verdict::Violated { longest, stuck } | Verdict::TooHard { longest, stuck } =
        surviving.verdict
    {
        let mut failure = stopped_at(&surviving.history.in_order(), longest, stuck);
        failure.text += &format!(
            "\n  with {} changes lost at {:?}",
            surviving.lost_changes,
            world.history().tail_losses()
        );
        return Err(failure);
    }
    if surviving.lost_changes > 0 {
        marks.note("tail lost");
    }
    Ok(())
}

fn passes(weather: Weather, required: &[&str]) {
    let is_chosen = polyfs_seeds::requested().is_some();
    let mut marks = Marks::of(DEFERRED_MARKS);
    let fails = |seed: &u64| {
        let mut world = World::new(config(*seed, weather), *seed);
        world.defer_metadata(if seed.is_multiple_of(2) {
            Programs::Bursts
        } else {
            Programs::Random
        });
        world.uses_extensions = seed % 8 == 7;
        if seed % 5 == 4 {
            world.upgrade_mounts_every(40 + seed % 20);
        }
        let error = match std::panic::catch_unwind(AssertUnwindSafe(|| {
            judge(&mut world, weather, &mut marks)
        })) {
            Ok(Ok(())) => return false,
            Ok(Err(failure)) => failure.text,
            Err(panic) => said(panic.as_ref()),
        };
        tell(&world);
        eprintln!("{} seed {seed} failed: {error}", weather.name());
        true
    };
    let seeds = if is_chosen { seeds(weather) } else { 0..SEEDS };
    let failed: Vec<u64> = seeds.filter(fails).take(failures_max()).collect();
    eprintln!("{marks}");
    assert!(
        failed.is_empty(),
        "failed: {failed:?}; replay: cargo xtask sim --metadata deferred --weather {} --seed {}",
        weather.name(),
        failed[0]
    );
    for mark in required {
        assert!(is_chosen || marks.times(mark) > 0, "never happened: {mark}");
    }
}

#[test]
fn leases_and_listings_ahead_of_a_walk_are_linearizable() {
    let count = polyfs_seeds::requested().map_or(6, |_| usize::MAX);
    for weather in [Weather::Crowded, Weather::Stormy, Weather::Regrown] {
        let (mut marks, mut listings) = (Marks::of(DEFERRED_MARKS), 0);
        for seed in seeds(weather).take(count) {
            let mut world = World::new(config(seed, weather), seed);
            world.defer_metadata(Programs::Bursts);
            world.walks_trees = true;
            if let Err(failure) = judge(&mut world, weather, &mut marks) {
                tell(&world);
                panic!("{} seed {seed}: {}", weather.name(), failure.text);
            }
            listings += world.marks().times("prefetched listing");
        }
        let ahead = marks.times("leases granted ahead");
        eprintln!(
            "{}: leases ahead {ahead}, listings {listings}",
            weather.name()
        );
        assert!(super::is_replay() || (ahead > 0 && listings > 0));
    }
}

#[test]
fn crash_seeds_calm() {
    passes(
        Weather::Calm,
        &[
            "change deferred",
            "several changes in one request",
            "deferral switched off with changes queued",
        ],
    );
}

#[test]
fn crash_seeds_crowded() {
    passes(Weather::Crowded, &["directory recalled"]);
}

#[test]
fn crash_seeds_growing() {
    passes(Weather::Growing, &["change deferred"]);
}

#[test]
fn crash_seeds_rough() {
    passes(
        Weather::Rough,
        &["tail lost", "loss of deferred changes reported"],
    );
}

#[test]
fn crash_seeds_stormy() {
    passes(Weather::Stormy, &["tail lost"]);
}

#[test]
fn crash_seeds_regrown() {
    passes(Weather::Regrown, &["tail lost"]);
}
