//! Volume tokens.

use polyfs_sim_tests::cluster::{Fault, Plan, tokens};

use crate::support;

#[test]
fn nodes_confine_a_token_to_its_rights() {
    support::sweep(0..2, 1).run(tokens::check_isolation);
}

#[test]
fn a_token_reads_no_snapshot_of_a_backup_or_a_copy() {
    support::sweep(0..2, 1).run(tokens::check_internal_snapshots);
}

#[test]
fn a_relayed_token_gains_no_rights_and_can_be_revoked() {
    support::sweep(0..4, 1).run(tokens::check_relayed_isolation);
}

#[test]
fn a_follower_without_the_master_serves_no_token() {
    support::sweep(0..2, 1).run(|seed| tokens::check_cut_off_follower(seed, false));
}

#[test]
fn a_revocation_is_in_force_on_an_isolated_follower_when_it_returns() {
    support::sweep(0..2, 1).run(|seed| tokens::check_cut_off_follower(seed, true));
}

#[test]
fn token_mounts_are_linearizable_under_faults() {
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
    support::sweep(0..2, 1).run(|seed| support::check(&tokens::scenario(seed, plan.clone()), &[]));
}
