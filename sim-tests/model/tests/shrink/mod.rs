//! Replaying and shrinking a run.

use std::time::Duration;

use polyfs_model::generate::Mix;
use polyfs_model::toy::{Case, Config, Parts, Tell, World};
use polyfs_schema::vfs::Call;

/// A configuration with many faults.
fn config() -> Config {
    Config {
        nodes: 3,
        regions: 2,
        clients: 3,
        threads: 2,
        calls: 150,
        mix: Mix::Even,
        file_bytes_max: 5000,
        loss_per_mille: 20,
        late_per_mille: 5,
        delay_max: Duration::from_millis(10),
        delegate_locks_from: 1,
        fault_every: Some(Duration::from_millis(700)),
        split_every: Some(Duration::from_millis(900)),
        stormy: true,
        tell: Tell::Nothing,
    }
}

fn run(world: &mut World) -> String {
    world.run(Duration::from_secs(3600));
    format!("{:?}", world.history().events())
}

#[test]
fn a_run_can_be_replayed() {
    for seed in polyfs_seeds::sample(0..10, 2) {
        let (case, first) = Case::of(config(), seed, run);
        assert!(case.parts().faults > 0 && case.parts().messages > 0);
        assert_eq!(run(&mut World::new(config(), seed)), first, "seed {seed}");
        assert_eq!(run(&mut case.world(Tell::Keep)), first, "seed {seed}");
    }
}

/// Whether a mount removes a name that another has created in the root.
fn removes_what_another_made(world: &mut World) -> bool {
    run(world);
    let events = world.history().events();
    let root = world.root();
    let done = |number: &usize| matches!(events[*number].ended, Some((_, Ok(_))));
    let made = |number: &usize| match &events[*number].call {
        Call::Create { dir, name, .. } if *dir == root => Some((events[*number].client, name)),
        _ => None,
    };
    let removed = |number: usize| match &events[number].call {
        Call::Unlink { dir, name } if *dir == root => {
            let before = (0..number).filter(done);
            let before = before
                .rev()
                .find_map(|number| made(&number).filter(|(_, made)| *made == name));
            before.is_some_and(|(client, _)| client != events[number].client)
        }
        _ => false,
    };
    (0..events.len()).filter(done).any(removed)
}

#[test]
fn a_deliberate_failure_shrinks_to_a_small_case() {
    let fails = |seed: &u64| removes_what_another_made(&mut World::new(config(), *seed));
    let seed = (0..100).find(fails).expect("some seed does it");
    let (mut case, failed) = Case::of(config(), seed, removes_what_another_made);
    assert!(failed);
    let mut again = case.clone();
    let runs = case.shrink(2000, removes_what_another_made);
    assert!(removes_what_another_made(&mut case.world(Tell::Nothing)));
    let smallest = Parts {
        nodes: 1,
        regions: 1,
        mounts: 2,
        calls: 2,
        faults: 0,
        messages: 0,
    };
    assert_eq!(case.parts(), smallest, "after {runs} runs");
    assert_eq!(again.shrink(2000, removes_what_another_made), runs);
    assert_eq!(again.shrink(0, |_| true), 0, "no run is left");
}
