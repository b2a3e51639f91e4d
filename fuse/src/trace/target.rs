//! The reader's end of a trace: finds a mount in the mount table, and connects to its socket.

use std::io::{self, BufReader, ErrorKind, Write as _};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use polyfs_host::mount_table::{Mount, MountTable};

use super::record::{Message, micros};

const OWN_PROCESS: &str = "/proc/self";
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);

/// The trace socket of the filesystem with this device (`major:minor`), which its bind mounts share.
///
/// # Errors
/// If `device` is too long.
pub fn address(device: &str) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(format!("polyfs-trace-{device}"))
}

/// Why a mount cannot be traced.
#[derive(Debug, thiserror::Error)]
pub enum TraceError {
    /// The path or the socket cannot be read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The path is on another filesystem.
    #[error(
        "it is not on a PolyFS mount; `findmnt -t fuse,fuse.polyfs,fuseblk,fuseblk.polyfs` lists the candidates"
    )]
    NotPolyfs,
    /// No process listens for the mount.
    #[error(
        "the mount has no trace socket in this network namespace. If it runs an older polyfs, replace that binary and use `polyfs reload MOUNTPOINT`, or mount it again; trace a container's volume from its host. A briefcase, or a mount whose process has ended, cannot be traced"
    )]
    NoSocket,
    /// Any user can listen under any name.
    #[error(
        "its trace socket belongs to user {0}, who did not mount it; `ss -xlp` shows the process"
    )]
    ForeignSocket(u32),
    /// The mount did not accept the connection.
    #[error("the mount's process did not respond; it may be paused, or unable to start a thread")]
    NoResponse,
    /// See [`Message::Denied`].
    #[error("only root and the user who mounted it may trace it, and not from another container")]
    Denied,
    /// See [`Message::Busy`].
    #[error("too many traces of this mount are running; stop one of them")]
    Busy,
}

/// A mount to trace.
#[derive(Debug)]
pub struct TraceTarget {
    /// The directory in /proc whose mount table has it.
    process: PathBuf,
    mount: Mount,
}

impl TraceTarget {
    /// Finds the mount that contains `path`, which may lead into a container through `/proc/PID/root`. A plain path is
    /// not accessed, because that could block during an outage.
    ///
    /// # Errors
    /// If the path is not on PolyFS.
    pub fn find(path: &Path) -> Result<Self, TraceError> {
        let path = std::path::absolute(path)?;
        let (process, inner) = split_process(&path);
        let mounts = MountTable::in_directory(&process)?;
        let around = |path: &Path| mounts.around(path).filter(|it| it.is_polyfs()).cloned();
        let is_plain = !inner.components().any(|it| it == Component::ParentDir);
        let mut mount = around(&inner).filter(|_| is_plain);
        if mount.is_none() && inner == path {
            mount = around(&path.canonicalize()?);
        }
        let mount = mount.ok_or(TraceError::NotPolyfs)?;
        Ok(Self { process, mount })
    }

    /// The mount point, in its own mount namespace.
    #[must_use]
    pub fn mountpoint(&self) -> &Path {
        &self.mount.point
    }

    /// Whether the filesystem is still mounted in that namespace or in this process's.
    #[must_use]
    pub fn is_mounted(&self) -> bool {
        let processes = [self.process.as_path(), Path::new(OWN_PROCESS)];
        let tables = processes.into_iter().flat_map(MountTable::in_directory);
        let mut mounts = tables.flat_map(MountTable::into_entries);
        mounts.any(|it| it.is_polyfs() && it.device == self.mount.device)
    }

    /// Subscribes to the calls that take at least `threshold`.
    ///
    /// # Errors
    /// If the mount is unreachable, or refuses.
    pub fn connect(&self, threshold: Duration) -> Result<TraceReader, TraceError> {
        let mut socket = match UnixStream::connect_addr(&address(&self.mount.device)?) {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                return Err(TraceError::NoSocket);
            }
            connected => connected?,
        };
        let peer = getsockopt(&socket, PeerCredentials).map_err(io::Error::from)?;
        if peer.uid() != 0 && Some(peer.uid()) != self.mount.owner() {
            return Err(TraceError::ForeignSocket(peer.uid()));
        }

        // A refusal may have closed the socket already, and can still be read.
        let _ = socket.write_all(&micros(threshold).to_le_bytes());
        socket.set_read_timeout(Some(ACCEPT_TIMEOUT))?;
        let mut reader = TraceReader(BufReader::new(socket));
        match reader.receive() {
            Ok(Some(Message::Accepted)) => reader.socket().set_read_timeout(None)?,
            Ok(Some(Message::Denied)) => return Err(TraceError::Denied),
            Ok(Some(Message::Busy)) => return Err(TraceError::Busy),
            _ => return Err(TraceError::NoResponse),
        }
        Ok(reader)
    }
}

/// Splits an absolute path into a process's directory, and the path as that process sees it.
fn split_process(path: &Path) -> (PathBuf, PathBuf) {
    let process: PathBuf = path.components().take(3).collect();
    match path.strip_prefix(process.join("root")) {
        Ok(inner) if process.starts_with("/proc") => (process, Path::new("/").join(inner)),
        _ => (OWN_PROCESS.into(), path.to_owned()),
    }
}

/// A subscription to one worker's calls.
#[derive(Debug)]
pub struct TraceReader(BufReader<UnixStream>);

impl TraceReader {
    /// Waits for the next message. Returns `None` once the mount has closed the connection.
    ///
    /// # Errors
    /// If a message is malformed.
    pub fn receive(&mut self) -> io::Result<Option<Message>> {
        Message::read(&mut self.0)
    }

    /// The connection. After a shutdown of its writing side, the mount sends the calls so far and closes it.
    #[must_use]
    pub fn socket(&self) -> &UnixStream {
        self.0.get_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_root_of_a_process_selects_its_mount_table() {
        for (path, process, inner) in [
            ("/proc/7/root/data/x", "/proc/7", "/data/x"),
            ("/proc/7/cwd", OWN_PROCESS, "/proc/7/cwd"),
            ("/mnt/7/root/x", OWN_PROCESS, "/mnt/7/root/x"),
            ("/", OWN_PROCESS, "/"),
        ] {
            assert_eq!(
                split_process(Path::new(path)),
                (process.into(), inner.into())
            );
        }
    }
}
