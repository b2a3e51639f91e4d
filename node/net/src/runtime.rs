//! The interface to a node's environment: clock, randomness, tasks, network and disk.
//!
//! runtime-tokio and runtime-sim implement these traits. A runtime includes openraft's `AsyncRuntime`, because Raft,
//! the node and the simulator must share one executor and one clock.

use std::future::Future;
use std::time::Duration;

use openraft_rt::AsyncRuntime;
use polyfs_schema::security::{Principal, PublicKey, TlsMode};
use polyfs_schema::time::Now;
pub use polyfs_schema::wire::Frame;
use polyfs_store::disk::Dir;
use thiserror::Error;

/// The environment of one machine. Cheap to clone.
pub trait Runtime: Clone + Send + Sync + 'static {
    /// Tasks, timers and channels, in the form that openraft requires.
    type Async: AsyncRuntime;
    /// The network.
    type Net: Net;
    /// The data directory.
    type Dir: Dir;

    /// The monotonic clock and the wall clock.
    fn now(&self) -> Now;
    /// 64 random bits. In simulation they derive from the seed.
    fn random(&self) -> u64;
    /// The network of this machine.
    fn net(&self) -> &Self::Net;
    /// Runs blocking disk I/O off the executor. Production uses a thread, except that it writes the log of a fast disk
    /// on the executor after the ready tasks; simulation runs the work inline. The call itself queues the work, which
    /// runs even if the future is dropped. Work on [`Lane::Log`] or [`Lane::Checkpoint`] runs serially in the order of
    /// the calls. A panic in the work ends the process, so that a violated invariant cannot produce a response.
    fn blocking<T, F>(&self, lane: Lane, work: F) -> impl Future<Output = T> + Send
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static;
    /// Queues a few reads of the database, for which a group waits. In production they do not queue behind file data.
    fn look_up(&self, work: Box<dyn FnOnce() + Send>) {
        drop(self.blocking(Lane::Read, work));
    }
    /// Runs a long computation that uses no disk. Production uses a thread, so that consensus is not delayed. A runtime
    /// in which computation takes no time runs it at once.
    fn compute(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }
    /// Starts a detached task.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        drop(<Self::Async as AsyncRuntime>::spawn(task));
    }
    /// Completes after `span`.
    fn sleep(&self, span: Duration) -> impl Future<Output = ()> + Send;
    /// Completes after `span` or somewhat later, so that periodic tasks can share a wake-up.
    fn rest(&self, span: Duration) -> impl Future<Output = ()> + Send {
        self.sleep(span)
    }
    /// Yields to the ready tasks of this thread, and to those that they wake, within a bound. For background work. A
    /// runtime in which computation takes no time need not yield.
    fn give_way(&self) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }
}

/// A queue for blocking work. In production each has its own threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// The log's writes and syncs, run serially.
    Log,
    /// Checkpoints, whose long syncs must not delay the log.
    Checkpoint,
    /// Reads and writes of file data, and the creation of log segments. These run concurrently, in any order.
    Read,
}

/// Connections that deliver whole frames in order. When a connection breaks, a sent frame may or may not have arrived.
/// No frame arrives twice, or altered without an error.
pub trait Net: Clone + Send + Sync + 'static {
    /// An open listener.
    type Listener: Listener<Sender = Self::Sender, Receiver = Self::Receiver>;
    /// The sending half of a connection.
    type Sender: FrameSender;
    /// The receiving half of a connection.
    type Receiver: FrameReceiver;

    /// Listens at `address` (`host:port`; port 0 picks one).
    fn listen(
        &self,
        address: &str,
    ) -> impl Future<Output = Result<Self::Listener, NetError>> + Send;
    /// Connects to `address`, resolving its name on each call.
    fn dial(
        &self,
        address: &str,
    ) -> impl Future<Output = Result<(Self::Sender, Self::Receiver), NetError>> + Send;

    /// Whether connections use TLS.
    fn tls_mode(&self) -> TlsMode {
        TlsMode::Off
    }

    /// The cluster keys that this process accepts. Its outgoing connections use the first.
    fn cluster_keys(&self) -> Vec<PublicKey> {
        Vec::new()
    }

    /// Switches to [`TlsMode::Enforced`] durably, unless TLS is off. Blocks on the disk.
    ///
    /// # Errors
    /// When that cannot be recorded; plaintext is then refused only until a restart.
    fn enforce_tls(&self) -> Result<(), NetError> {
        Ok(())
    }

    /// A number that all processes on this machine share, whatever their containers and addresses.
    fn machine_id(&self) -> Option<u128> {
        None
    }

    /// The name of this machine, which peers show in diagnostics.
    fn host_name(&self) -> Option<String> {
        None
    }
}

