//! Volume tokens. POLYFS_SEEDS=A..B runs other seeds.

use polyfs_sim_tests::cluster::{Fault, Plan, tokens};

use crate::support;

#[test]
fn nodes_confine_a_token_to_its_rights() {
    support::show_log();
    support::wanted(0..2).for_each(tokens::check_isolation);
}

#[test]
fn token_mounts_are_linearizable_under_faults() {
    support::show_log();
    let plan = Plan {
        mounts_outside: 3,
        rounds: 3,
        mix: vec![
            Fault::LeaderCrash,
            Fault::Isolation,
            Fault::MountCrash,
            Fault::Handover,
        ],
        ..Plan::of(Fault::LeaderCrash)
    };
    for seed in support::wanted(0..2) {
        let run = tokens::scenario(seed, plan.clone());
        if let Err(wrong) = run.judge() {
            panic!("{}seed {seed} failed: {wrong}", run.story);
        }
    }
}
