//! Both ends of `polyfs reload`: it connects to a socket named after the mount's device, and the keeper sends the result.

use std::io::{self, Read as _};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{self, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use nix::unistd::geteuid;
use polyfs_cli_support::output;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{UnixListener, UnixStream};

/// Any other response is an error message.
const SUCCESS: &str = "ok";
const RESPONSE_BYTES_MAX: u64 = 64 << 10;
/// More than all steps of an upgrade together.
const RESPONSE_LIMIT: Duration = Duration::from_secs(150);

fn address(device: &str) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(format!("polyfs-reload-{device}"))
}

/// `polyfs reload`.
pub fn run(mountpoint: &Path) -> anyhow::Result<()> {
    let (device, shown) = (polyfs_fuse::device(mountpoint)?, mountpoint.display());
    let stream = net::UnixStream::connect_addr(&address(&device)?).ok().with_context(|| {
        format!("{shown} has no keeper process in this network namespace; only `polyfs mount` of this version or later can be reloaded")
    })?;
    // Any user can listen under any name.
    let owner = getsockopt(&stream, PeerCredentials)?.uid();
    ensure!(
        owner == 0 || polyfs_fuse::owner(mountpoint) == Some(owner),
        "the reload socket of {shown} belongs to user {owner}, who did not mount it; send SIGUSR2 to `polyfs mount` instead"
    );
    stream.set_read_timeout(Some(RESPONSE_LIMIT))?;
    let mut response = String::new();
    let read = stream
        .take(RESPONSE_BYTES_MAX)
        .read_to_string(&mut response);
    ensure!(
        read.is_ok_and(|len| len > 0),
        "the keeper of {shown} did not respond; it may be paused or have ended"
    );
    ensure!(
        response == SUCCESS,
        "cannot reload {shown}: {response} (see also the mount's log)"
    );
    output::print(&format!("upgraded {shown}"))
}

/// The keeper's socket.
pub(crate) struct Listener(UnixListener);

/// A `polyfs reload` that waits for the result.
pub(crate) struct Request(UnixStream);

impl Listener {
    /// Fails for a moment if a mount that has just ended had the same device.
    pub(crate) fn open(device: &str) -> io::Result<Self> {
        let listener = net::UnixListener::bind_addr(&address(device)?)?;
        listener.set_nonblocking(true)?;
        UnixListener::from_std(listener).map(Self)
    }

    /// The next request from root or from the mount's owner.
    pub(crate) async fn accept(&self) -> Request {
        loop {
            let Ok((stream, _)) = self.0.accept().await else {
                tokio::time::sleep(Duration::from_secs(1)).await;
                continue;
            };
            if stream
                .peer_cred()
                .is_ok_and(|peer| peer.uid() == 0 || peer.uid() == geteuid().as_raw())
            {
                return Request(stream);
            }
            Request(stream)
                .respond(Some("only root and the user who mounted it may do that"))
                .await;
        }
    }
}

impl Request {
    pub(crate) async fn respond(mut self, error: Option<&str>) {
        // It fits into the socket's buffer. A caller that has gone needs no response.
        let _ = self.0.write_all(error.unwrap_or(SUCCESS).as_bytes()).await;
    }
}
