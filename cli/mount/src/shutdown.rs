//! How `polyfs umount` waits until the mount has saved everything.
//!
//! The kernel lets go of a FUSE filesystem without waiting for its process. So whoever serves a mount listens at a socket named
//! after the mount's device, says one byte there when it begins to save the rest, and closes it when all is saved, or after an
//! error message. Who finds nobody listening does not wait: the mount's process is gone, or in a container's network of its own.

use std::io::{ErrorKind, Read as _};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener as StdListener, UnixStream as StdStream};
use std::path::Path;
use std::time::Duration;

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use nix::unistd::geteuid;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{UnixListener, UnixStream};

/// Who waits longer is told for what.
const SOON: Duration = Duration::from_secs(2);

fn address(device: &str) -> std::io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(format!("polyfs-mount-{device}"))
}

/// Where a mount's process is waited for.
pub struct ShutdownSocket {
    /// Until the mount is gone.
    listener: Option<UnixListener>,
    waiting: Vec<UnixStream>,
}

impl ShutdownSocket {
    /// Opens the door of a mount; without one nobody waits. There is none for a moment when a mount that has just gone had
    /// the same device.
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

    /// The mount is gone: nobody comes any more, and the next one may be given its device's number.
    pub fn close(&mut self) {
        self.listener = None;
    }

    /// Somebody begins to wait.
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

    /// Whether somebody waits, and has not gone meanwhile.
    pub fn has_waiters(&mut self) -> bool {
        let stays = |stream: &mut UnixStream| {
            let read = stream.try_read(&mut [0]);
            read.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
        };
        self.waiting.retain_mut(stays);
        !self.waiting.is_empty()
    }

    /// Saving has failed: `polyfs umount` fails with the same message.
    pub async fn notify_failed(&mut self, message: &str) {
        for stream in &mut self.waiting {
            // Anybody can connect, and the message names files.
            let peer = stream.peer_cred().map(|peer| peer.uid());
            if peer.is_ok_and(|uid| uid == 0 || uid == geteuid().as_raw()) {
                let _ = tokio::time::timeout(SOON, stream.write_all(message.as_bytes())).await;
            }
        }
    }

    /// Nobody uses the mount any more: what follows is saving.
    pub async fn notify_saving(&self) {
        for stream in &self.waiting {
            // Who has gone needs no answer.
            if stream.writable().await.is_ok() {
                let _ = stream.try_write(&[0]);
            }
        }
    }
}

/// Unmounts, and waits until everything is saved unless that is not to be waited for.
pub fn unmount(mountpoint: &Path, lazy: bool) -> anyhow::Result<()> {
    if lazy {
        return Ok(polyfs_fuse::unmount(mountpoint, lazy)?);
    }
    let device = polyfs_fuse::device(mountpoint)?;
    let waits = knock(&device);
    polyfs_fuse::unmount(mountpoint, lazy)?;
    match waits {
        Some(stream) => wait(stream, &device),
        None => Ok(()),
    }
}

/// Waits until the mount's process closes the stream.
fn wait(mut stream: StdStream, device: &str) -> anyhow::Result<()> {
    stream.set_read_timeout(Some(SOON))?;
    let mut received = Vec::new();
    loop {
        match stream.read_to_end(&mut received) {
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
            {
                tracing::warn!("{}", awaited(!received.is_empty(), device));
            }
            Ok(_) | Err(_) => break,
        }
    }
    let failure = String::from_utf8_lossy(received.get(1..).unwrap_or_default());
    anyhow::ensure!(failure.is_empty(), "{failure}");
    Ok(())
}

/// What is waited for.
fn awaited(is_saving: bool, device: &str) -> String {
    if is_saving {
        return "unmounted; buffered writes are still being saved".into();
    }
    match polyfs_fuse::mounts_of(device) {
        // Mounted since it was looked who else uses it.
        Some(places) => {
            format!("unmounted here, but the same filesystem is still mounted at {places}")
        }
        None => "unmounted here, but a process in another namespace still uses the filesystem, or the mount is not responding".into(),
    }
}

fn knock(device: &str) -> Option<StdStream> {
    let stream = StdStream::connect_addr(&address(device).ok()?).ok()?;
    // Anybody can listen under any name.
    let owner = getsockopt(&stream, PeerCredentials).ok()?.uid();
    (owner == 0 || owner == geteuid().as_raw()).then_some(stream)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A mount that is gone may have much to save, or a cluster that does not answer.
    #[tokio::test]
    async fn the_next_mount_of_a_device_has_its_own_door() {
        let device = format!("test-{}", std::process::id());
        let mut gone = ShutdownSocket::open(&device).expect("nobody has it");
        let _waits = knock(&device).expect("it is open");
        gone.accept().await;
        assert!(ShutdownSocket::open(&device).is_none());
        gone.close();
        let mut next = ShutdownSocket::open(&device).expect("it is free");
        assert!(gone.has_waiters() && !next.has_waiters());
    }
}
