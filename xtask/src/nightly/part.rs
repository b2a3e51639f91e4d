//! The parts of a run: their order, their default budgets and their suites.

use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum as _;
use polyfs_processes::metadata::Metadata::{Deferred, Replicated};

use super::setup::{Options, Setup};
use super::suite::{Outcome, Suite};
use super::{acceptance, exerciser, fault_matrix, ignored_tests, seeds, soak, systemd_hosts};
use crate::accept::Group;
use crate::fuzz::Fuzzer;
use crate::sim::Floor;
use crate::{arm64, fuzz, kernels, planted};

const FUZZ_SECONDS: u64 = 60;

/// The parts, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Part {
    /// Every test with all its seeds, and the long tests that `cargo test` ignores
    Tests,
    /// 4,000 seeds of core's machines in each of six fault profiles
    Machines,
    /// 5,000 seeds of the master's controller
    Controller,
    /// The controller with 10,000 nodes, and the costs of the master and a waypoint
    Scale,
    /// 200 seeds of one whole node
    Nodes,
    /// 500 seeds of clusters of whole nodes, 200 of them elastic
    Clusters,
    /// 1,000 seeds of clusters with all features
    Features,
    /// Every sequence of three operations, with every power cut
    Sequences,
    /// Every planted bug
    Planted,
    /// Every target of the fuzzer
    Fuzz,
    /// Real clusters: every workload, the mix of all features included, under every nemesis
    Jepsen,
    /// One hour of every feature and fault on long-lived processes, whose resources must level off
    Soak,
    /// 30 minutes of every kind of file access through three mounts
    Exerciser,
    /// The mount tests and the exerciser on Debian's newest Linux, 6.12, 6.1 and 5.10, under QEMU
    Kernels,
    /// The arm64 build under QEMU: the format fixtures, a mixed cluster, and the mount tests with 16 KiB pages
    Arm64,
    /// A rolling upgrade from each release, under load
    Upgrade,
    /// The acceptance tests that `accept --list` marks as long
    Accept,
    /// The Docker and Swarm tests on Docker 28, where a power-off discards unsynced writes
    Docker28,
    /// One hour of reboots, power cuts and operations on three hosts with systemd and Swarm
    SystemdHosts,
    /// Deferred metadata: 4,000 seeds of core's machines in each fault profile
    DeferredMachines,
    /// Deferred metadata: 500 seeds of clusters
    DeferredClusters,
    /// Deferred metadata: every workload under every nemesis
    DeferredJepsen,
    /// Deferred metadata: the suites and mount tests
    DeferredAccept,
}

type Open = for<'a> fn(Setup<'a>) -> Result<Suite<'a>>;

/// How a part runs.
pub(super) struct Definition {
    /// Its share of the twelve hours.
    pub(super) budget: Duration,
    pub(super) open: Open,
}

const fn minutes(minutes: u64, open: Open) -> Definition {
    Definition {
        budget: Duration::from_secs(minutes * 60),
        open,
    }
}

impl Part {
    pub(super) fn name(self) -> String {
        let value = self.to_possible_value().expect("no part is hidden");
        value.get_name().to_owned()
    }

    pub(super) fn definition(self) -> Definition {
        match self {
            Self::Tests => minutes(75, ignored_tests::long),
            Self::Machines => minutes(15, |it| seeds::open(it, Floor::Machine, Replicated, 4_000)),
            Self::Controller => minutes(5, |it| {
                seeds::open(it, Floor::Controller, Replicated, 5_000)
            }),
            Self::Scale => minutes(5, ignored_tests::scale),
            Self::Nodes => minutes(5, |it| seeds::open(it, Floor::Node, Replicated, 200)),
            Self::Clusters => minutes(20, |it| seeds::open(it, Floor::Cluster, Replicated, 500)),
            Self::Features => minutes(55, |it| seeds::open(it, Floor::Features, Replicated, 1_000)),
            Self::Sequences => minutes(15, seeds::sequences),
            Self::Planted => minutes(50, planted_bugs),
            Self::Fuzz => minutes(10, fuzz_targets),
            Self::Jepsen => minutes(70, |it| fault_matrix::open(it, Replicated)),
            Self::Soak => minutes(60, soak::open),
            Self::Exerciser => minutes(30, |it| Ok(exerciser::open(it))),
            Self::Kernels => minutes(35, debian_kernels),
            Self::Arm64 => minutes(15, emulated_arm64),
            Self::Upgrade => minutes(15, acceptance::upgrade),
            Self::Accept => minutes(100, |it| acceptance::open(it, Group::Long)),
            Self::Docker28 => minutes(15, |it| acceptance::open(it, Group::Docker28)),
            Self::SystemdHosts => minutes(60, |it| Ok(systemd_hosts::open(it))),
            Self::DeferredMachines => {
                minutes(10, |it| seeds::open(it, Floor::Machine, Deferred, 4_000))
            }
            Self::DeferredClusters => {
                minutes(15, |it| seeds::open(it, Floor::Cluster, Deferred, 500))
            }
            Self::DeferredJepsen => minutes(25, |it| fault_matrix::open(it, Deferred)),
            Self::DeferredAccept => minutes(15, |it| acceptance::open(it, Group::Deferred)),
        }
    }

