//! The part that runs `polyfs-jepsen soak`.

use std::time::Duration;

use anyhow::{Result, ensure};
use polyfs_processes::{self as process, Echo};

use super::setup::Setup;
use super::suite::{Outcome, Suite};
use crate::jepsen;

/// On a slow machine, the soak continues until it has enough samples.
const LIMIT: Duration = Duration::from_secs(2 * 3600);

pub(super) fn open(setup: Setup<'_>) -> Result<Suite<'_>> {
    let (seconds, seed) = (setup.endurance().as_secs(), setup.first_seed);
    let arguments = move || format!("soak --seconds {seconds} --seed {seed}");
    let replay = move |_: &str| {
        let flag = setup.binary_flag();
        format!("cargo run -p polyfs-jepsen -- {}{flag}", arguments())
    };
    let suite = Suite::new("runs", ["soak"], replay, move || {
        ensure!(nix::unistd::geteuid().is_root(), "real clusters need root");
        let program = jepsen::build(&setup.workspace.root, &setup.workspace.target)?;
        let binary = setup.binary()?;
        Ok(move |_: &str, _| {
            let mut command = process::command(&program);
            command.args(arguments().split(' '));
            command.arg("--binary").arg(&binary);
            let finished = process::run(&mut command, LIMIT, Echo::Show)?;
            if finished.success() {
                return Ok(Outcome::passed(1));
            }
            let verdict = finished.text.split_once("soak: FAILED");
            let findings = verdict.and_then(|(_, rest)| rest.split_once('\n'));
            let cause = findings.map_or_else(|| finished.tail(), |(_, text)| text.trim().into());
            Ok(Outcome::Failed(cause))
        })
    });
    Ok(suite)
}
