//! The `polyfs` binary: arguments, configuration, wiring, and what people read.
//!
//! Owns exit codes (0, 1 for a failure, 2 for wrong usage) and everything that is printed. Deliberately holds no rule of
//! the protocol: it starts what the other crates own.

mod apart;
mod arguments;
mod background;
mod briefcase;
mod briefcase_options;
mod cluster;
mod configuration;
mod console;
mod credentials;
mod docker;
mod docker_options;
mod doctor;
mod drain;
mod erasure;
mod farewell;
mod fsck;
mod http;
mod logging;
mod man_pages;
mod metrics;
mod mirror;
mod mirror_options;
mod mount;
mod mount_helper;
mod mount_options;
mod node;
mod open_files;
mod operator;
mod output;
mod overview;
mod progress;
mod prompt;
mod recover;
mod recovery_options;
mod rollback;
mod salvage;
mod schedule;
mod schedule_options;
mod scrub;
mod secure;
mod security_options;
mod serving;
mod setting_change;
mod signals;
mod snapshot;
mod snapshot_options;
mod status;
mod stopped;
mod timeout;
mod token;
mod top;
mod units;
mod up;
mod values;
mod volume;
mod volume_options;
mod watch;
mod waypoint;
mod wording;

use std::process::ExitCode;

use anyhow::Context as _;
use arguments::{Command, Invocation, Node};

#[global_allocator]
static ALLOCATOR: polyfs_runtime_tokio::Allocator = polyfs_runtime_tokio::Allocator;

fn main() -> ExitCode {
    polyfs_fuse::run_exit_watcher();
    if let Err(error) = mount::worker::prepare_process() {
        return output::fail(&error);
    }
    polyfs_runtime_tokio::prepare_heap();
    abort_on_panic();
    if mount_helper::is_invoked() {
        return mount_helper::run();
    }
    let invocation = match arguments::parse(std::env::args_os().collect()) {
        Ok(invocation) => invocation,
        Err(error) => {
            let text = error.to_string();
            let summary = text.lines().next().unwrap_or_default();
            mount::worker::forward_error(&output::usage(summary.trim_start_matches("error: ")));
            output::exit_with_usage(error)
        }
    };
    let log_file = match &invocation.command {
        Command::Mount(options) if !mount::goes_to_background(options) => options.log_file.clone(),
        _ => None,
    };
    let log = match &invocation.command {
        Command::Briefcase(_) => Some(logging::without_fuse_requests(invocation.log.as_deref())),
        _ => invocation.log.clone(),
    };
    let done = logging::start(log.as_deref(), log_file.as_deref());
    match done.and_then(|()| run(invocation)) {
        Ok(code) => code,
        Err(error) => {
            mount::worker::forward_error(&error);
            output::fail(&error)
        }
    }
}

/// A broken law of our own ends the process at once. What the database panics with over a damaged file is caught, and
/// said by whoever catches it.
fn abort_on_panic() {
    let say = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if polyfs_store::state::panic_is_caught() {
            return;
        }
        say(panic);
        std::process::abort();
    }));
}

fn run(invocation: Invocation) -> anyhow::Result<ExitCode> {
    credentials::install(&invocation)?;
    match invocation.command {
        Command::Up(options) => up::run(&options)?,
        Command::Node(Node::Run(options)) => node::run(&options)?,
        Command::Node(Node::Order(command)) => operator::node(&command)?,
        Command::Volume(command) => volume::run(&command)?,
        Command::Snapshot(command) => snapshot::run(&command)?,
        Command::Settings(command) => operator::settings(&command)?,
        Command::Token(command) => token::run(&command)?,
        Command::Console(options) => console::run(&options)?,
        Command::Secure(options) => secure::run(&options)?,
        Command::Secret(security_options::SecretCommand::New) => {
            credentials::print_private(&polyfs_runtime_tokio::new_secret())?;
        }
        Command::Events(options) => operator::events(&options)?,
        Command::Top(options) => top::run(&options)?,
        Command::Watch(options) => watch::run(&options)?,
        Command::Waypoint(options) => waypoint::run(&options)?,
        Command::Mount(options) => mount::run(&token::with_defaults(options))?,
        Command::Umount(options) => farewell::unmount(&options.mountpoint, options.lazy)?,
        Command::Reload { mountpoint } => mount::reload::run(&mountpoint)?,
        Command::Sync { mountpoint } => polyfs_fuse::sync(&mountpoint)
            .with_context(|| format!("cannot sync {}", mountpoint.display()))?,
        Command::Status(options) => return status::run(&options),
        Command::Mirror(options) => return mirror::run(&options),
        Command::Fsck(options) => return fsck::run(&options),
        Command::Doctor(options) => return doctor::run(&options),
        Command::Scrub(options) => return scrub::run(&options),
        Command::Briefcase(command) => return briefcase::run(&command),
        Command::Recover(options) => recover::run(&options)?,
        Command::Salvage(options) => salvage::run(&options)?,
        Command::ManPages { directory } => man_pages::write(&directory)?,
        Command::Docker(command) => docker::run(command, &invocation.credentials)?,
        Command::Completions { shell } => output::print(arguments::completions(shell).trim_end())?,
    }
    Ok(ExitCode::SUCCESS)
}
