//! The part that runs the acceptance test `systemd-hosts` for an hour, on a fresh seed.

use std::time::Duration;

use super::setup::Setup;
use super::suite::Suite;
use crate::accept;

const DURATION: Duration = Duration::from_secs(3600);

pub(super) fn open(setup: Setup<'_>) -> Suite<'_> {
    let seed = setup.first_seed;
    let replay = move |_: &str| {
        let flag = setup.binary_flag();
        format!("cargo xtask nightly systemd-hosts --restart --first-seed {seed}{flag}")
    };
    let suite = Suite::new("hours", ["faults"], replay, move || {
        let binary = setup.binary()?;
        Ok(move |_: &str, _| {
            let (root, packages) = (&setup.workspace.root, tempfile::tempdir()?);
            let checks = accept::run_systemd_hosts(root, &binary, packages.path(), seed, DURATION);
            Ok(checks.map(drop).into())
        })
    });
    suite.seeded().item_time(DURATION)
}
