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
use self::rustdoc::Rustdoc;
use self::verdict::{POLICY_FILE, Policy, Verdict};
use crate::released;
use crate::workspace::Workspace;

/// Compares the working tree with every release.
pub(crate) fn run() -> Result<()> {
    let workspace = Workspace::load()?;
    let policy = std::fs::read_to_string(workspace.root.join(POLICY_FILE)).context(POLICY_FILE)?;
    let policy: Policy = toml::from_str(&policy).context(POLICY_FILE)?;
    let rustdoc = Rustdoc::open()?;
    let current = rustdoc.working_tree(&workspace)?;
    let latest = rustdoc.release(&workspace, released::LATEST)?;
    let mut verdicts = Vec::new();
    for commit in released::EARLIER {
        let old = rustdoc.release(&workspace, commit)?;
        let verdict = policy.judge(commit, compare(&old, &current), &compare(&old, &latest));
        verdicts.push((*commit, old.paths.len(), verdict));
    }
    let differences = compare(&latest, &current);
    let verdict = policy.judge(released::LATEST, differences, &BTreeSet::new());
    verdicts.push((released::LATEST, latest.paths.len(), verdict));

    for (commit, _, verdict) in &verdicts {
        print_accepted(&policy, commit, verdict);
    }
    for (commit, paths, verdict) in &verdicts {
        println!(
            "\n{commit}: {paths} public paths; {} variants appended, {} differences already released, {} failures",
            verdict.appended.len(),
            verdict.released.values().map(Vec::len).sum::<usize>(),
            verdict.failures.len(),
        );
        for failure in &verdict.failures {
            println!("  {failure}");
        }
    }
    ensure!(
        verdicts.iter().all(|it| it.2.failures.is_empty()),
        "the public API is not compatible with the releases"
    );
    Ok(())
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
