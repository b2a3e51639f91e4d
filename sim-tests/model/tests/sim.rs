//! State machine simulation: whole clusters of core's state machines on the toy network, one seed after another.
//!
//! `POLYFS_SEED=n` runs one seed verbosely; `POLYFS_SEEDS=a..b` runs a range (b excluded). With `POLYFS_EXPLAIN=file`,
//! a failing seed is shrunk and drawn in that file.

mod appends;
mod deferred;
mod disk_cache;
mod explain;
mod feed;
mod rewrites;
mod shrink;
mod snapshots;

use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::time::Duration;

use polyfs_model::failure::said;
use polyfs_model::generate::Mix;
use polyfs_model::history::{Event, History, Kind};
use polyfs_model::linearize::{self, Verdict};
use polyfs_model::marks::{Marks, Table};
use polyfs_model::toy::{Config, MARKS, Tell, World};
use polyfs_schema::vfs::Call;
use polyfs_seeds::Sweep;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

/// `cargo test` runs at least this many seeds of each fault profile.
const SAMPLE: usize = 4;
/// The fault profiles in which the variants of the workload run.
const VARIANT_PROFILES: [Weather; 3] = [Weather::Crowded, Weather::Stormy, Weather::Regrown];
/// Files are open for so few calls here that the first lock call must request the delegation.
const DELEGATE_LOCKS_FROM: u32 = 1;
/// The number of calls per seed.
const CALLS: u32 = 500;
/// The longest simulated duration of a call without faults.
const CALL_MAX: Duration = Duration::from_secs(3);
/// Replaces [`CALL_MAX`] when up to nine callers mostly move directories, and so contend for one unfair lock. Changes
/// of a directory with many parts contend too: seeds 804 and 1256 of the growing profile take 4 s.
const CALL_MAX_MOVING: Duration = Duration::from_secs(10);

/// The longest that a call waits without progress, under any faults: its deadline, on a clock that drifts.
const CALL_MAX_ROUGH: Duration = Duration::from_secs(31);

const fn seeds(weather: Weather) -> Range<u64> {
    match weather {
        Weather::Rough | Weather::Stormy => 300..1500,
        Weather::Regrown | Weather::Growing => 300..700,
        Weather::Calm | Weather::Crowded => 0..2000,
    }
}

/// A fault profile, as selected by `--weather`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Weather {
    /// No faults: one mount, one call at a time.
    Calm,
    /// No faults, but mounts contend: leases are recalled, and locks and transactions conflict.
    Crowded,
    /// Mounts contend, messages are lost, leaders change, and nodes crash and are partitioned.
    Rough,
    /// Rough, with more delayed requests, and mounts that pause when a lease is recalled from them.
    Stormy,
    /// Rough, and regions are split all the time.
    Regrown,
    /// Crowded, and regions are split all the time, which must cause no errors.
    Growing,
}

impl Weather {
    const fn name(self) -> &'static str {
        match self {
            Self::Calm => "calm",
            Self::Crowded => "crowded",
            Self::Rough => "rough",
            Self::Stormy => "stormy",
            Self::Regrown => "regrown",
            Self::Growing => "growing",
        }
    }

    /// Whether machines fail.
    const fn is_rough(self) -> bool {
        matches!(self, Self::Rough | Self::Stormy | Self::Regrown)
    }
}

/// Derives a world's configuration from its seed.
fn config(seed: u64, weather: Weather) -> Config {
    let mut random = ChaCha8Rng::seed_from_u64(seed ^ 0x5eed);
    let (mounts, threads) = match weather {
        Weather::Calm => (1..=1, 1..=1),
        Weather::Crowded | Weather::Growing => (2..=3, 1..=3),
        Weather::Rough | Weather::Stormy | Weather::Regrown => (1..=3, 1..=2),
    };
    let rough = weather.is_rough();
    let splits = matches!(weather, Weather::Regrown | Weather::Growing);
    let stormy = weather == Weather::Stormy;
    let late_max = if stormy { 20 } else { 6 };
    Config {
        nodes: random.random_range(1..=3) * 2 - 1,
        regions: random.random_range(1..=3),
        clients: random.random_range(mounts),
        threads: random.random_range(threads),
        calls: CALLS,
        file_bytes_max: [300, 5000, 3 << 20][random.random_range(0..3)],
        loss_per_mille: if rough { random.random_range(0..30) } else { 0 },
        late_per_mille: if rough {
            random.random_range(0..late_max)
        } else {
            0
        },
        delegate_locks_from: DELEGATE_LOCKS_FROM,
        delay_max: Duration::from_millis(random.random_range(1..20)),
        fault_every: rough.then(|| Duration::from_millis(random.random_range(500..5000))),
        split_every: splits.then(|| {
            Duration::from_millis(random.random_range(50..if rough { 2000 } else { 500 }))
        }),
        mix: Mix::draw(random.random()),
        stormy,
        tell: match std::env::var("POLYFS_TELL") {
            Ok(_) => Tell::Print,
            Err(_) => Tell::Nothing,
        },
    }
}

