//! Volumes and quotas under seeded faults.

use polyfs_sim_tests::cluster::volumes;

use crate::support;

#[test]
fn isolation_and_accounting() {
    support::sweep(1..20, 1).run(|seed| support::check(&volumes::run(seed), &[]));
}
