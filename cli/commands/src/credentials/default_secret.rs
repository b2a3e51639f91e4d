//! The secret of processes that name none. It is in one place for each user, so commands on one machine need no flag.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::Context as _;
use polyfs_cli_support::output::{self, usage};
use polyfs_command_line::installed::DIRECTORY;
use polyfs_daemon::credentials::check_unmarked;
use polyfs_mount::kept_secret;
use polyfs_runtime_tokio::{Credentials, KnownPeers, PlaintextPeers, new_secret};
use polyfs_schema::escape::quoted;

use crate::machine::data_dir::config_dir;
use crate::machine::listen::{Server, is_loopback};

const FILE: &str = "secret";
/// The directory of [`KnownPeers`], beside the secret.
const KNOWN_PEERS: &str = "known-peers";
/// What polyfs-waypoint.service receives if the machine has no secret.
const NO_CREDENTIAL: &[u8] = b"missing";

/// Set in a server that uses the default secret.
static ORIGIN: OnceLock<Origin> = OnceLock::new();

#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Found,
    Created,
}

/// Where the secret belongs. `None` for a user without a home directory.
pub(crate) fn path() -> Option<PathBuf> {
    let Some(copies) = std::env::var_os("CREDENTIALS_DIRECTORY") else {
        return Some(config_dir()?.join(FILE));
    };
    // A systemd unit that does not run as root gets a copy of the machine's secret.
    let copy = Path::new(&copies).join(FILE);
    match fs::read(&copy) {
        Ok(content) if content == NO_CREDENTIAL => Some(Path::new(DIRECTORY).join(FILE)),
        Ok(_) => Some(copy),
        Err(_) => Some(config_dir()?.join(FILE)),
    }
}

/// For a command or a mount, whose cluster may be open although this user has a secret.
pub(crate) fn install_for_client(allows_plaintext: bool) -> anyhow::Result<()> {
    let Some(path) = path() else {
        return Ok(());
    };
    let peers = match allows_plaintext {
        true => PlaintextPeers::All,
        false => PlaintextPeers::Unknown(KnownPeers::new(path.with_file_name(KNOWN_PEERS))),
    };
    let file = kept_secret::resolve(&path);
    match is_present(&file) {
        true => Credentials::from_secret_file(file)?
            .allowing_plaintext_with(peers)
            .install(),
        // A cluster that is about to start may create it.
        false => Credentials::install_when_present(path, peers),
    }
    Ok(())
}

/// For a node, a waypoint or `up`.
pub(crate) fn install_for_server(server: &Server, allows_plaintext: bool) -> anyhow::Result<()> {
    let path = path().ok_or_else(|| {
        usage("no default place for the secret: neither XDG_CONFIG_HOME nor HOME is usable; pass --secret-file FILE, or --no-secret")
    })?;
    let origin = if is_present(&path) {
        Origin::Found
    } else {
        for directory in &server.directories {
            check_unmarked(|marker| directory.join(marker))?;
        }
        if let Some(listen) = &server.shared_address {
            return Err(usage(refusal(listen, &path)));
        }
        create(&path).with_context(|| {
            format!(
                "cannot create the secret {}; pass --secret-file FILE with the output of `polyfs secret new`, or --no-secret",
                path.display()
            )
        })?
    };
    let credentials = Credentials::from_secret_file(&path)?;
    make_private(&path);
    credentials.allowing_plaintext(allows_plaintext).install();
    ORIGIN.get_or_init(|| origin);
    Ok(())
}

/// The peers that a member of an open cluster still accepts in plaintext once it has found the default secret: those that
/// could reach `addresses` before, except for other local users.
pub(crate) fn migration(addresses: &[String]) -> Option<PlaintextPeers> {
    ORIGIN.get()?;
    Some(match addresses.iter().all(|it| is_loopback(it)) {
        true => PlaintextPeers::OwnUser,
        false => PlaintextPeers::All,
    })
}

/// Whether this process has created the secret.
pub(crate) fn is_new() -> bool {
    ORIGIN.get() == Some(&Origin::Created)
}

/// A dangling link counts: the secret may be on a disk that is not mounted yet.
fn is_present(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

fn refusal(listen: &str, path: &Path) -> String {
    let file = quoted(path.display());
    let directory = quoted(path.parent().unwrap_or(path).display());
    let remote = quoted(format!("mkdir -p {directory} && umask 077 && cat > {file}"));
    format!(
        "cannot listen at {listen} without a secret: anyone who can reach it would have every file. \
        Copy {file} from another machine of the cluster. If none has one, create it with \
        `mkdir -p {directory} && polyfs secret new > {file}`, and copy it to each machine with \
        `ssh HOST {remote} < {file}`. \
        To run an open cluster, as on a VPN, pass --no-secret or set POLYFS_NO_SECRET=1"
    )
}

/// Of several processes that start together, one creates the file, and the others see all of it.
fn create(path: &Path) -> io::Result<Origin> {
    let directory = path.parent().unwrap_or(path);
    fs::create_dir_all(directory)?;
    let mut draft = tempfile::NamedTempFile::new_in(directory)?;
    writeln!(draft, "{}", *new_secret())?;
    draft.as_file().sync_all()?;
    let origin = match draft.persist_noclobber(path) {
        Ok(_) => Origin::Created,
        Err(refused) if refused.error.kind() == ErrorKind::AlreadyExists => Origin::Found,
        Err(refused) => return Err(refused.error),
    };
    for changed in directory.ancestors().take(2) {
        File::open(changed)?.sync_all()?;
    }
    if origin == Origin::Created {
        output::notice(&format!(
            "created the secret {}; other machines need a copy of it",
            path.display()
        ));
    }
    Ok(origin)
}

/// A copy that was made with the usual umask would give every local user all files.
fn make_private(path: &Path) {
    let mode = path.metadata().map_or(0, |it| it.permissions().mode());
    if mode & 0o006 != 0 {
        let file = path.display();
        match fs::set_permissions(path, Permissions::from_mode(mode & 0o700)) {
            Ok(()) => tracing::warn!(%file, "other users could read the secret; it is now private"),
            Err(error) => tracing::warn!(%file, %error, "other users can read the secret"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_that_start_together_share_one_private_secret() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("polyfs").join(FILE);
        let start = || (create(&path).unwrap(), fs::read(&path).unwrap());
        let started: Vec<_> = std::thread::scope(|scope| {
            let spawn = |_| std::thread::Builder::new().spawn_scoped(scope, start);
            let threads = Vec::from_iter((0..8).map(spawn));
            let joined = threads.into_iter().map(|it| it.unwrap().join().unwrap());
            joined.collect()
        });
        let creators = started.iter().filter(|it| it.0 == Origin::Created);
        assert_eq!(creators.count(), 1);
        assert!(started.iter().all(|it| it.1 == started[0].1));
        assert!(Credentials::from_secret_file(&path).is_ok());
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(path.parent().unwrap().read_dir().unwrap().count(), 1);
    }
}
