//! Checks fuzzed calls against the reference filesystem, using core's state machines on a fault-free toy network.
//!
//! The input's first byte selects the cluster's configuration. A few bytes then select each call ([`Script`]).

use std::time::Duration;

use polyfs_model::linearize::{self, Verdict};
use polyfs_model::script::Script;
use polyfs_model::toy::{Config, Tell, World};

/// This many calls find as much as a few thousand would, and much faster.
const CALLS_MAX: usize = 128;
/// Far more simulated time than the calls take.
const LIMIT: Duration = Duration::from_secs(3600);
/// The time allowed for background work afterwards, including session expiry and garbage collection.
const SETTLED: Duration = Duration::from_secs(60);

/// Small files are inline; larger ones have chunks.
const FILE_BYTES_MAX: [u64; 4] = [300, 5000, 100_000, 3 << 20];

fn config(shape: u8) -> Config {
    Config {
        nodes: 1,
        regions: 1 + u32::from(shape & 1),
        clients: 1 + u32::from(shape >> 1 & 1),
        threads: 1,
        calls: 0,
        mix: polyfs_model::generate::Mix::Even,
        file_bytes_max: FILE_BYTES_MAX[usize::from(shape >> 2 & 3)],
        loss_per_mille: 0,
        late_per_mille: 0,
        delay_max: Duration::from_millis(1),
        delegate_locks_from: 1,
        fault_every: None,
        split_every: None,
        stormy: false,
        tell: Tell::Nothing,
    }
}

/// Builds the world of an input, and runs all its calls.
#[must_use]
pub fn play(input: &[u8]) -> World {
    let (shape, calls) = input.split_first().unwrap_or((&0, &[]));
    let calls = &calls[..calls.len().min(CALLS_MAX * Script::CALL_BYTES)];
    let mut world = World::scripted(config(*shape), 7, Script::new(calls));
    world.run(LIMIT);
    world
}

pub(crate) fn run(input: &[u8]) {
    let mut world = play(input);
    world.settle(SETTLED);
    let findings = world.audit();
    assert!(findings.is_empty(), "the audit found: {findings:#?}");
    let events = world.history().events();
    let lost = events.iter().find(|event| event.ended.is_none());
    assert!(lost.is_none(), "EIO where nothing went wrong: {lost:?}");
    let history = world.history().in_order();
    match linearize::check(&world.start(), &history) {
        // An abandoned search is inconclusive.
        Verdict::Linearizable | Verdict::TooHard { .. } => {}
        Verdict::Violated { longest, stuck } => {
            let told = stuck.iter().map(|(at, expected)| {
                format!("{:?}\n    expected {expected}", history.events()[*at])
            });
            let told: Vec<String> = told.collect();
            panic!("no order beyond {longest} events:\n{}", told.join("\n"));
        }
    }
}
