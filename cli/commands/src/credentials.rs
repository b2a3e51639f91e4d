//! Loads this process's secret or token, and implements `polyfs secret new`.

pub(crate) mod default_secret;
pub(crate) mod disk_key;

use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;

use polyfs_cli_support::output::{self, usage};
use polyfs_command_line::security_options::CredentialOptions;
use polyfs_command_line::{Command, Invocation, Node};
use polyfs_mount::{goes_to_background, kept_secret, worker};
use polyfs_runtime_tokio::Credentials;
use polyfs_schema::escape::quoted;

use crate::advice::SECRET_FLAG;
use crate::advice::site::names_pipe;
use crate::machine::listen::Server;

fn flag_of(options: &CredentialOptions) -> Option<String> {
    let Some(path) = &options.secret_file else {
        let is_typed = options.no_secret && std::env::var_os("POLYFS_NO_SECRET").is_none();
        return is_typed.then(|| " --no-secret".into());
    };
    if std::env::var_os("POLYFS_SECRET_FILE").is_some_and(|it| it == path.as_os_str()) {
        return None;
    }
    let path = std::path::absolute(path).ok()?;
    let path = path.to_str().filter(|it| !names_pipe(it));
    Some(format!(
        " --secret-file {}",
        path.map_or("FILE".into(), quoted)
    ))
}

/// Makes all connections of this process use the given credentials.
pub(crate) fn install(invocation: &Invocation) -> anyhow::Result<()> {
    let options = &invocation.credentials;
    SECRET_FLAG.get_or_init(|| flag_of(options).unwrap_or_default());
    let credentials = match (
        &invocation.command,
        &options.secret_file,
        &options.token_file,
    ) {
        // These connect to nothing, so they work even if the environment names a missing file.
        (
            Command::Secret(_)
            | Command::Umount(_)
            | Command::Reload { .. }
            | Command::Sync { .. }
            | Command::Trace(_)
            | Command::Salvage(_)
            | Command::ManPages { .. }
            | Command::Completions { .. },
            ..,
        ) => return Ok(()),
        (Command::Briefcase(command), ..) if !crate::briefcase::connects(command) => return Ok(()),
        (Command::Backup(command), ..) if !crate::backup::connects(command) => return Ok(()),
        (_, None, None) => return install_default(invocation),
        // The checks of this machine need no secret.
        (Command::Doctor(_), None, _) => return Ok(()),
        // Only the worker connects, and a pipe can be read only once.
        (Command::Mount(command), secret, token) if !worker::is_worker() => {
            if let Some(path) = token.as_ref().or(secret.as_ref())
                && !goes_to_background(command.daemon)
            {
                kept_secret::keep(path);
            }
            return Ok(());
        }
        (Command::Mount(_), _, Some(token)) => {
            Credentials::from_token_file(kept_secret::resolve(token))?
        }
        // The nodes of the disks cannot read a pipe again.
        (Command::Node(Node::Run(node)), Some(secret), _)
            if node.directories().len() > 1 && !crate::machine::disk_assignment::is_child() =>
        {
            kept_secret::keep(secret);
            Credentials::from_secret_file(kept_secret::resolve(secret))?
        }
        (_, Some(secret), _) => Credentials::from_secret_file(kept_secret::resolve(secret))?,
        (_, None, Some(_)) => {
            return Err(usage(
                "a token only permits `polyfs mount`; this command needs --secret-file",
            ));
        }
    };
    credentials
        .allowing_plaintext(options.allow_plaintext)
        .install();
    Ok(())
}

fn install_default(invocation: &Invocation) -> anyhow::Result<()> {
    let options = &invocation.credentials;
    if options.no_secret {
        return Ok(());
    }
    match &invocation.command {
        // The agents keep their secret in the host directory.
        Command::Docker(_) | Command::Kubernetes(_) => return Ok(()),
        Command::Mount(command) if !worker::is_worker() => {
            if let Some(path) = default_secret::path()
                && !goes_to_background(command.daemon)
            {
                kept_secret::keep(&path);
            }
            return Ok(());
        }
        Command::Node(Node::Run(node)) => crate::machine::listen::check_address(node)?,
        _ => {}
    }
    match Server::of(&invocation.command) {
        Some(server) => default_secret::install_for_server(&server, options.allow_plaintext),
        None => default_secret::install_for_client(options.allow_plaintext),
    }
}

/// Prints a line with a login token to standard error. If that is a file, other users lose access to it first.
pub(crate) fn notice_private(text: &str) -> anyhow::Result<()> {
    let stderr = std::fs::File::from(std::io::stderr().as_fd().try_clone_to_owned()?);
    let metadata = stderr.metadata()?;
    let mode = metadata.permissions().mode();
    if metadata.is_file() && mode & 0o004 != 0 {
        stderr.set_permissions(std::fs::Permissions::from_mode(mode & 0o700))?;
    }
    output::notice(text);
    Ok(())
}

/// Prints a secret or token. If stdout is a new file, other users lose access to it first.
pub(crate) fn print_private(text: &str) -> anyhow::Result<()> {
    let stdout = std::fs::File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
    let metadata = stdout.metadata()?;
    let mode = metadata.permissions().mode();
    if metadata.is_file() && metadata.len() == 0 && mode & 0o004 != 0 {
        let private = std::fs::Permissions::from_mode(mode & 0o700);
        if let Err(error) = stdout.set_permissions(private) {
            tracing::warn!(%error, "cannot make the output file private; other users can read it");
        }
    }
    output::print(text)
}
