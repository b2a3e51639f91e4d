//! The parts of a run: their order, their shares of a sampled run and their suites.

use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum as _;
use polyfs_processes::metadata::Metadata::{Deferred, Replicated};

use super::setup::Setup;
use super::suite::{Outcome, Suite};
use super::{
    acceptance, exerciser, fault_matrix, ignored_tests, seeds, soak, systemd_hosts, xfstests,
};
use crate::accept::Group;
use crate::fuzz::Fuzzer;
use crate::sim::Floor;
use crate::{arm64, fuzz, kernels, planted};

const FUZZ_SECONDS: u64 = 60;

/// The parts, in their order and at their full size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Part {
    /// Every test but the gray ones with all its seeds, and the long tests that `cargo test` ignores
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
    /// 200 seeds of each simulation of a machine or link that half fails
    Gray,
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
    /// The quick generic tests of xfstests
    Xfstests,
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
    /// How long a sample starts items. With none, it runs one item.
    pub(super) share: Duration,
    pub(super) open: Open,
}

const fn minutes(minutes: u64, open: Open) -> Definition {
    Definition {
        share: Duration::from_mins(minutes),
        open,
    }
}

impl Part {
    pub(super) fn name(self) -> String {
        let value = self.to_possible_value().expect("no part is hidden");
        value.get_name().to_owned()
    }

    /// Fails if the part needs something that cannot be installed from a package registry.
    pub(super) fn check_prerequisites(self, setup: Setup<'_>) -> Result<()> {
        match self {
            Self::Xfstests => xfstests::installed_tests().map(drop),
            Self::Arm64 => arm64::check_target(setup.workspace),
            _ => Ok(()),
        }
    }

    pub(super) fn definition(self) -> Definition {
        match self {
            Self::Tests => minutes(6, ignored_tests::long),
            Self::Machines => minutes(1, |it| seeds::open(it, Floor::Machine, Replicated, 4_000)),
            Self::Controller => minutes(1, |it| {
                seeds::open(it, Floor::Controller, Replicated, 5_000)
            }),
            Self::Scale => minutes(0, ignored_tests::scale),
            Self::Nodes => minutes(1, |it| seeds::open(it, Floor::Node, Replicated, 200)),
            Self::Clusters => minutes(4, |it| seeds::open(it, Floor::Cluster, Replicated, 500)),
            Self::Features => minutes(6, |it| seeds::open(it, Floor::Features, Replicated, 1_000)),
            Self::Gray => minutes(4, ignored_tests::gray),
            Self::Sequences => minutes(1, seeds::sequences),
            Self::Planted => minutes(3, planted_bugs),
            Self::Fuzz => minutes(2, fuzz_targets),
            Self::Jepsen => minutes(6, |it| fault_matrix::open(it, Replicated)),
            Self::Soak => minutes(0, soak::open),
            Self::Exerciser => minutes(2, |it| Ok(exerciser::open(it))),
            Self::Xfstests => minutes(3, xfstests::open),
            Self::Kernels => minutes(0, debian_kernels),
            Self::Arm64 => minutes(0, emulated_arm64),
            Self::Upgrade => minutes(1, acceptance::upgrade),
            Self::Accept => minutes(10, |it| acceptance::open(it, Group::Long)),
            Self::Docker28 => minutes(1, |it| acceptance::open(it, Group::Docker28)),
            Self::SystemdHosts => minutes(0, |it| Ok(systemd_hosts::open(it))),
            Self::DeferredMachines => {
                minutes(1, |it| seeds::open(it, Floor::Machine, Deferred, 4_000))
            }
            Self::DeferredClusters => {
                minutes(1, |it| seeds::open(it, Floor::Cluster, Deferred, 500))
            }
            Self::DeferredJepsen => minutes(2, |it| fault_matrix::open(it, Deferred)),
            Self::DeferredAccept => minutes(1, |it| acceptance::open(it, Group::Deferred)),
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
    Ok(suite.jobs(2))
}

/// One item for each guest.
fn guests<'a>(
    setup: Setup<'a>,
    names: &[&str],
    command: fn(&str) -> String,
    run: fn(Setup<'_>, &std::path::Path, &str) -> Result<Outcome>,
) -> Suite<'a> {
    let tests = setup.options.kernels.tests.join(",");
    let tests = (!tests.is_empty()).then(|| format!(" --tests {tests}"));
    let flags = tests.unwrap_or_default() + &setup.binary_flag();
    let replay = move |guest: &str| command(guest) + &flags;
    Suite::new("kernels", names, replay, move || {
        let binary = setup.binary()?;
        Ok(move |guest: &str, _| {
            Ok(run(setup, &binary, guest).unwrap_or_else(|error| Err(error).into()))
        })
    })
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
    Ok(suite.select(|item| only.is_none_or(|version| version == item)))
}

fn emulated_arm64(setup: Setup<'_>) -> Result<Suite<'_>> {
    let command = |item: &str| format!("cargo xtask nightly {item}");
    Ok(guests(setup, &["arm64"], command, |setup, binary, _| {
        Ok(arm64::test(setup.workspace, binary, &setup.options.kernels.tests).into())
    }))
}