/// A listening socket.
pub trait Listener: Send + 'static {
    /// The sending half of a connection.
    type Sender: FrameSender;
    /// The receiving half of a connection.
    type Receiver: FrameReceiver;
    /// Waits for the next connection. The string is the peer's address, for logs.
    fn accept(
        &mut self,
    ) -> impl Future<Output = Result<(Self::Sender, Self::Receiver, String), NetError>> + Send;
    /// The bound address.
    fn address(&self) -> String;
}

/// The sending half of a connection. Dropping both halves closes it.
pub trait FrameSender: Send + 'static {
    /// Sends frames in order, in as few system calls as possible. Completes when the network has accepted them, which
    /// does not mean that they have arrived. Dropping the future early breaks the connection, since a frame may be
    /// partly sent.
    ///
    /// # Errors
    /// When the connection is broken, or a frame exceeds [`polyfs_schema::limits`]. In the second case nothing was
    /// sent.
    fn send(&mut self, frames: Vec<Frame>) -> impl Future<Output = Result<(), NetError>> + Send;

    /// Whether frames are copied straight to a process of this machine, with no link in between that could be slow.
    fn is_local_socket(&self) -> bool {
        false
    }

    /// A sender for threads outside the executor, if this network has one.
    fn shortcut(&self) -> Option<Box<dyn Shortcut>> {
        None
    }
}

/// Sends on the caller's thread without blocking. It must not be used concurrently with itself or with
/// [`FrameSender::send`].
pub trait Shortcut: Send + Sync {
    /// Tries to send a frame. The next [`FrameSender::send`] reports any error.
    fn try_send(&self, frame: &Frame) -> Tried;
}

/// The result of [`Shortcut::try_send`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tried {
    /// The whole frame was sent.
    Sent,
    /// Part of the frame was sent. The next [`FrameSender::send`], even of no frames, sends the rest first.
    Begun,
    /// Nothing was sent. The caller must use [`FrameSender::send`].
    Refused,
}

/// The receiving half of a connection.
pub trait FrameReceiver: Send + 'static {
    /// Receives the next frame, whose payload has at most one piece. An error ends the connection. Cancel-safe.
    ///
    /// # Errors
    /// `Closed` after the last frame if the peer closed the connection gracefully; otherwise another error.
    fn receive(&mut self) -> impl Future<Output = Result<Frame, NetError>> + Send;

    /// Limits the next frame, and the memory reserved for it, to `bytes`, because the peer has not completed its
    /// handshake. A network that reserves no memory may ignore this.
    fn expect_small(&mut self, bytes: usize) {
        let _ = bytes;
    }

    /// The authenticated peer. Valid once a frame has been received.
    fn principal(&self) -> Principal {
        Principal::Plaintext
    }
}

/// Why a connection could not be made or has ended.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum NetError {
    /// The other side closed it.
    #[error("the connection was closed")]
    Closed,
    /// The data is not a valid frame: the peer is another program, or the data was corrupted.
    #[error("received data is not a PolyFS frame: {0}")]
    Garbage(&'static str),
    /// An error of the host, such as a refused connection, an address in use or an unknown name.
    #[error("{0}")]
    Failed(String),
    /// The two ends have different credentials, or only one has any. Retrying will not help.
    #[error("{0}")]
    Denied(&'static str),
}

/// A timeout for connecting and one request, extended by the round trip of a TLS handshake.
pub fn with_handshake(net: &impl Net, timeout: Duration) -> Duration {
    match net.tls_mode() {
        TlsMode::Off => timeout,
        // A failed handshake is followed by a second connection.
        TlsMode::Optional => timeout * 2,
        TlsMode::Required | TlsMode::Enforced => timeout * 3 / 2,
    }
}
