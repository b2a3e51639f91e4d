//! The commands of the `polyfs` binary, their output, and the HTTP endpoints.
//!
//! Exit codes are 0, 1 for a failure, and 2 for wrong usage.
//!
//! JSON output has sorted keys, so a report struct is converted with `json!` before it is printed.
//!
//! This crate is not optimised, even in release builds. Code on the data path belongs in `polyfs-daemon`, `polyfs-mount`
//! or `polyfs-connect`, behind an entry point that is neither generic nor an `async fn`.

mod advice;
mod backup;
mod briefcase;
mod cluster;
mod console;
mod containers;
mod credentials;
mod doctor;
#[cfg(test)]
mod documented_tests;
mod events;
mod fsck;
mod http;
mod logging;
mod machine;
mod man_pages;
mod metrics;
mod mirror;
mod mount;
mod node;
mod problems;
mod recover;
mod salvage;
mod scrub;
mod secure;
mod settings;
mod snapshot;
mod status;
mod terminal;
mod token;
mod top;
mod trace;
mod transfer;
mod up;
mod volume;
mod watch;
mod waypoint;
mod webhook;

use std::process::ExitCode;

use anyhow::Context as _;
use clap::error::ContextValue;
use polyfs_cli_support::output;
use polyfs_command_line::security_options::SecretCommand;
use polyfs_command_line::{Command, Invocation, Node, parsing};
use polyfs_mount::{goes_to_background, reload, shutdown, worker};
use polyfs_schema::escape::escaped;

use crate::terminal::reporter::Reporter;

/// Parses the command line, starts logging, and runs the command.
pub fn main() -> ExitCode {
    if mount::mount_helper::is_invoked() {
        return mount::mount_helper::run();
    }
    if let Some(result) = mount::systemd_helper::run_if_invoked() {
        return result.map_or_else(|error| output::fail(&error), |()| ExitCode::SUCCESS);
    }
    let typed = std::env::args_os().collect();
    let invocation = match parsing::parse_on_host(typed, machine::package::settings().as_ref()) {
        Ok(invocation) => invocation,
        Err(error) => {
            let text = error.to_string();
            let summary = text.lines().next().unwrap_or_default();
            worker::forward_error(&output::usage(summary.trim_start_matches("error: ")));
            exit_with_usage(error)
        }
    };
    let log_file = match &invocation.command {
        Command::Mount(options) if !goes_to_background(options.daemon) => options.log_file.clone(),
        _ => None,
    };
    let done = logging::start(invocation.log.as_deref(), log_file.as_deref());
    exit_code(done.and_then(|()| run(invocation)))
}

fn exit_code(result: anyhow::Result<ExitCode>) -> ExitCode {
    match result {
        Ok(code) => code,
        Err(error) => {
            worker::forward_error(&error);
            output::fail(&advice::Advisor::local().with_hint(error))
        }
    }
}

/// Prints the argument parser's help or error, with the quoted input escaped, and exits.
fn exit_with_usage(mut error: clap::Error) -> ! {
    let quoted = error.context().filter_map(|(kind, value)| match value {
        ContextValue::String(text) => Some((kind, escaped(text).to_string())),
        _ => None,
    });
    for (kind, text) in quoted.collect::<Vec<_>>() {
        error.insert(kind, ContextValue::String(text));
    }
    if !error.use_stderr() {
        error.exit();
    }
    output::notice(error.render().to_string().trim_end());
    std::process::exit(error.exit_code())
}

fn run(invocation: Invocation) -> anyhow::Result<ExitCode> {
    if let Some((budget, tags)) = invocation.command.node_flags() {
        machine::memory::install(budget);
        machine::tags::install(tags, &invocation.command)?;
    }
    credentials::install(&invocation)?;
    credentials::disk_key::install(&invocation, machine::disk_assignment::is_child())?;
    match invocation.command {
        Command::Up(options) => up::run(&options)?,
        Command::Node(Node::Run(options)) => node::disks::run(options, node::run)?,
        Command::Node(Node::Admin(command)) => node::admin::run(&command)?,
        Command::Volume(command) => volume::run(&command)?,
        Command::Snapshot(command) => snapshot::run(&command)?,
        Command::Settings(command) => settings::run(&command)?,
        Command::Token(command) => token::run(&command)?,
        Command::Console(options) => console::run(&options)?,
        Command::Secure(options) => secure::run(&options)?,
        Command::Secret(SecretCommand::New) => {
            credentials::print_private(&polyfs_runtime_tokio::new_secret())?;
        }
        Command::Events(options) => events::run(&options)?,
        Command::Top(options) => top::run(&options)?,
        Command::Trace(options) => trace::run(&options)?,
        Command::Watch(options) => watch::run(&options)?,
        Command::Waypoint(options) => waypoint::run(&options)?,
        Command::Mount(options) => mount::run(options)?,
        Command::Umount(options) => shutdown::unmount(&options.mountpoint, options.lazy)?,
        Command::Reload { mountpoint } => reload::run(&mountpoint)?,
        Command::Sync { mountpoint } => sync(&mountpoint)?,
        Command::Status(options) => return status::run(&options),
        Command::Mirror(options) => return mirror::run(options),
        Command::Backup(command) => backup::run(&command)?,
        Command::Fsck(options) => return fsck::run(&options),
        Command::Doctor(options) => return doctor::run(&options),
        Command::Scrub(options) => return scrub::run(&options),
        Command::Briefcase(command) => return briefcase::run(&command),
        Command::Recover(options) => {
            Reporter::run(options.format, |it| recover::run(&options, it))?
        }
        Command::Salvage(options) => {
            Reporter::run(options.format, |it| salvage::run(&options, it))?
        }
        Command::ManPages { directory } => man_pages::write(&directory)?,
        Command::Docker(command) => containers::docker::run(command, &invocation.credentials)?,
        Command::Kubernetes(command) => containers::kubernetes::run(command)?,
        Command::Completions { shell } => {
            output::print(polyfs_command_line::completions(shell).trim_end())?
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// `polyfs sync`. The Docker plugin sets the variable, and may be of another release than this binary.
fn sync(mountpoint: &std::path::Path) -> anyhow::Result<()> {
    let synced = match std::env::var_os("POLYFS_SYNC_IGNORE_LOSSES") {
        Some(value) if value == "1" => polyfs_fuse::write_back(mountpoint),
        _ => polyfs_fuse::sync(mountpoint),
    };
    synced.with_context(|| format!("cannot sync {}", mountpoint.display()))
}