/// Why a seed fails.
struct Failure {
    text: String,
    /// The impossible events of the history, each with an explanation.
    wrong: Vec<(Event, String)>,
}

impl Failure {
    const fn of(text: String) -> Self {
        let wrong = Vec::new();
        Self { text, wrong }
    }

    /// The failure of a call with an impossible outcome.
    fn call(why: String, event: &Event) -> Self {
        let text = format!("{why}:\n  {}", line(event));
        let wrong = vec![(event.clone(), why)];
        Self { text, wrong }
    }
}

/// Checks that, without faults, every outcome is known and no call takes long.
fn nothing_hurt(world: &World, weather: Weather) -> Result<(), Failure> {
    let events = world.history().events();
    if let Some(event) = events.iter().find(|event| event.ended.is_none()) {
        let why = "EIO where nothing went wrong".to_owned();
        return Err(Failure::call(why, event));
    }
    if world.marks().times("change waited for a term") > 0 {
        return Err(Failure::of(
            "a leader waited in vain for a mount that lives".into(),
        ));
    }
    let (took, event) = world.slowest();
    let is_of_names = events
        .get(event)
        .is_some_and(|slowest| changes_names(&slowest.call));
    let most = match world.mix() {
        Mix::Directories => CALL_MAX_MOVING,
        _ if weather == Weather::Growing && is_of_names => CALL_MAX_MOVING,
        Mix::Even | Mix::Names | Mix::Content => CALL_MAX,
    };
    if took > most {
        let why = format!("took {took:?} where nothing went wrong");
        return Err(Failure::call(why, &events[event]));
    }
    Ok(())
}

/// In a split directory these calls are transactions, which are not queued fairly.
fn changes_names(call: &Call) -> bool {
    matches!(
        call,
        Call::Make { .. }
            | Call::Create { .. }
            | Call::Link { .. }
            | Call::Rename { .. }
            | Call::Unlink { .. }
            | Call::RemoveDir { .. }
            | Call::SetAttr { size: None, .. }
    ) || matches!(call, Call::SetXattr { name, .. } | Call::RemoveXattr { name, .. } if name.ends_with(b"acl_default"))
}

/// Checks that every call ends, and returns EIO only at its deadline or after its mount has reported a loss.
fn nothing_hangs(world: &World) -> Result<(), Failure> {
    let events = world.history().events();
    let (took, event) = world.longest_stall();
    if took > CALL_MAX_ROUGH {
        let why = format!("took {took:?} without progress");
        return Err(Failure::call(why, &events[event]));
    }
    if let Some((took, event)) = world.early_errors().first() {
        return Err(Failure::call(
            format!("EIO after {took:?}"),
            &events[*event],
        ));
    }
    Ok(())
}

/// Formats an event on one line, truncating its content.
fn line(event: &Event) -> String {
    let ended = event.ended.as_ref();
    let at = ended.map_or("?".into(), |(at, _)| at.to_string());
    let outcome = ended.map_or("nobody knows".into(), |(_, outcome)| format!("{outcome:?}"));
    let (invoked, client) = (event.invoked, event.client.0);
    let lost = if event.kind == Kind::Lost {
        " LOST"
    } else {
        ""
    };
    let call = short(&format!("{:?}", event.call));
    format!(
        "{invoked}..{at} #{client}{lost} {call} => {}",
        short(&outcome)
    )
}

fn short(text: &str) -> String {
    text.chars().take(260).collect()
}

/// Prints the whole history, if a single seed was requested without `POLYFS_EXPLAIN`.
fn tell(world: &World) {
    if std::env::var("POLYFS_SEED").is_ok() && std::env::var_os("POLYFS_EXPLAIN").is_none() {
        for event in world.history().events() {
            eprintln!("{}", line(event));
        }
    }
}

/// The marks that every fault profile must reach.
const CALM_MARKS: [&str; 18] = [
    "locks delegated",
    "locked without asking",
    "locks returned, none held",
    "answered by the kernel",
    "view granted",
    "answered from a view",
    "read without a round",
    "time told later",
    "inline to chunks",
    "cut carried out",
    "truncated",
    "chunks freed",
    "exchange",
    "transaction committed",
    "name found, inode elsewhere",
    "orphan disowned",
    "garbage reclaimed",
    "lock in the way",
];
/// The required marks when mounts contend.
const CROWDED_MARKS: [&str; 17] = [
    "locks recalled",
    "locks returned, some held",
    "lock call left to the mount",
    "the kernel dropped what it was told to keep",
    "view recalled",
    "view forgotten",
    "change waited for a view",
    "flush recalled",
    "flush answered",
    "lease recalled to be shared",
    "lease shared",
    "lease recalled",
    "lease given back",
    "exclusive lease awaited",
    "transaction aborted",
    "refused: busy",
    "refused: changed",
];

