//! Which way the arrows between crates go.
//!
//! Owns the table of `ARCHITECTURE.md`: what each crate of ours may depend on, and which crates of others are at home
//! in one place only. What a dependency brings along in turn is deny.toml's to judge.

use super::Finding;
use crate::workspace::{Package, Workspace};

/// Each crate of ours, and which of ours it may depend on, without the prefix `polyfs-`. Keep the server's crates free
/// of `client` and `driver`, and all but the commands free of `command-line`: an edit there would rebuild the node.
#[rustfmt::skip]
const ALLOWED: &[(&str, &str)] = &[
    ("cli", "cli-support commands fuse mount runtime-tokio store"),
    ("command-line", "master schema"),
    ("commands", "access backup briefcase cli-support client command-line connect console daemon docker driver fuse kubernetes master mirror mirror-runner mount net recovery change-feed region remotes runtime-tokio schema supervisor threads transfer log host"),
    ("connect", "access client driver net runtime-tokio schema"),
    ("daemon", "access net raft recovery runtime-tokio schema server store"),
    ("mount", "access cli-support client connect driver fuse net runtime-tokio schema threads"),
    ("cli-support", "net schema"),
    ("console", "threads"),
    ("change-feed", "collections schema"),
    ("client", "collections schema log"),
    ("collections", ""),
    ("erasure", "collections schema"),
    ("log", ""),
    ("features", "commands net"),
    ("master", "collections schema"),
    ("page-cache", "collections schema"),
    ("recovery", "collections master region schema"),
    ("region", "change-feed collections erasure leases overlay schema spill"),
    ("leases", "collections schema"),
    ("overlay", "collections schema"),
    ("replication", "collections schema"),
    ("schema", ""),
    ("spill", "collections schema"),
    ("supervisor", "schema host"),
    ("docker", "schema supervisor threads log host"),
    ("csi", "supervisor threads host"),
    ("kubernetes", "csi schema supervisor threads host"),
    ("fuse", "briefcase change-feed client collections driver page-cache schema threads log host"),
    ("client-tests", ""),
    ("feature-tests", ""),
    ("decoders", "master recovery schema"),
    ("fuzz", "backup briefcase client command-line decoders fuse kubernetes memory-disk mirror model net raft change-feed region schema server store transfer"),
    ("model", "change-feed client collections master region schema"),
    ("processes", ""),
    ("seeds", ""),
    ("threads", ""),
    ("host", ""),
    ("timeline", ""),
    ("jepsen", "client model processes schema timeline"),
    ("access", "collections erasure master net change-feed region schema log"),
    ("driver", "access client collections erasure master net schema log"),
    ("net", "collections replication schema store log"),
    ("raft", "collections master net region replication schema store log"),
    ("server", "access collections erasure master net raft recovery region replication schema store log"),
    ("runtime-sim", "collections memory-disk net schema store"),
    ("runtime-tokio", "net schema store threads host"),
    ("sim-tests", "access change-feed client collections driver master model net raft region runtime-sim schema server store timeline"),
    ("store", "cipher collections disk schema"),
    ("disk", "cipher schema"),
    ("memory-disk", "disk"),
    ("cipher", ""),
    ("backup", "briefcase cipher collections mirror schema threads transfer"),
    ("briefcase", "collections mirror"),
    ("mirror", "collections threads schema"),
    ("remotes", "mirror threads"),
    ("mirror-runner", "access briefcase cli-support client connect driver fuse master mirror net change-feed remotes runtime-tokio schema host transfer"),
    ("transfer", "collections driver schema"),
    ("acceptance", "processes tooling"),
    ("tooling", "processes"),
    ("xtask", "acceptance processes tooling"),
];

/// Crates of others that only some of ours may name.
const AT_HOME: &[(&str, &[&str], &str)] = &[
    (
        "tokio",
        &[
            "runtime-tokio",
            "runtime-sim",
            "cli-support",
            "commands",
            "connect",
            "daemon",
            "mount",
            "mirror-runner",
            "supervisor",
            "docker",
            "csi",
            "kubernetes",
            "remotes",
            "console",
            "features",
        ],
        "node is generic over Runtime; async code takes what it needs from there",
    ),
    (
        "openraft-rt-tokio",
        &["runtime-tokio", "runtime-sim"],
        "name openraft_rt's traits instead",
    ),
    (
        "madsim",
        &["runtime-sim", "sim-tests"],
        "production code never sees the simulator",
    ),
    (
        "fuser",
        &["fuse"],
        "the FUSE adapter is the only place that knows the kernel's protocol",
    ),
    (
        "redb",
        &["store"],
        "region state is reached through the store",
    ),
    (
        "bincode",
        &["schema"],
        "encode and decode through polyfs_schema::codec",
    ),
];

/// Executors that a crate generic over `Runtime` may test itself with.
const EXECUTORS: &[&str] = &["tokio", "openraft-rt-tokio"];

/// Checks every member.
pub(super) fn check(workspace: &Workspace) -> Vec<Finding> {
    let mut findings = Vec::new();
    for package in &workspace.packages {
        check_package(workspace, package, &mut findings);
    }
    findings
}

