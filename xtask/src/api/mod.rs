//! `cargo xtask nightly api`: checks that code written for a release's libraries still compiles.
//!
//! Compares rustdoc's JSON by public path. Unlike cargo-semver-checks, it follows re-exports across the workspace's
//! crates, and compares the types in fields and signatures.

mod compare;
mod difference;
mod fields;
mod impls;
mod index;
mod pairing;
mod rustdoc;
mod scope;
mod term;
#[cfg(test)]
mod tests;
mod verdict;

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};

use self::compare::compare;
use self::index::Api;
use self::rustdoc::Rustdoc;
use self::verdict::{POLICY_FILE, Policy, Verdict};
use crate::released;
use crate::workspace::Workspace;

/// Compares the working tree with releases.
pub(crate) struct Checker<'a> {
    workspace: &'a Workspace,
    policy: Policy,
    rustdoc: Rustdoc,
    current: Api,
    latest: Api,
}

impl<'a> Checker<'a> {
    /// Documents the working tree and the latest release.
    pub(crate) fn new(workspace: &'a Workspace) -> Result<Self> {
        let policy =
            std::fs::read_to_string(workspace.root.join(POLICY_FILE)).context(POLICY_FILE)?;
        let rustdoc = Rustdoc::open()?;
        Ok(Self {
            workspace,
            policy: toml::from_str(&policy).context(POLICY_FILE)?,
            current: rustdoc.working_tree(workspace)?,
            latest: rustdoc.release(workspace, released::LATEST)?,
            rustdoc,
        })
    }

    /// Prints the differences from the release `commit`, and fails unless the policy accepts them all.
    pub(crate) fn check(&self, commit: &str) -> Result<()> {
        let earlier;
        let (old, released) = if commit == released::LATEST {
            (&self.latest, BTreeSet::new())
        } else {
            earlier = self.rustdoc.release(self.workspace, commit)?;
            (&earlier, compare(&earlier, &self.latest))
        };
        let differences = compare(old, &self.current);
        let verdict = self.policy.judge(commit, differences, &released);
        print_accepted(&self.policy, commit, &verdict);
        println!(
            "\n{commit}: {} public paths; {} variants appended, {} differences already released, {} failures",
            old.paths.len(),
            verdict.appended.len(),
            verdict.released.values().map(Vec::len).sum::<usize>(),
            verdict.failures.len(),
        );
        for failure in &verdict.failures {
            println!("  {failure}");
        }
        ensure!(
            verdict.failures.is_empty(),
            "the public API is not compatible with release {commit}"
        );
        Ok(())
    }
}

fn print_accepted(policy: &Policy, commit: &str, verdict: &Verdict) {
    if !verdict.appended.is_empty() {
        println!("\nVariants appended since {commit}:");
    }
    for difference in &verdict.appended {
        println!("  {}", difference.subject);
    }
    for difference in &verdict.generalised {
        println!("Generalised since {commit}: {}", difference.subject);
    }
    for (kind, differences) in &verdict.released {
        let reason = policy.released.get(commit).and_then(|it| it.get(kind));
        let reason = reason.map_or("", String::as_str);
        println!("\nFrom {commit} to {}: {reason}", released::LATEST);
        for difference in differences {
            println!("  {difference}");
        }
    }
}
