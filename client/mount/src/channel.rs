//! The messages between a keeper and a worker.
//!
//! Each is one packet of JSON, with descriptors attached. A keeper runs for as long as its mount, so every later build must
//! still speak this protocol as a worker. Unknown fields and messages are ignored.

use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd as _, OwnedFd, RawFd};

use anyhow::anyhow;
use nix::sys::socket::{
    AddressFamily, ControlMessage, ControlMessageOwned, MsgFlags, SockFlag, SockType, recvmsg,
    sendmsg, socketpair,
};
use polyfs_cli_support::output;
use polyfs_fuse::worker::MountInfo;
use polyfs_schema::place::Ino;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

const PACKET_BYTES_MAX: usize = 128 << 10;
/// JSON needs up to six bytes for a character.
const ERROR_CHARS_MAX: usize = PACKET_BYTES_MAX / 8;

/// From the keeper. A worker's first command is `Mount`, `Recover`, `Upgrade`, `ReportLoss` or `Rescue`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    /// May carry the keeper's loop device.
    Mount,
    /// Prepare to follow a worker that has crashed. Carries the connection's descriptors.
    Recover(Inheritance),
    /// Prepare to follow a running worker. Carries the connection's descriptors.
    Upgrade(Inheritance),
    /// `attempt` tells the response from a late one to an earlier command.
    Suspend { attempt: u64 },
    /// Carries the descriptors of [`Report::Suspended`].
    Adopt,
    /// To a new worker: the previous one is dead. To a suspended one: the upgrade was cancelled.
    Serve,
    /// The keeper has received a signal to end.
    Stop,
    /// Tell the master that the last worker has lost writes, and exit.
    ReportLoss(Inheritance),
    /// Commit the last worker's deferred changes, and exit. Carries the connection's descriptors.
    Rescue(Inheritance),
    /// The kernel is writing back the loop device. Carries a pipe for the response.
    Sync,
}

/// From a worker.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Report {
    /// Carries the connection's descriptors.
    Mounted(Inheritance),
    /// It has reached the cluster and waits for [`Command::Adopt`].
    Connected,
    /// It waits for [`Command::Serve`].
    Ready,
    /// Unless it has failed, carries the record and the request queue.
    Suspended {
        attempt: u64,
        failure: Option<Failure>,
    },
    /// It is shutting down: on command, or because the filesystem was `unmounted`.
    Saving { unmounted: bool },
    /// Write-back needs more time.
    StillSaving,
    /// The mount has lost its exclusive volume for good, or was replaced as a whole.
    Fenced,
    /// The program of this process is fenced.
    FencedProgram(u32),
    /// Its last message.
    Finished(Option<Failure>),
}

/// What every later worker must know about the mount.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Inheritance {
    pub(crate) info: MountInfo,
    /// Names the cluster and the volume.
    pub(crate) source: String,
    /// Tells the volume from a later one of the same name.
    pub(crate) volume_root: Ino,
    /// The number of crashes so far.
    pub(crate) generation: u32,
}

/// An error, with what decides its exit code.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Failure {
    message: String,
    is_usage: bool,
}

impl Failure {
    pub(crate) fn of(error: &anyhow::Error) -> Self {
        Self {
            message: output::explain(error)
                .chars()
                .take(ERROR_CHARS_MAX)
                .collect(),
            is_usage: output::is_usage(error),
        }
    }

    pub(crate) fn check(failure: Option<Self>) -> anyhow::Result<()> {
        match failure {
            None => Ok(()),
            Some(Self {
                message,
                is_usage: true,
            }) => Err(output::usage(message)),
            Some(Self { message, .. }) => Err(anyhow!(message)),
        }
    }
}

/// The descriptors that came with a message.
#[derive(Debug)]
pub(crate) struct Attached(Vec<OwnedFd>);

impl Attached {
    pub(crate) fn single(mut self) -> Option<OwnedFd> {
        self.0.pop()
    }

    pub(crate) fn pair(self) -> anyhow::Result<[OwnedFd; 2]> {
        self.0
            .try_into()
            .map_err(|_| anyhow!("the mount's descriptors did not arrive"))
    }
}

/// One end of the socket.
pub(crate) struct Channel(AsyncFd<OwnedFd>);

impl Channel {
    /// This process's end, and the socket for the other process.
    pub(crate) fn pair() -> io::Result<(Self, OwnedFd)> {
        let (ours, theirs) = socketpair(
            AddressFamily::Unix,
            SockType::SeqPacket,
            None,
            SockFlag::SOCK_CLOEXEC,
        )?;
        Ok((Self::new(ours)?, theirs))
    }

