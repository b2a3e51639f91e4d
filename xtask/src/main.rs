//! Developer tasks: `cargo xtask TASK`.
//!
//! Owns the entry points that CI and people share, so that both run the same checks: [`verify`] and [`tidy`] look and
//! never write, `fix` may write, [`accept`] runs the acceptance lines against the real binary, [`ci`] is all of them.
//! [`sim`] and [`planted`] drive the simulators, [`mod@bench`] compares with other filesystems. Deliberately knows no
//! crate of the product: it sees them as packages, sources and a binary.
#![expect(
    clippy::print_stdout,
    reason = "what a developer tool says is its output"
)]

mod accept;
mod api;
mod arm64;
mod bench;
mod ci;
mod docker28;
mod fuzz;
mod image;
mod install;
mod jepsen;
mod kernels;
mod kubernetes;
mod nightly;
mod package;
mod planted;
mod platform;
mod released;
mod scripts;
mod sim;
mod test_binaries;
mod tidy;
mod verify;
mod workspace;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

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
    /// Mend what can be mended by machine: formatting, and clippy's suggestions
    Fix,
    /// Check dependency directions, module headers, sizes and names
    Tidy,
    /// Install the programs that verify and accept need (as root, Debian)
    Install,
    /// Run .ci/run: install, lint, acceptance tests and tests
    Ci,
    /// Run acceptance lines against a release build of polyfs
    Accept(accept::Arguments),
    /// Run seeds of a simulation, each range in processes of its own
    Sim(sim::Arguments),
    /// Run what takes too long for CI: more seeds, longer sequences, fuzzing, every workload under every fault; takes hours, and can be resumed
    Nightly(nightly::Arguments),
    /// Build with a rule broken on purpose and see that its finder notices
    Planted(planted::Arguments),
    /// Let libFuzzer look for bytes and calls under which something does not hold
    Fuzz(fuzz::Arguments),
    /// Compare with a native disk and GlusterFS; takes long, not part of CI
    Bench(bench::Arguments),
    /// Make the binary tarball, the Debian package and the container image
    Package(package::Arguments),
    /// Write the latest release's data to xtask/fixtures, for later builds to open (as root)
    Fixture {
        /// The polyfs binary of that release
        binary: PathBuf,
    },
    /// One acceptance line in a process of its own; for `accept` itself
    #[command(hide = true)]
    AcceptLine(accept::LineArguments),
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
        Task::AcceptLine(arguments) => accept::run_line(&arguments),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
