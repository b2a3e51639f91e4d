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
mod backup_status;
mod boot_id;
mod briefcase;
mod claims;
mod cluster;
mod console;
mod credentials;
mod data_dir;
mod data_disk;
mod default_secret;
mod disk_assignment;
mod disk_key;
mod disks;
mod docker;
mod doctor;
#[cfg(test)]
mod documented_tests;
mod drain;
mod erasure;
mod fsck;
mod fstab;
mod hosts;
mod http;
mod kubernetes;
mod listen;
mod logging;
mod man_pages;
mod memory;
mod metrics;
mod mirror;
mod mirror_status;
mod mount;
mod mount_guard;
mod mount_health;
mod mount_helper;
mod node;
mod node_names;
mod operator;
mod outcome;
mod overview;
mod package;
mod passphrase;
mod path_checks;
mod policy;
mod prompt;
mod recover;
mod rejection;
mod report_file;
mod reporter;
mod rollback;
mod salvage;
mod schedule;
mod scrub;
mod secure;
mod setting_change;
mod snapshot;
mod snapshot_limit;
mod space;
mod status;
mod stop_check;
mod stopped_nodes;
mod systemd_helper;
mod tags;
mod temp_files;
mod token;
mod tolerance;
mod top;
mod trace;
mod transfer;
mod up;
mod volume;
mod watch;
mod waypoint;

use std::process::ExitCode;

use anyhow::Context as _;
use clap::error::ContextValue;
use polyfs_cli_support::output;
use polyfs_command_line::security_options::SecretCommand;
use polyfs_command_line::{Command, Invocation, Node, parsing};
use polyfs_mount::{goes_to_background, reload, shutdown, worker};
use polyfs_schema::escape::escaped;

use crate::reporter::Reporter;

/// Parses the command line, starts logging, and runs the command.
pub fn main() -> ExitCode {
    if mount_helper::is_invoked() {
        return mount_helper::run();
    }
    if let Some(result) = systemd_helper::run_if_invoked() {
        return result.map_or_else(|error| output::fail(&error), |()| ExitCode::SUCCESS);
    }
    let typed = std::env::args_os().collect();
    let invocation = match parsing::parse_on_host(typed, package::settings().as_ref()) {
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
        memory::install(budget);
        tags::install(tags, &invocation.command)?;
    }
    credentials::install(&invocation)?;
    disk_key::install(&invocation, disk_assignment::is_child())?;
    match invocation.command {
        Command::Up(options) => up::run(&options)?,
        Command::Node(Node::Run(options)) => disks::run(options, node::run)?,
        Command::Node(Node::Admin(command)) => operator::node(&command)?,
        Command::Volume(command) => volume::run(&command)?,
        Command::Snapshot(command) => snapshot::run(&command)?,
        Command::Settings(command) => operator::settings(&command)?,
        Command::Token(command) => token::run(&command)?,
        Command::Console(options) => console::run(&options)?,
        Command::Secure(options) => secure::run(&options)?,
        Command::Secret(SecretCommand::New) => {
            credentials::print_private(&polyfs_runtime_tokio::new_secret())?;
        }
        Command::Events(options) => operator::events(&options)?,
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
        Command::Docker(command) => docker::run(command, &invocation.credentials)?,
        Command::Kubernetes(command) => kubernetes::run(command)?,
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
