//! Seeds on a volume with deferred metadata. Even seeds run bursts, and odd seeds the usual random calls.

use std::time::Duration;

use polyfs_model::deferred;
use polyfs_model::linearize::Verdict;
use polyfs_model::marks::Marks;
use polyfs_model::toy::{DEFERRED_MARKS, Programs, World};
use polyfs_seeds::Sweep;

use super::{
    Failure, VARIANT_PROFILES, Weather, cover, nothing_hangs, nothing_hurt, seeds, stopped_at,
    tell, world,
};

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

fn run(world: &mut World, weather: Weather, marks: &mut Marks) -> Result<(), String> {
    judge(world, weather, marks).map_err(|failure| {
        tell(world);
        failure.text
    })
}

fn passes(weather: Weather, required: &[&str]) {
    // Seeds 4 to 7 have both kinds of program, upgrades and extensions.
    let sweep = Sweep::new((4..24).chain(0..4), 4).named(weather.name());
    cover(sweep, DEFERRED_MARKS, required, |seed, marks| {
        let mut world = world(seed, weather);
        world.defer_metadata(if seed.is_multiple_of(2) {
            Programs::Bursts
        } else {
            Programs::Random
        });
        world.uses_extensions = seed % 8 == 7;
        if seed % 5 == 4 {
            world.upgrade_mounts_every(40 + seed % 20);
        }
        run(&mut world, weather, marks)
    });
}

#[test]
fn leases_and_listings_ahead_of_a_walk_are_linearizable() {
    let required = ["leases granted ahead", "prefetched listing"];
    for weather in VARIANT_PROFILES {
        let sweep = Sweep::new(seeds(weather).take(6), 1).named(weather.name());
        cover(sweep, DEFERRED_MARKS, &required, |seed, marks| {
            let mut world = world(seed, weather);
            world.defer_metadata(Programs::Bursts);
            world.walks_trees = true;
            run(&mut world, weather, marks)?;
            marks.add(world.marks());
            Ok(())
        });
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
