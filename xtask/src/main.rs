//! Developer tasks: `cargo xtask TASK`.
//!
//! CI and developers run the same entry points. [`verify`] and [`tidy`] only check, `fix` may write, [`accept`] runs the
//! acceptance tests, and [`ci`] runs all checks. [`sim`] and [`planted`] drive the simulators, and [`mod@bench`] compares
//! with other filesystems. This crate imports no crate of the product.
#![expect(
    clippy::print_stdout,
    reason = "what a developer tool says is its output"
)]

mod arm64;
mod bench;
mod ci;
mod fuzz;
mod kernels;
mod nightly;
mod package;
mod planted;
mod scripts;
mod sim;
mod test_binaries;
mod tidy;
mod verify;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use polyfs_acceptance as accept;
use polyfs_tooling::{docker28, install, jepsen, platform, released, workspace};

/// Developer tasks of PolyFS.
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Check everything that a change must satisfy; never writes to the tree
    Verify(verify::Arguments),
    /// Apply formatting and clippy's suggestions, and generate kubernetes/polyfs.yml
    Fix,
    /// Check dependency directions, module headers, sizes and names
    Tidy,
    /// Install the programs that verify and accept need (as root, Debian)
    Install,
    /// Run .ci/run: install, lint, acceptance tests and tests
    Ci,
    /// Run the acceptance tests against a release build of polyfs
    Accept(accept::Arguments),
    /// Run seeds of a simulation, each range in processes of its own
    Sim(sim::Arguments),
    /// Run a fresh sample of what takes too long for CI: seeds, planted bugs, fuzzing, real clusters under faults
    Nightly(nightly::Arguments),
    /// Build with a rule broken on purpose and see that its finder notices
    Planted(planted::Arguments),
    /// Let libFuzzer look for bytes and calls that violate an invariant
    Fuzz(fuzz::Arguments),
    /// Measure speed and costs, beside other filesystems; needs root and an idle machine
    Bench(bench::Arguments),
    /// Make the binary tarball, the Debian package and the container image
    Package(package::Arguments),
    /// Write the latest release's data to xtask/fixtures, for later builds to open (as root)
    Fixture {
        /// The polyfs binary of that release
        binary: PathBuf,
    },
    /// Run one acceptance test in this process; used by `accept`
    #[command(hide = true)]
    AcceptWorker(accept::WorkerArguments),
}

fn main() -> ExitCode {
    let result = match Arguments::parse().task {
        Task::Verify(arguments) => verify::verify(&arguments),
        Task::Fix => verify::fix(),
        Task::Tidy => tidy::run(),
        Task::Install => install::install(&accept::packages()),
        Task::Ci => ci::run(),
        Task::Accept(arguments) => accept::run(&arguments),
        Task::Sim(arguments) => sim::run(&arguments),
        Task::Nightly(arguments) => nightly::run(&arguments),
        Task::Planted(arguments) => planted::run(&arguments),
        Task::Fuzz(arguments) => fuzz::run(&arguments),
        Task::Package(arguments) => package::run(&arguments),
        Task::Bench(arguments) => bench::run(&arguments),
        Task::Fixture { binary } => accept::generate_fixture(binary),
        Task::AcceptWorker(arguments) => accept::run_worker(&arguments),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
