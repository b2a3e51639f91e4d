//! The part that runs `polyfs-jepsen exercise` on fresh seeds.

use std::time::Duration;

use polyfs_processes as process;

use super::setup::Setup;
use super::suite::Suite;
use crate::jepsen;

const RUNS: u64 = 30;
const RUN_TIME: Duration = Duration::from_mins(1);
const RUN_LIMIT: Duration = Duration::from_mins(6);
/// More than one run can use.
const SEEDS_PER_RUN: u64 = 300;

/// Each item is named after its first seed.
pub(super) fn open(setup: Setup<'_>) -> Suite<'_> {
    let seeds = (0..RUNS).map(|run| setup.first_seed.wrapping_add(run * SEEDS_PER_RUN));
    let arguments = |seed: &str| format!("exercise --seconds {} --seed {seed}", RUN_TIME.as_secs());
    let replay = move |seed: &str| {
        let flag = setup.binary_flag();
        format!("cargo run -p polyfs-jepsen -- {}{flag}", arguments(seed))
    };
    Suite::new("runs", seeds, replay, move || {
        let program = jepsen::build(&setup.workspace.root, &setup.workspace.target)?;
        let binary = setup.binary()?;
        Ok(move |seed: &str, _| {
            let mut command = process::command(&program);
            command.args(arguments(seed).split(' '));
            command.arg("--binary").arg(&binary);
            Ok(process::check("the exerciser", &mut command, RUN_LIMIT)
                .map(drop)
                .into())
        })
    })
}
