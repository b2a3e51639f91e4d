//! The parts that run acceptance tests, one at a time, since many of them measure.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use polyfs_processes::metadata::Metadata;

use super::setup::Setup;
use super::suite::{Outcome, Suite};
use crate::accept::{self, Group, Options, TestResult};
use crate::{docker28, released};

pub(super) fn open(setup: Setup<'_>, group: Group) -> Result<Suite<'_>> {
    let (flag, metadata) = match group {
        Group::Long => ("", Metadata::Replicated),
        Group::Deferred => (" --metadata deferred", Metadata::Deferred),
        Group::Docker28 => (" --docker28", Metadata::Replicated),
    };
    let binary_flag = setup.binary_flag();
    let replay = move |id: &str| format!("cargo xtask accept --only {id}{flag}{binary_flag}");
    Ok(Suite::new("tests", group.ids(), replay, move || {
        let docker28 = (group == Group::Docker28).then(docker28::install);
        let options = Options {
            binary: Some(setup.binary()?),
            metadata,
            docker28: docker28.transpose()?,
            ..Options::default()
        };
        Ok(move |id: &str, left| run(setup, id, options.clone(), left))
    }))
}

/// Runs the acceptance test `id` as an item, for at most the time that is `left`.
pub(super) fn run(setup: Setup<'_>, id: &str, options: Options, left: Duration) -> Result<Outcome> {
    Ok(match accept::run_one(setup.workspace, id, options, left)? {
        TestResult::Passed => Outcome::passed(1),
        TestResult::Failed(cause) => Outcome::Failed(cause),
        TestResult::Unsupported(reason) => Outcome::Skipped(reason.to_owned()),
        TestResult::Interrupted => Outcome::Interrupted,
    })
}

/// An item is `RELEASE/TEST`.
pub(super) fn upgrade(setup: Setup<'_>) -> Result<Suite<'_>> {
    let mut given = BTreeMap::new();
    for path in &setup.options.old_binary {
        let path = path.canonicalize().context("--old-binary")?;
        given.insert(released::identify(&path)?, path);
    }
    let items = accept::upgrades().into_iter();
    let items = items.map(|(release, id)| format!("{release}/{id}"));
    let (for_replay, for_runs) = (given.clone(), given.clone());
    let replay = move |item: &str| {
        let old = for_replay.get(split(item).0);
        let old = old.map_or_else(String::new, |it| format!(" --old-binary {}", it.display()));
        let new = setup.binary_flag();
        format!("cargo xtask nightly upgrade --only {item}{old}{new}")
    };
    let suite = Suite::new("upgrades", items, replay, move || {
        let binary = setup.binary()?;
        Ok(move |item: &str, _| {
            let (release, id) = split(item);
            let build = || released::binary(setup.workspace, release);
            let old = match for_runs.get(release).cloned().map_or_else(build, Ok) {
                Ok(old) => old,
                Err(error) => return Ok(Err(error).into()),
            };
            let options = Options {
                binary: Some(binary.clone()),
                old_binary: Some(old),
                ..Options::default()
            };
            run(setup, id, options, Duration::MAX)
        })
    });
    Ok(suite.select(|item| given.is_empty() || given.contains_key(split(item).0)))
}

fn split(item: &str) -> (&str, &str) {
    item.split_once('/').unwrap_or((item, ""))
}