    #[expect(unsafe_code, reason = "tokio has no type for packet sockets")]
    pub(crate) fn new(socket: OwnedFd) -> io::Result<Self> {
        // SAFETY: the descriptor is owned, and never replaced.
        Ok(Self(unsafe {
            AsyncFd::register_with_interest(socket, Interest::READABLE)
        }?))
    }

    /// Never blocks. If the peer has died, [`Self::receive`] reports that.
    pub(crate) fn send(&self, message: &impl Serialize, descriptors: &[BorrowedFd<'_>]) {
        let bytes = serde_json::to_vec(message).expect("messages have no maps");
        let numbers: Vec<RawFd> = descriptors.iter().map(AsRawFd::as_raw_fd).collect();
        let rights = (!numbers.is_empty()).then(|| ControlMessage::ScmRights(&numbers));
        let flags = MsgFlags::MSG_NOSIGNAL | MsgFlags::MSG_DONTWAIT;
        match sendmsg::<()>(
            self.0.as_raw_fd(),
            &[IoSlice::new(&bytes)],
            rights.as_slice(),
            flags,
            None,
        ) {
            Ok(_) | Err(nix::Error::EPIPE | nix::Error::ECONNRESET) => {}
            Err(error) => tracing::warn!(%error, "cannot send a message between keeper and worker"),
        }
    }

    /// The next message, or `None` once the peer has died. Safe to cancel.
    pub(crate) async fn receive<T: DeserializeOwned>(&self) -> Option<(T, Attached)> {
        loop {
            match self.0.async_io(Interest::READABLE, receive_packet).await {
                Ok((bytes, attached)) if !bytes.is_empty() => {
                    match serde_json::from_slice(&bytes) {
                        Ok(message) => return Some((message, attached)),
                        Err(error) => tracing::info!(%error, "ignoring an unknown message"),
                    }
                }
                // The peer left a message unread. Its own last messages still follow.
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => {}
                _ => return None,
            }
        }
    }
}

#[expect(unsafe_code, reason = "nix returns received descriptors as numbers")]
fn receive_packet(socket: &OwnedFd) -> io::Result<(Vec<u8>, Attached)> {
    let (mut bytes, mut space) = (vec![0; PACKET_BYTES_MAX], nix::cmsg_space!([RawFd; 8]));
    let mut buffers = [IoSliceMut::new(&mut bytes)];
    let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_CMSG_CLOEXEC;
    let packet = recvmsg::<()>(socket.as_raw_fd(), &mut buffers, Some(&mut space), flags)?;
    let mut descriptors = Vec::new();
    for message in packet.cmsgs().into_iter().flatten() {
        if let ControlMessageOwned::ScmRights(numbers) = message {
            // SAFETY: the kernel has just created these descriptors, so nothing else owns them.
            descriptors.extend(
                numbers
                    .into_iter()
                    .map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }),
            );
        }
    }
    let len = packet.bytes;
    bytes.truncate(len);
    Ok((bytes, Attached(descriptors)))
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd as _;

    use super::*;

    #[test]
    fn a_command_keeps_its_encoding_and_its_mutations_are_refused_or_round_trip() {
        const GOLDEN: &str = concat!(
            r#"{"Upgrade":{"info":{"path":[47],"device":"0:50","root":5,"protocol":{"minor":38,"capabilities":3}},"#,
            r#""source":"s","volume_root":4,"generation":1}}"#
        );
        let recode = |bytes: &[u8]| {
            serde_json::to_string(&serde_json::from_slice::<Command>(bytes).ok()?).ok()
        };
        assert_eq!(recode(GOLDEN.as_bytes()).unwrap(), GOLDEN);
        for index in 0..GOLDEN.len() {
            for byte in *b"\0\xff9-e,\"\\[]{}" {
                let mut bytes = GOLDEN.as_bytes().to_vec();
                bytes[index] = byte;
                if let Some(text) = recode(&bytes) {
                    assert_eq!(recode(text.as_bytes()).unwrap(), text);
                }
            }
        }
    }

    #[tokio::test]
    async fn a_dead_workers_messages_arrive_and_unknown_ones_are_skipped() {
        let (keeper, socket) = Channel::pair().unwrap();
        let (worker, file) = (
            Channel::new(socket).unwrap(),
            std::fs::File::open("/dev/null").unwrap(),
        );
        keeper.send(&Command::Stop, &[]);
        worker.send(&"FromALaterBuild", &[]);
        let failure = Failure::of(&output::usage("\x01".repeat(PACKET_BYTES_MAX)));
        worker.send(&Report::Finished(Some(failure)), &[file.as_fd(); 2]);
        drop(worker);
        let Some((Report::Finished(failure), attached)) = keeper.receive().await else {
            panic!("the last message is missing");
        };
        assert!(output::is_usage(&Failure::check(failure).unwrap_err()));
        assert!(attached.pair().is_ok());
        assert!(keeper.receive::<Report>().await.is_none());
    }
}