/// The required marks when machines fail.
const ROUGH_MARKS: [&str; 13] = [
    "session ended with locks delegated",
    "recall of a view lost",
    "recall of a flush lost",
    "recall of a lease lost",
    "change waited for assertions",
    "change waited for a term",
    "request late",
    "mount died after fsync",
    "mount paused",
    "mount died",
    "session ended",
    "takeover",
    "refused: no lease",
];

/// The marks that need delayed requests. The rough profile reaches them in about one seed of seventy.
const STORMY_MARKS: [&str; 1] = ["refused: fenced"];

/// The required marks when regions are split.
const REGROWN_MARKS: [&str; 13] = [
    "meta region split",
    "data region split",
    "several cuts at once",
    "directory cut",
    "born late",
    "split amid a transaction",
    "entry outlived by a split",
    "request of another epoch",
    "refused: epoch",
    "map mended by a reply",
    "lease taken up after a split",
    "part of a directory shown",
    "set in all fragments",
];

fn required_marks(weather: Weather) -> Vec<&'static str> {
    let mut required = CALM_MARKS.to_vec();
    // The regrown profile has too few seeds to reach all the marks of the others.
    match weather {
        Weather::Calm => {}
        Weather::Crowded => required.extend(CROWDED_MARKS),
        Weather::Rough | Weather::Stormy => {
            required.extend(CROWDED_MARKS.iter().chain(&ROUGH_MARKS));
            if weather == Weather::Stormy {
                required.extend(STORMY_MARKS);
            }
        }
        Weather::Regrown | Weather::Growing => required.extend(REGROWN_MARKS),
    }
    required
}

/// Runs a sweep that must reach the `required` marks, and prints all marks for `cargo xtask sim`.
fn cover(
    sweep: Sweep,
    table: &Table,
    required: &[&str],
    simulate: impl FnMut(u64, &mut Marks) -> Result<(), String>,
) {
    let mut marks = Marks::of(table);
    sweep.cover(&mut marks, simulate, |marks| {
        Vec::from_iter(required.iter().filter(|mark| marks.times(mark) == 0))
    });
    eprintln!("{marks}");
}

fn world(seed: u64, weather: Weather) -> World {
    World::new(config(seed, weather), seed)
}

fn run(mut world: World, weather: Weather, marks: &mut Marks) -> Result<(), String> {
    let judged = judge(&mut world, weather);
    marks.add(world.marks());
    judged.map_err(|failure| {
        tell(&world);
        failure.text
    })
}

/// Runs a world and checks the result.
fn judge(world: &mut World, weather: Weather) -> Result<(), Failure> {
    world.run(Duration::from_secs(3600));
    world.settle(Duration::from_secs(60));
    let findings = world.audit();
    if !findings.is_empty() {
        return Err(Failure::of(format!("the audit found: {findings:#?}")));
    }
    match weather {
        Weather::Rough | Weather::Stormy | Weather::Regrown => nothing_hangs(world)?,
        Weather::Calm | Weather::Crowded | Weather::Growing => nothing_hurt(world, weather)?,
    }
    let history = world.history().in_order();
    match linearize::check(&world.start(), &history) {
        Verdict::Linearizable => Ok(()),
        Verdict::TooHard { longest, stuck } => {
            let mut failure = stopped_at(&history, longest, stuck);
            failure.text.insert_str(0, "the checker gave up; ");
            Err(failure)
        }
        Verdict::Violated { longest, stuck } => Err(stopped_at(&history, longest, stuck)),
    }
}

/// Describes the dead end of the longest order found.
fn stopped_at(history: &History, longest: usize, stuck: Vec<(usize, String)>) -> Failure {
    let events = history.events();
    let told = |(at, expected): &(usize, String)| {
        format!("{}\n    expected {}", line(&events[*at]), short(expected))
    };
    let told: Vec<String> = stuck.iter().map(told).collect();
    let told = told.join("\n  ");
    let why = |(at, expected): (usize, String)| {
        let why =
            format!("No order of the calls allows this. A filesystem answers here: {expected}");
        (events[at].clone(), why)
    };
    Failure {
        text: format!(
            "no order beyond {longest} of {} events:\n  {told}",
            events.len()
        ),
        wrong: stuck.into_iter().map(why).collect(),
    }
}

