//! `cargo run`, `cargo test` and `cargo test --workspace` share one build, and the second tests the whole product.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;

use super::Finding;
use crate::workspace::Workspace;

/// Lines of the form `NAME VERSION|FEATURES`.
type Packages = BTreeSet<String>;

pub(super) fn check(workspace: &Workspace, findings: &mut Vec<Finding>) -> Result<()> {
    let mut report = |file: &str, text| {
        findings.push(Finding {
            file: file.to_owned(),
            line: 1,
            text,
        });
    };

    // Build scripts and macros have their own selection of features, which would hide a difference.
    let with_tests = "--edges=normal,dev,no-proc-macro";
    let all = packages(workspace, &["--workspace", with_tests])?;
    for edges in ["--edges=normal,no-proc-macro", with_tests] {
        for text in rebuilt(&packages(workspace, &[edges])?, &all) {
            report("harness/features/Cargo.toml", text);
        }
    }

    let tested = packages(workspace, &["--depth=0"])?;
    let tested = BTreeSet::from_iter(tested.iter().map(|it| name(it)));
    for package in packages(workspace, &["--package=polyfs-cli", "--edges=normal"])? {
        let name = name(&package);
        if workspace.package(name).is_some() && !tested.contains(name) {
            report(
                "Cargo.toml",
                format!("`cargo test` skips {name}: add it to default-members"),
            );
        }
    }
    Ok(())
}

fn packages(workspace: &Workspace, selection: &[&str]) -> Result<Packages> {
    let mut tree = workspace.cargo(&["tree", "--quiet", "--prefix=none", "--format={p}|{f}"]);
    let text =
        polyfs_processes::check("cargo tree", tree.args(selection), Duration::from_secs(600))?;
    let lines = text.lines().filter(|line| line.contains('|'));
    Ok(lines.map(|it| it.trim_end_matches(" (*)").into()).collect())
}

fn name(package: &str) -> &str {
    package.split(' ').next().unwrap_or_default()
}

/// Describes each of `some` that has other features among `all`.
fn rebuilt(some: &Packages, all: &Packages) -> Vec<String> {
    let describe = |line: &String| {
        let (package, features) = line.rsplit_once('|')?;
        let prefix = format!("{package}|");
        let wanted = all.iter().find_map(|it| it.strip_prefix(&prefix))?;
        Some(format!(
            "{package} is built twice, with the features [{features}] and [{wanted}]: select the missing ones here"
        ))
    };
    some.difference(all).filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_package_whose_features_differ_is_reported() {
        let some = Packages::from(["a v1|std", "b v1|"].map(String::from));
        let all = Packages::from(["a v1|std", "b v1|x", "c v1|"].map(String::from));
        let found = rebuilt(&some, &all);
        assert_eq!(found.len(), 1);
        assert!(found[0].starts_with("b v1 is built twice, with the features [] and [x]"));
    }
}
