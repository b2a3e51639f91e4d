//! The part that runs the acceptance test `systemd-hosts` on a fresh seed.

use super::setup::Setup;
use super::suite::Suite;
use crate::accept;

pub(super) fn open(setup: Setup<'_>) -> Suite<'_> {
    let (seed, time) = (setup.first_seed, setup.endurance());
    let replay = move |_: &str| {
        let flag = setup.binary_flag();
        let all = if setup.is_sample { "" } else { " --all" };
        format!("cargo xtask nightly systemd-hosts{all} --first-seed {seed}{flag}")
    };
    Suite::new("runs", ["faults"], replay, move || {
        let binary = setup.binary()?;
        Ok(move |_: &str, _| {
            let (root, packages) = (&setup.workspace.root, tempfile::tempdir()?);
            let checks = accept::run_systemd_hosts(root, &binary, packages.path(), seed, time);
            Ok(checks.map(drop).into())
        })
    })
}
