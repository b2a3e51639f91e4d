//! Lets `polyfs umount` wait for a mount's write-back.
//!
//! umount(2) waits for a mount's process briefly or not at all, and reports no loss. So that process listens at an abstract
//! socket named after the mount's device. It sends one byte when the final write-back starts, and closes the connection when
//! that has finished, after an error message if it failed. If there is no listener, `polyfs umount` does not wait: the
//! process has exited, or is in another network namespace.

use std::io::{ErrorKind, Read as _};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener as StdListener, UnixStream as StdStream};
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use nix::unistd::{Pid, geteuid};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{UnixListener, UnixStream};

/// How often a waiting `polyfs umount` logs the reason, and how long sending it an error may take.
const NOTICE_INTERVAL: Duration = Duration::from_secs(2);
/// How long [`terminate`] waits for a write-back that makes progress, or for a process that hangs.
const TERMINATE_LIMIT: Duration = Duration::from_secs(600);
/// `polyfs umount` waits this long for a write-back without progress. A mount that was told to stop gives up sooner.
pub(crate) const STALL_LIMIT: Duration = Duration::from_secs(40);

fn address(device: &str) -> std::io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(format!("polyfs-mount-{device}"))
}

/// The listening side of the socket, with its waiting `polyfs umount` processes.
pub struct ShutdownSocket {
    /// `None` once the filesystem is unmounted.
    listener: Option<UnixListener>,
    waiting: Vec<UnixStream>,
}

impl ShutdownSocket {
    /// Listens for the mount with this device. Fails briefly if a mount that has just ended had the same device.
    pub fn open(device: &str) -> Option<Self> {
        let listen = || {
            let listener = StdListener::bind_addr(&address(device)?)?;
            listener.set_nonblocking(true)?;
            UnixListener::from_std(listener)
        };
        let listener = listen()
            .inspect_err(|error| tracing::info!(%error, "cannot open the shutdown socket; polyfs umount will not wait for write-back"))
            .ok()?;
        Some(Self {
            listener: Some(listener),
            waiting: Vec::new(),
        })
    }

    /// Stops listening after the unmount, because the next mount may reuse the device number.
    pub fn close(&mut self) {
        self.listener = None;
    }

    /// Accepts one waiter.
    pub async fn accept(&mut self) {
        let accepted = match &self.listener {
            Some(listener) => listener.accept().await.ok(),
            None => None,
        };
        match accepted {
            Some((stream, _)) => self.waiting.push(stream),
            None => std::future::pending().await,
        }
    }

    /// Drops the waiters that have disconnected, and returns whether any remain.
    pub fn has_waiters(&mut self) -> bool {
        let is_connected = |stream: &mut UnixStream| {
            let read = stream.try_read(&mut [0]);
            read.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
        };
        self.waiting.retain_mut(is_connected);
        !self.waiting.is_empty()
    }

    /// Reports a failed write-back. `polyfs umount` fails with the same message.
    pub async fn notify_failed(&mut self, message: &str) {
        for stream in &mut self.waiting {
            // Any local user can connect, and the message contains file names.
            let peer = stream.peer_cred().map(|peer| peer.uid());
            if peer.is_ok_and(|uid| uid == 0 || uid == geteuid().as_raw()) {
                let _ = tokio::time::timeout(NOTICE_INTERVAL, stream.write_all(message.as_bytes()))
                    .await;
            }
        }
    }

    /// Ends the waits for a write-back that has stalled. That goes on without them.
    pub(crate) async fn dismiss_waiters(&mut self) {
        let pid = std::process::id();
        self.notify_failed(&format!(
            "unmounted, but buffered writes are not saved yet; run `polyfs status` for the cause. Process {pid} saves them when the cluster is back, and discards them if it is stopped"
        ))
        .await;
        self.waiting.clear();
    }

    /// Reports that the filesystem is no longer in use, and that the final write-back has started.
    pub async fn notify_saving(&self) {
        for stream in &self.waiting {
            // The waiter may have disconnected.
            if stream.writable().await.is_ok() {
                let _ = stream.try_write(&[0]);
            }
        }
    }
}