/// Runs the plain workload in one fault profile.
fn profile_passes(weather: Weather) {
    let sweep = Sweep::new(seeds(weather), SAMPLE);
    cover(sweep, MARKS, &required_marks(weather), |seed, marks| {
        let simulate = AssertUnwindSafe(|| run(world(seed, weather), weather, marks));
        let result = std::panic::catch_unwind(simulate).unwrap_or_else(|it| Err(said(it.as_ref())));
        if let (Err(_), Some(file)) = (&result, std::env::var_os("POLYFS_EXPLAIN")) {
            explain::explain(seed, weather, Path::new(&file));
        }
        result
    });
}

/// Runs a variant of the workload on the first `count` seeds of each of [`VARIANT_PROFILES`], which together must reach
/// the `required` marks. A requested seed runs in all three.
fn variant_passes(count: u64, required: &[&str], build: fn(u64, Weather) -> World) {
    let offsets = |offset| VARIANT_PROFILES.map(|it| seeds(it).start + offset);
    let mut all = Vec::from_iter((0..count).flat_map(offsets));
    all.dedup();
    cover(Sweep::new(all, 4), MARKS, required, |seed, marks| {
        for weather in VARIANT_PROFILES {
            let first = seeds(weather).start;
            if polyfs_seeds::requested().is_some() || (first..first + count).contains(&seed) {
                eprintln!("{} seed {seed}", weather.name());
                run(build(seed, weather), weather, marks)?;
            }
        }
        Ok(())
    });
}

/// A call takes 42 s: its file's data is saved between two outages, of 22 s and 17 s.
#[test]
fn a_call_outlasts_its_timeout_while_it_makes_progress() {
    let weather = Weather::Rough;
    run(world(1437, weather), weather, &mut Marks::of(MARKS)).unwrap();
}

#[test]
fn acls_temporary_files_and_whiteouts_are_linearizable() {
    for weather in VARIANT_PROFILES {
        let sweep = Sweep::new(0..25, 3).named(weather.name());
        cover(sweep, MARKS, &[], |seed, marks| {
            let mut world = world(seed, weather);
            world.uses_extensions = true;
            run(world, weather, marks)
        });
    }
}

/// On a fast network, where changes complete while a name is cached.
#[test]
fn names_that_the_kernel_caches_are_linearizable() {
    let required = [
        "cached name found stale",
        "cached name verified",
        "name resolved by the kernel",
    ];
    variant_passes(12, &required, |seed, weather| {
        let config = Config {
            mix: Mix::Directories,
            delay_max: Duration::from_micros(300),
            ..config(seed, weather)
        };
        let mut world = World::new(config, seed);
        world.repeats_paths = true;
        world
    });
}

#[test]
fn batches_and_reserved_chunks_are_linearizable() {
    let required = [
        "batch with a create",
        "batch with attributes",
        "reserved chunk claimed",
    ];
    variant_passes(10, &required, |seed, weather| {
        let mut world = world(seed, weather);
        world.unpacks = true;
        world
    });
}

#[test]
fn prefetches_and_follower_reads_are_linearizable() {
    let required = [
        "prefetched leases",
        "prefetched listing",
        "read position refused",
        "read served by a follower",
    ];
    variant_passes(8, &required, |seed, weather| {
        let config = Config {
            nodes: 3,
            clients: 3,
            file_bytes_max: 20_000,
            ..config(seed, weather)
        };
        let mut world = World::new(config, seed);
        world.walks_trees = true;
        world
    });
}

/// Seed 3691: a rename returned EINVAL for a target that had changed and changed back. Seed 1499: a false alarm of the
/// checker.
#[test]
fn past_failures_beyond_the_default_ranges_stay_fixed() {
    for (seed, weather) in [(3691, Weather::Stormy), (1499, Weather::Regrown)] {
        let result = run(world(seed, weather), weather, &mut Marks::of(MARKS));
        assert_eq!(result, Ok(()), "{seed}");
    }
}

#[test]
fn mounts_that_are_upgraded_under_load_stay_linearizable() {
    for weather in VARIANT_PROFILES {
        let sweep = Sweep::new(seeds(weather).take(8), 2).named(weather.name());
        cover(sweep, MARKS, &["mount upgraded"], |seed, marks| {
            let mut world = world(seed, weather);
            world.upgrade_mounts_every(5 + seed % 20);
            run(world, weather, marks)
        });
    }
}

#[test]
fn seeds_in_calm_weather() {
    profile_passes(Weather::Calm);
}

#[test]
fn seeds_in_crowded_weather() {
    profile_passes(Weather::Crowded);
}

#[test]
fn seeds_in_rough_weather() {
    profile_passes(Weather::Rough);
}

#[test]
fn seeds_in_stormy_weather() {
    profile_passes(Weather::Stormy);
}

#[test]
fn seeds_in_regrown_regions() {
    profile_passes(Weather::Regrown);
}

#[test]
fn seeds_in_growing_regions() {
    profile_passes(Weather::Growing);
}