fn check_package(workspace: &Workspace, package: &Package, findings: &mut Vec<Finding>) {
    let manifest = std::fs::read_to_string(&package.manifest_path).unwrap_or_default();
    let file = package
        .manifest_path
        .strip_prefix(&workspace.root)
        .unwrap_or(&package.manifest_path)
        .display()
        .to_string();
    let mut report = |name: &str, text: String| {
        findings.push(Finding {
            file: file.clone(),
            line: line_of(&manifest, name),
            text,
        });
    };
    let Some((_, allowed)) = ALLOWED
        .iter()
        .find(|(name, _)| *name == folder(&package.name))
    else {
        report(
            "name",
            format!(
                "{} is not in the table of xtask/src/tidy/dependencies.rs: enter what it may depend on",
                package.name
            ),
        );
        return;
    };
    let allowed: Vec<&str> = allowed.split_whitespace().collect();
    for dependency in &package.dependencies {
        let name = dependency.name.as_str();
        let development = dependency.kind.as_deref() == Some("dev");
        if let Some(other) = workspace.package(name) {
            let is_in = |it: &Package, top| it.folder().starts_with(workspace.root.join(top));
            if is_in(other, "cli") && !is_in(package, "cli") && !is_in(package, "harness") {
                report(
                    name,
                    format!(
                        "{} is outside cli/, and may not depend on {name}",
                        package.name
                    ),
                );
            } else if development {
                check_development(workspace, package, name, &mut report);
            } else if !allowed.contains(&folder(name)) {
                let list = if allowed.is_empty() {
                    "nothing of ours".to_owned()
                } else {
                    allowed.join(", ")
                };
                report(
                    name,
                    format!("{} may depend on {list}, not on {name}", package.name),
                );
            }
        } else if development && EXECUTORS.contains(&name) {
            // Tests may bring an executor of their own to run what is generic over one.
        } else if let Some((_, homes, advice)) = AT_HOME.iter().find(|(other, ..)| *other == name)
            && !homes.contains(&folder(&package.name))
        {
            report(
                name,
                format!("only {} may name {name}: {advice}", homes.join(", ")),
            );
        }
    }
}

/// A development dependency must not reach back to the crate itself (its types would exist twice).
fn check_development(
    workspace: &Workspace,
    package: &Package,
    name: &str,
    report: &mut impl FnMut(&str, String),
) {
    if reaches(workspace, name, &package.name) {
        report(
            name,
            format!(
                "{name} depends on {}: put the test in a crate above both",
                package.name
            ),
        );
    }
}

fn reaches(workspace: &Workspace, from: &str, to: &str) -> bool {
    let mut open = vec![from.to_owned()];
    let mut seen = std::collections::BTreeSet::new();
    while let Some(name) = open.pop() {
        if name == to {
            return true;
        }
        if !seen.insert(name.clone()) {
            continue;
        }
        let dependencies = workspace
            .package(&name)
            .map_or(&[][..], |package| &package.dependencies);
        open.extend(
            dependencies
                .iter()
                .filter(|dependency| dependency.kind.as_deref() != Some("dev"))
                .map(|dependency| dependency.name.clone()),
        );
    }
    false
}

fn folder(name: &str) -> &str {
    name.strip_prefix("polyfs-").unwrap_or(name)
}

fn line_of(manifest: &str, name: &str) -> usize {
    manifest
        .lines()
        .position(|line| line.starts_with(name))
        .map_or(1, |at| at + 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workspace::Dependency;

    fn package(name: &str, dependencies: &[(&str, Option<&str>)]) -> Package {
        Package {
            targets: Vec::new(),
            name: name.to_owned(),
            manifest_path: "/none/Cargo.toml".into(),
            dependencies: dependencies
                .iter()
                .map(|(name, kind)| Dependency {
                    name: (*name).to_owned(),
                    kind: kind.map(str::to_owned),
                })
                .collect(),
        }
    }

    fn findings(packages: Vec<Package>) -> Vec<String> {
        let workspace = Workspace {
            root: "/none".into(),
            target: "/none/target".into(),
            packages,
        };
        let texts = check(&workspace).into_iter().map(|finding| finding.text);
        texts.collect()
    }

    #[test]
    fn arrows_that_go_the_right_way_pass() {
        let found = findings(vec![
            package("polyfs-schema", &[("serde", None)]),
            package("polyfs-store", &[("polyfs-schema", None), ("redb", None)]),
            package("polyfs-model", &[("polyfs-schema", None)]),
        ]);
        assert_eq!(found, Vec::<String>::new());
    }

    #[test]
    fn only_the_cli_and_the_harness_may_depend_on_the_cli() {
        let placed = |top: &str, package| Package {
            manifest_path: format!("/none/{top}/crate/Cargo.toml").into(),
            ..package
        };
        for (top, expected) in [("cli", 0), ("harness", 0), ("sync", 1)] {
            let found = findings(vec![
                placed("cli", package("polyfs-connect", &[])),
                placed(
                    top,
                    package("polyfs-mirror-runner", &[("polyfs-connect", None)]),
                ),
            ]);
            assert_eq!(found.len(), expected, "{top}: {found:?}");
        }
    }

    #[test]
    fn arrows_that_go_the_wrong_way_are_found() {
        let found = findings(vec![
            package("polyfs-store", &[("polyfs-net", Some("dev"))]),
            package(
                "polyfs-net",
                &[
                    ("polyfs-store", None),
                    ("polyfs-model", None),
                    ("tokio", None),
                ],
            ),
            package("polyfs-model", &[("polyfs-schema", None)]),
            package("polyfs-new", &[]),
        ]);
        assert_eq!(found.len(), 4, "{found:#?}");
        assert!(found[0].contains("polyfs-net depends on polyfs-store"));
        assert!(found[1].contains("not on polyfs-model"));
        assert!(found[2].contains("may name tokio"));
        assert!(found[3].contains("not in the table"));
    }
}