    /// Whether the options select only some of its items.
    pub(super) fn is_filtered_by(self, options: &Options) -> bool {
        let has_tests = !options.kernels.tests.is_empty();
        match self {
            Self::Kernels => has_tests || options.kernels.kernel.is_some(),
            Self::Arm64 => has_tests,
            Self::Upgrade => !options.old_binary.is_empty(),
            _ => false,
        }
    }
}

fn planted_bugs(setup: Setup<'_>) -> Result<Suite<'_>> {
    let names = planted::names(setup.workspace)?;
    let replay = |name: &str| format!("cargo xtask planted {name}");
    Ok(Suite::new("bugs", names, replay, move || {
        let bugs = planted::Bugs::build(setup.workspace)?;
        Ok(move |name: &str, _| Ok(bugs.find(name).into()))
    }))
}

fn fuzz_targets(setup: Setup<'_>) -> Result<Suite<'_>> {
    let targets = fuzz::targets(setup.workspace)?;
    let replay = |name: &str| format!("cargo xtask fuzz {name}");
    let suite = Suite::new("targets", targets, replay, move || {
        let fuzzer = Fuzzer::build(setup.workspace)?;
        Ok(move |name: &str, _| Ok(fuzzer.run(name, FUZZ_SECONDS).into()))
    });
    Ok(suite.jobs(2).item_time(Duration::from_secs(FUZZ_SECONDS)))
}

/// One item for each guest. With `--tests`, items of their own run instead, which do not count as the full ones.
fn guests<'a>(
    setup: Setup<'a>,
    names: &[&str],
    command: fn(&str) -> String,
    run: fn(Setup<'_>, &std::path::Path, &str) -> Result<Outcome>,
) -> Suite<'a> {
    let tests = setup.options.kernels.tests.join(",");
    let mut items = Vec::from_iter(names.iter().map(ToString::to_string));
    if !tests.is_empty() {
        items.extend(names.iter().map(|name| format!("{name} --tests {tests}")));
    }
    let replay = move |item: &str| command(item) + &setup.binary_flag();
    let suite = Suite::new("kernels", items, replay, move || {
        let binary = setup.binary()?;
        Ok(move |item: &str, _| {
            let outcome = run(setup, &binary, guest_of(item));
            Ok(outcome.unwrap_or_else(|error| Err(error).into()))
        })
    });
    suite.select(|item| item.ends_with(&tests))
}

fn guest_of(item: &str) -> &str {
    item.split_once(' ').map_or(item, |(guest, _)| guest)
}

fn debian_kernels(setup: Setup<'_>) -> Result<Suite<'_>> {
    let command = |item: &str| format!("cargo xtask nightly kernels --kernel {item}");
    let suite = guests(
        setup,
        &kernels::versions(),
        command,
        |setup, binary, version| {
            let tests = &setup.options.kernels.tests;
            Ok(if kernels::test(setup.workspace, binary, version, tests)? {
                Outcome::passed(1)
            } else {
                Outcome::Skipped("the configured Debian mirror lacks this kernel".to_owned())
            })
        },
    );
    let only = setup.options.kernels.kernel.as_deref();
    Ok(suite.select(|item| only.is_none_or(|version| version == guest_of(item))))
}

fn emulated_arm64(setup: Setup<'_>) -> Result<Suite<'_>> {
    let command = |item: &str| format!("cargo xtask nightly {item}");
    Ok(guests(setup, &["arm64"], command, |setup, binary, _| {
        Ok(arm64::test(setup.workspace, binary, &setup.options.kernels.tests).into())
    }))
}
