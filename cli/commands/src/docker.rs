//! `polyfs docker`: the volume plugin, its agent and its removal.

use polyfs_args::docker_options::{Agent, DockerCommand};
use polyfs_args::security_options::CredentialOptions;
use polyfs_cli_support::output;
use polyfs_docker::{agent, plugin, uninstall};

pub(crate) fn run(command: DockerCommand, credentials: &CredentialOptions) -> anyhow::Result<()> {
    match command {
        DockerCommand::Agent(options) => agent::run(&config(options, credentials)),
        DockerCommand::Plugin => plugin::run(),
        DockerCommand::Uninstall(engine) => match uninstall(&engine.docker_socket)? {
            Some(dir) => output::print(&format!("removed the plugin; its data remains in {dir}")),
            None => output::print("the plugin is not installed"),
        },
    }
}

fn config(options: Agent, credentials: &CredentialOptions) -> agent::Config {
    let capacity = options.capacity.map(|bytes| format!("--capacity={bytes}"));
    let timeout = options
        .timeout
        .map(|timeout| format!("--timeout={timeout}"));
    let mut config = agent::Config::default();
    config.socket = options.engine.docker_socket;
    config.host_path = options.host_dir;
    config.secret_file = credentials.secret_file.clone();
    config.waypoints = options.waypoint;
    config.node_flags.extend(capacity);
    let headroom = options.headroom.map(|value| format!("--headroom={value}"));
    config.node_flags.extend(headroom);
    let http = options.http.map(|address| format!("--http={address}"));
    config.node_flags.extend(http);
    config.mount_flags.extend(timeout);
    if let Some(bytes) = options.cache_size {
        let dir = format!("--cache-dir={}/cache", plugin::HOST_DIR);
        config
            .mount_flags
            .extend([dir, format!("--cache-size={bytes}")]);
    }
    config
}