/// Unmounts. Unless `lazy` is set, waits until all buffered writes are saved.
pub fn unmount(mountpoint: &Path, lazy: bool) -> anyhow::Result<()> {
    if lazy {
        return Ok(polyfs_fuse::unmount(mountpoint, lazy)?);
    }
    let device = polyfs_fuse::device(mountpoint)?;
    let connection = connect(&device);
    polyfs_fuse::unmount(mountpoint, lazy)?;
    match connection {
        Some(stream) => wait(stream, &device),
        None => Ok(()),
    }
}

/// Ends the mount of `device`, even if it is in use, and waits for its write-back. Does nothing if its process is out of reach.
///
/// # Errors
/// If writes were lost. The message names the files.
pub fn terminate(device: &str) -> anyhow::Result<()> {
    let Some(mut stream) = connect(device) else {
        return Ok(());
    };
    // It is 0 for a process outside this PID namespace.
    let pid @ 1.. = getsockopt(&stream, PeerCredentials)?.pid() else {
        return Ok(());
    };
    let mut received = Vec::new();
    let mut signal_and_wait = |limit| {
        let _may_have_exited = kill(Pid::from_raw(pid), Signal::SIGTERM);
        stream.set_read_timeout(Some(limit))?;
        match stream.read_to_end(&mut received) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Err(error),
            _ => Ok(()),
        }
    };
    // The second signal makes a mount with a long `--timeout` give up without progress.
    signal_and_wait(NOTICE_INTERVAL)
        .or_else(|_| signal_and_wait(TERMINATE_LIMIT))
        .context("the mount did not end in time, so its buffered writes may be lost")?;
    outcome(&received)
}

/// Waits until the mount's process closes the stream.
fn wait(mut stream: StdStream, device: &str) -> anyhow::Result<()> {
    stream.set_read_timeout(Some(NOTICE_INTERVAL))?;
    let mut received = Vec::new();
    loop {
        match stream.read_to_end(&mut received) {
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
            {
                tracing::warn!("{}", wait_reason(!received.is_empty(), device));
            }
            Ok(_) | Err(_) => break,
        }
    }
    outcome(&received)
}

fn outcome(received: &[u8]) -> anyhow::Result<()> {
    let failure = String::from_utf8_lossy(received.strip_prefix(&[0]).unwrap_or(received));
    anyhow::ensure!(failure.is_empty(), "{failure}");
    Ok(())
}

/// The reason why `polyfs umount` is still waiting.
fn wait_reason(is_saving: bool, device: &str) -> String {
    if is_saving {
        return "unmounted; buffered writes are still being saved".into();
    }
    match polyfs_fuse::mounts_of(device) {
        // It was mounted there after the check for other mounts.
        Some(places) => {
            format!("unmounted here, but the same filesystem is still mounted at {places}")
        }
        None => "unmounted here, but a process in another namespace still uses the filesystem, or the mount is not responding".into(),
    }
}

fn connect(device: &str) -> Option<StdStream> {
    let stream = StdStream::connect_addr(&address(device).ok()?).ok()?;
    // Any local user can bind an abstract socket name.
    let owner = getsockopt(&stream, PeerCredentials).ok()?.uid();
    (owner == 0 || owner == geteuid().as_raw()).then_some(stream)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The previous mount's process may still be writing back, or waiting for an unreachable cluster.
    #[tokio::test]
    async fn the_next_mount_of_a_device_gets_its_own_socket() {
        let device = format!("test-{}", std::process::id());
        let mut previous = ShutdownSocket::open(&device).expect("the name is unused");
        let _waiter = connect(&device).expect("it is open");
        previous.accept().await;
        assert!(ShutdownSocket::open(&device).is_none());
        previous.close();
        let mut next = ShutdownSocket::open(&device).expect("it is free");
        assert!(previous.has_waiters() && !next.has_waiters());
    }
}
