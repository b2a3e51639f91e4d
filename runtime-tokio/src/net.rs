//! Frames over TCP, and over local sockets to processes of this machine.
//!
//! Owns connections and nothing above them. Without TLS, payloads are neither copied when sent (vectored writes straight from
//! their pieces) nor when received (cut out of the buffer they were read into).
//! The first byte of a connection tells TLS from plaintext, so both use the same port.

use std::fmt::Display;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures::future::BoxFuture;
use polyfs_net::frame::{Decoder, FrameError, MAGIC, Prefix};
use polyfs_net::runtime::{
    Frame, FrameReceiver, FrameSender, Listener, Net, NetError, Shortcut, Tried,
};
use polyfs_schema::limits::HANDSHAKE_BYTES_MAX;
use polyfs_schema::security::{Principal, PublicKey, TlsMode};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::dial::{Attempt, race};
use crate::local::LocalListener;
use crate::sockets::{ReadHalf, WriteHalf, split_local, split_tcp};
use crate::tls::{
    ALERT_RECORD, Channel, Credentials, HANDSHAKE_RECORD, HandshakeError, PlaintextPeers,
    TLS_REQUIRED,
};
use crate::{bulk, local, tcp};

/// One address of a peer is given up after this; a name may have several.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Pieces handed to one writev at most (IOV_MAX is 1024; beyond some dozens there is nothing to gain).
const PIECES_MAX: usize = 64;
/// Room to read into while the length of the next frame is not known.
const READ_BYTES: usize = 64 << 10;
/// The same while a stranger's greeting is awaited.
const READ_BYTES_SMALL: usize = 1 << 10;
/// A frame with so many bytes takes longer to copy and check than a system call or a turn of the executor.
const LARGE_BYTES: usize = 512 << 10;
/// The limit for an outgoing TLS handshake. An incoming one is part of the first `receive`, which its caller limits.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The most that one system call reads for decryption.
const CIPHERTEXT_BYTES_MAX: usize = 256 << 10;
/// The most that one step of decryption yields: a full record, and what rustls reads with its end.
const OVERRUN_BYTES_MAX: usize = 20 << 10;
/// The response of a process without a secret to a TLS handshake.
const PLAINTEXT_ONLY: &[u8] = &MAGIC.to_le_bytes();

/// The network of this machine, with TLS if [`Credentials`] are installed.
#[derive(Clone, Copy, Debug, Default)]
pub struct SocketNet;

/// A listening socket, and the local one beside it.
#[derive(Debug)]
pub struct SocketListener {
    listener: TcpListener,
    local: Option<LocalListener>,
    address: SocketAddr,
    credentials: Option<Credentials>,
}

/// The sending half of a connection.
#[derive(Debug)]
pub struct SocketSender {
    way: Arc<Way>,
    // Set while a send is under way: if its future is dropped, half a frame may be out.
    broken: bool,
}

/// What the sender and its shortcut share.
#[derive(Debug)]
struct Way {
    /// There until it is dropped.
    half: Option<WriteHalf>,
    /// `None` in a process without credentials.
    channel: Option<Arc<Channel>>,
    /// What the network did not take of a frame that was begun on the shortcut.
    rest: Mutex<Vec<Bytes>>,
}

/// Sends from threads that are not tokio's.
struct Direct(Arc<Way>);

/// The receiving half of a connection.
#[derive(Debug)]
pub struct SocketReceiver {
    /// `None` during a transfer, and if that was lost.
    reader: Option<Box<Reader>>,
    /// Another thread is reading a large frame.
    transfer: Option<bulk::Transfer<Received>>,
    channel: Option<Arc<Channel>>,
    ended: bool,
    /// The last frame was large: it is passed on before the next is read, or the disk would wait for all of a burst.
    yields: bool,
    /// Set on an outgoing connection until its first frame arrives.
    attempt: Option<Attempt>,
}

type Received = (Box<Reader>, Result<Frame, NetError>);

/// Turns a socket's bytes into frames.
#[derive(Debug)]
struct Reader {
    half: ReadHalf,
    channel: Option<Arc<Channel>>,
    /// The sending side, until the handshake no longer needs it.
    opening: Option<Arc<Way>>,
    /// Bytes received before the peer was authenticated.
    handshake_bytes: usize,
    ciphertext: BytesMut,
    decoder: Decoder,
    buffer: BytesMut,
}

fn failed(error: &io::Error) -> NetError {
    NetError::Failed(error.to_string())
}

type Connection = (SocketSender, SocketReceiver);

fn over_tcp(stream: TcpStream, channel: Option<Channel>) -> Result<Connection, NetError> {
    tcp::prepare(&stream).map_err(|error| failed(&error))?;
    Ok(connection(split_tcp(stream), channel))
}

fn over_local(stream: UnixStream, channel: Option<Channel>) -> Result<Connection, NetError> {
    let halves = split_local(stream).map_err(|error| failed(&error))?;
    Ok(connection(halves, channel))
}

fn connection((read, write): (ReadHalf, WriteHalf), channel: Option<Channel>) -> Connection {
    let channel = channel.map(Arc::new);
    let way = Arc::new(Way {
        half: Some(write),
        channel: channel.clone(),
        rest: Mutex::new(Vec::new()),
    });
    let reader = Reader {
        half: read,
        channel: channel.clone(),
        opening: Some(Arc::clone(&way)),
        handshake_bytes: 0,
        ciphertext: BytesMut::new(),
        decoder: Decoder::default(),
        buffer: BytesMut::new(),
    };
    let receiver = SocketReceiver {
        reader: Some(Box::new(reader)),
        transfer: None,
        channel,
        ended: false,
        yields: false,
        attempt: None,
    };
    (SocketSender { way, broken: false }, receiver)
}

impl Net for SocketNet {
    type Listener = SocketListener;
    type Sender = SocketSender;
    type Receiver = SocketReceiver;

    async fn listen(&self, address: &str) -> Result<SocketListener, NetError> {
        listen(address, Credentials::installed()).await
    }

    async fn dial(&self, address: &str) -> Result<Connection, NetError> {
        dial(address, Credentials::installed()).await
    }

    fn tls_mode(&self) -> TlsMode {
        Credentials::installed().map_or(TlsMode::Off, |net| net.tls_mode())
    }

    fn machine_id(&self) -> Option<u128> {
        crate::machine_id::get()
    }

    fn cluster_keys(&self) -> Vec<PublicKey> {
        Credentials::installed().map_or_else(Vec::new, |net| net.cluster_keys())
    }

    fn enforce_tls(&self) -> Result<(), NetError> {
        Credentials::installed().map_or(Ok(()), |net| net.enforce_tls())
    }

    fn host_name(&self) -> Option<String> {
        nix::unistd::gethostname().ok()?.into_string().ok()
    }
}

impl Net for Credentials {
    type Listener = SocketListener;
    type Sender = SocketSender;
    type Receiver = SocketReceiver;

    async fn listen(&self, address: &str) -> Result<SocketListener, NetError> {
        listen(address, Some(self.clone())).await
    }

    async fn dial(&self, address: &str) -> Result<Connection, NetError> {
        dial(address, Some(self.clone())).await
    }

    fn tls_mode(&self) -> TlsMode {
        self.mode()
    }

    fn machine_id(&self) -> Option<u128> {
        crate::machine_id::get()
    }

    fn cluster_keys(&self) -> Vec<PublicKey> {
        self.accepted_keys()
    }

    fn enforce_tls(&self) -> Result<(), NetError> {
        self.enforce().map_err(|error| failed(&error))
    }
}

async fn listen(
    address: &str,
    credentials: Option<Credentials>,
) -> Result<SocketListener, NetError> {
    let found = polyfs_threads::lookup_host(address).await;
    let mut found = Vec::from_iter(found.map_err(|error| unheard(address, &error))?);
    // A machine's own name may have a loopback address beside its real one.
    found.sort_by_key(|it| it.ip().is_loopback());
    let listener = TcpListener::bind(found.as_slice())
        .await
        .map_err(|error| unheard(address, &error))?;
    let address = listener.local_addr().map_err(|error| failed(&error))?;
    let local = local::listen(address)
        .await
        .map_err(|error| unheard(address, &error))?;
    Ok(SocketListener {
        listener,
        local,
        address,
        credentials,
    })
}

/// Boxed, so that the handshake's state is not part of every future that may dial.
fn dial(
    name: &str,
    credentials: Option<Credentials>,
) -> BoxFuture<'_, Result<Connection, NetError>> {
    Box::pin(async move {
        match race(name, move |address| establish(address, credentials.clone())).await {
            Ok(((sender, mut receiver), attempt)) => {
                receiver.attempt = Some(attempt);
                Ok((sender, receiver))
            }
            Err(denied @ NetError::Denied(_)) => Err(denied),
            Err(error) => Err(NetError::Failed(format!(
                "can't connect to {name}: {error}"
            ))),
        }
    })
}

/// Connects with TLS. Connects again in plaintext if the peer has no secret and that is allowed.
async fn establish(
    address: SocketAddr,
    credentials: Option<Credentials>,
) -> Result<Connection, NetError> {
    let credentials = match credentials {
        Some(credentials) => credentials,
        None => {
            let connection = connect(address, None).await?;
            // A server creates the secret before it listens.
            match Credentials::awaited() {
                Some(credentials) => credentials,
                None => return Ok(connection),
            }
        }
    };
    let channel = Channel::outgoing(&credentials)?;
    let (sender, mut receiver) = connect(address, Some(channel)).await?;
    let reader = receiver.reader.as_mut().expect("nothing was received yet");
    let error = match timeout(HANDSHAKE_TIMEOUT, reader.handshake(&sender.way)).await {
        Ok(Ok(())) => {
            reader.opening = None;
            if let Some(PlaintextPeers::Unknown(known)) = credentials.plaintext_peers() {
                known.record(address, credentials.own_key());
            }
            return Ok((sender, receiver));
        }
        Ok(Err(HandshakeError::Other(error))) => return Err(error),
        Ok(Err(no_tls)) => no_tls,
        Err(_) => return Err(NetError::Failed("the TLS handshake timed out".into())),
    };
    let channel = Channel::outgoing(&credentials)?;
    let Some(peers) = credentials
        .plaintext_peers()
        .filter(|_| channel.fall_back())
    else {
        return Err(error.into());
    };
    let (sender, receiver) = connect(address, Some(channel)).await?;
    // Only a believed listener is reached through its local socket.
    let server = (address, sender.is_local_socket());
    peers.check_server(server, credentials.own_key(), error)?;
    Ok((sender, receiver))
}

async fn connect(address: SocketAddr, channel: Option<Channel>) -> Result<Connection, NetError> {
    match local::dial(address).await {
        Some(stream) => over_local(stream, channel),
        None => match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(stream) => over_tcp(stream.map_err(|error| failed(&error))?, channel),
            Err(_) => Err(NetError::Failed(format!(
                "timed out after {CONNECT_TIMEOUT:?}"
            ))),
        },
    }
}

impl Listener for SocketListener {
    type Sender = SocketSender;
    type Receiver = SocketReceiver;

    async fn accept(&mut self) -> Result<(SocketSender, SocketReceiver, String), NetError> {
        let channel = |is_own_user| {
            let incoming = |credentials| Channel::incoming(credentials, is_own_user);
            self.credentials.as_ref().map(incoming).transpose()
        };
        let ((sender, receiver), from) = tokio::select! {
            accepted = self.listener.accept() => {
                let (stream, from) = accepted.map_err(|error| failed(&error))?;
                (over_tcp(stream, channel(false)?)?, from.to_string())
            }
            accepted = accept_local(self.local.as_ref()) => {
                let stream = accepted.map_err(|error| failed(&error))?;
                let (from, channel) = (from_here(&stream), channel(local::is_believed(&stream))?);
                (over_local(stream, channel)?, from)
            }
        };
        Ok((sender, receiver, from))
    }

    fn address(&self) -> String {
        self.address.to_string()
    }
}

/// Why an address can't be listened at, and what to do.
fn unheard(address: impl Display, error: &io::Error) -> NetError {
    let advice = match error.kind() {
        io::ErrorKind::AddrInUse => {
            "; another program uses the port: stop it, or choose another port (ss -tlnp names it)"
        }
        io::ErrorKind::AddrNotAvailable => "; choose an address of this machine (ip addr)",
        _ => "",
    };
    NetError::Failed(format!("cannot listen at {address}: {error}{advice}"))
}

async fn accept_local(listener: Option<&LocalListener>) -> io::Result<UnixStream> {
    match listener {
        Some(listener) => listener.accept().await,
        None => std::future::pending().await,
    }
}

fn from_here(stream: &UnixStream) -> String {
    let process = stream.peer_cred().ok().and_then(|peer| peer.pid());
    process.map_or_else(
        || "this machine".into(),
        |process| format!("process {process} of this machine"),
    )
}

impl FrameSender for SocketSender {
    async fn send(&mut self, frames: Vec<Frame>) -> Result<(), NetError> {
        if self.broken {
            return Err(NetError::Failed(
                "an earlier frame was sent only in part".into(),
            ));
        }
        self.way.check()?;
        for frame in &frames {
            Prefix::check(frame).map_err(unsendable)?;
        }
        let begun: usize = self.way.rest().iter().map(Bytes::len).sum();
        let bytes = begun + frames.iter().map(payload_bytes).sum::<usize>();
        let sending = write_frames(Arc::clone(&self.way), frames);
        self.broken = true;
        if bulk::is_worthwhile(bytes, self.way.tls().is_some()) {
            bulk::spawn(sending)
                .await
                .map_err(|error| failed(&error))??;
        } else {
            sending.await?;
        }
        self.broken = false;
        Ok(())
    }

    fn is_local_socket(&self) -> bool {
        matches!(self.way.half(), WriteHalf::Local(_))
    }

    fn shortcut(&self) -> Option<Box<dyn Shortcut>> {
        Some(Box::new(Direct(Arc::clone(&self.way))))
    }
}

impl Way {
    fn half(&self) -> &WriteHalf {
        self.half.as_ref().expect("it is there until it is dropped")
    }

    fn tls(&self) -> Option<&Channel> {
        self.channel.as_deref().filter(|it| it.is_encrypted())
    }

    fn check(&self) -> Result<(), NetError> {
        self.channel.as_deref().map_or(Ok(()), Channel::check)
    }

    /// Sends a few raw bytes before the connection closes, if the peer is still there.
    async fn refuse(&self, bytes: &[u8]) {
        if self.half().writable().await.is_ok() {
            let _ = self.half().try_write_vectored(&[IoSlice::new(bytes)]);
        }
    }

    fn rest(&self) -> MutexGuard<'_, Vec<Bytes>> {
        self.rest.lock().expect("nothing panics under this lock")
    }
}

impl Drop for Way {
    fn drop(&mut self) {
        // Dropping one half alone must not close the other.
        if let Some(half) = self.half.take() {
            half.forget();
        }
    }
}

impl Shortcut for Direct {
    fn try_send(&self, frame: &Frame) -> Tried {
        // On tokio's own thread the frames of one turn go out together.
        if Handle::try_current().is_ok() {
            return Tried::Refused;
        }
        let mut pieces = Vec::with_capacity(3);
        if self.0.check().is_err() || lay_out(&self.0, frame.clone(), &mut pieces).is_err() {
            return Tried::Refused;
        }
        let bytes = |pieces: &[Bytes]| pieces.iter().map(Bytes::len).sum::<usize>();
        let all = bytes(&pieces);
        let written = write_some(&self.0, &mut pieces);
        if matches!(written, Ok(Written::All)) {
            return Tried::Sent;
        }
        // An error meets the task, too, which ends the connection.
        if bytes(&pieces) == all {
            return Tried::Refused;
        }
        *self.0.rest() = pieces;
        Tried::Begun
    }
}

fn payload_bytes(frame: &Frame) -> usize {
    frame.payload.iter().map(Bytes::len).sum()
}

fn is_large(frame: &Frame) -> bool {
    payload_bytes(frame) >= LARGE_BYTES
}

fn unsendable(error: FrameError) -> NetError {
    NetError::Failed(format!("cannot send a frame: {error}"))
}

/// Writes what the shortcut has left, then `frames`.
async fn write_frames(way: Arc<Way>, frames: Vec<Frame>) -> Result<(), NetError> {
    let mut pieces = std::mem::take(&mut *way.rest());
    pieces.reserve(frames.len() * 3);
    let mut frames = frames.into_iter();
    loop {
        // A large one is on its way while the next one's checksum is computed.
        for frame in frames.by_ref() {
            let is_large = is_large(&frame);
            lay_out(&way, frame, &mut pieces)?;
            if is_large {
                break;
            }
        }
        write_all(&way, &mut pieces)
            .await
            .map_err(|error| failed(&error))?;
        if frames.len() == 0 {
            return Ok(());
        }
        // Other connections share the thread.
        tokio::task::yield_now().await;
    }
}

async fn write_all(way: &Way, pieces: &mut Vec<Bytes>) -> io::Result<()> {
    while let Written::Part = write_some(way, pieces)? {
        way.half().writable().await?;
    }
    Ok(())
}

/// Appends a frame as it is sent.
fn lay_out(way: &Way, frame: Frame, pieces: &mut Vec<Bytes>) -> Result<(), NetError> {
    let prefix = match way.tls().is_some_and(Channel::omits_checksums) {
        true => Prefix::without_payload_checksum(&frame),
        false => Prefix::of(&frame),
    };
    let prefix = prefix.map_err(unsendable)?;
    pieces.push(Bytes::copy_from_slice(&prefix.encode()));
    pieces.push(frame.header);
    pieces.extend(frame.payload);
    Ok(())
}

enum Written {
    All,
    /// The network takes no more now.
    Part,
}

/// Writes pieces one after the other, many per system call, until the network takes no more; what is left stays.
fn write_some(way: &Way, pieces: &mut Vec<Bytes>) -> io::Result<Written> {
    let mut first = 0;
    let (half, tls) = (way.half(), way.tls());
    let result = loop {
        match tls.map_or(Ok(()), |tls| tls.flush(half)) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break Ok(Written::Part),
            Err(error) => break Err(error),
        }
        while pieces.get(first).is_some_and(Bytes::is_empty) {
            first += 1;
        }
        if first == pieces.len() {
            break Ok(Written::All);
        }
        let mut slices = [IoSlice::new(&[]); PIECES_MAX];
        let mut count = 0;
        for (slice, piece) in slices.iter_mut().zip(&pieces[first..]) {
            *slice = IoSlice::new(piece);
            count += 1;
        }
        let taken = match tls {
            Some(tls) => tls.encrypt(&slices[..count]),
            None => half.try_write_vectored(&slices[..count]),
        };
        let mut written = match taken {
            Ok(0) => break Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => written,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break Ok(Written::Part),
            Err(error) => break Err(error),
        };
        for piece in &mut pieces[first..] {
            let step = written.min(piece.len());
            piece.advance(step);
            written -= step;
        }
    };
    pieces.drain(..first);
    result
}

impl Reader {
    /// Completes the TLS handshake, if one is due. May be cancelled and called again.
    async fn handshake(&mut self, way: &Way) -> Result<(), HandshakeError> {
        let Some(channel) = &way.channel else {
            return Ok(());
        };
        loop {
            write_all(way, &mut Vec::new())
                .await
                .map_err(|error| failed(&error))?;
            if channel.peer().is_some() {
                if channel.omits_checksums() {
                    self.decoder.skip_payload_checksums();
                }
                return Ok(());
            }
            self.ciphertext.reserve(READ_BYTES_SMALL);
            let is_first = self.handshake_bytes == 0;
            self.handshake_bytes += match self.half.read_buf(&mut self.ciphertext).await {
                Ok(0) | Err(_) if is_first => return Err(HandshakeError::Closed),
                Ok(0) => return Err(NetError::Closed.into()),
                read => read.map_err(|error| failed(&error))?,
            };
            if is_first && self.ciphertext[0] == PLAINTEXT_ONLY[0] {
                return Err(HandshakeError::Plaintext);
            } else if is_first && !matches!(self.ciphertext[0], HANDSHAKE_RECORD | ALERT_RECORD) {
                return Err(NetError::from(FrameError::Magic).into());
            } else if self.handshake_bytes > HANDSHAKE_BYTES_MAX {
                return Err(NetError::from(FrameError::TooLarge).into());
            }
            if let Err(error) = channel.decrypt(&mut self.ciphertext, &mut self.buffer, usize::MAX)
            {
                // The alert tells the peer why.
                let _ = write_all(way, &mut Vec::new()).await;
                return Err(error.into());
            }
        }
    }

    /// Settles whether the connection uses TLS, and notifies a peer that expects otherwise.
    async fn open(&mut self, way: &Way) -> Result<(), NetError> {
        match self.handshake(way).await {
            Err(HandshakeError::Plaintext) => {
                if !way.channel.as_deref().is_some_and(Channel::fall_back) {
                    way.refuse(TLS_REQUIRED).await;
                    return Err(NetError::Denied("the peer has no secret"));
                }
                self.buffer = std::mem::take(&mut self.ciphertext);
            }
            Err(HandshakeError::Closed) => return Err(NetError::Closed),
            other => other?,
        }
        if way.tls().is_some() {
            return Ok(());
        }
        if self.buffer.is_empty() {
            self.read_more().await?;
        }
        // A record begins with its type and the major version.
        if self.buffer.starts_with(&[HANDSHAKE_RECORD, 3]) {
            way.refuse(PLAINTEXT_ONLY).await;
            Err(NetError::Denied(
                "the peer uses TLS, but this process has no --secret-file",
            ))
        } else if self.buffer.starts_with(&[ALERT_RECORD, 3]) {
            Err(NetError::Denied(
                "the cluster requires a secret; pass --secret-file or set POLYFS_SECRET_FILE (a mount can use --token-file)",
            ))
        } else {
            Ok(())
        }
    }

    fn is_encrypted(&self) -> bool {
        self.channel.as_deref().is_some_and(Channel::is_encrypted)
    }

    /// Bytes to read beyond those that are known to come.
    fn ahead(&self) -> usize {
        if self.decoder.expects_small() {
            READ_BYTES_SMALL
        } else {
            READ_BYTES
        }
    }

    /// Makes room for the rest of the frame, and returns its length. The end of the room stays fixed during a frame, because
    /// growing the buffer copies it.
    fn reserve(&mut self) -> usize {
        let missing = self.decoder.wants().saturating_sub(self.buffer.len());
        let room = if self.is_encrypted() {
            // The last record may run past the frame.
            missing + self.ahead().min(OVERRUN_BYTES_MAX)
        } else if self.decoder.wants() > self.ahead() {
            // With its header, the next frame of a burst gets a buffer of its own before much of it is read.
            missing + READ_BYTES_SMALL
        } else {
            self.ahead()
        };
        self.buffer.reserve(room);
        missing
    }

    /// Reads some bytes; `false` at the end of the stream.
    async fn read_more(&mut self) -> Result<bool, NetError> {
        let (missing, wanted, ahead) = (self.reserve(), self.decoder.wants(), self.ahead());
        let Some(tls) = self.channel.as_deref().filter(|it| it.is_encrypted()) else {
            let read = self.half.read_buf(&mut self.buffer).await;
            return Ok(read.map_err(|error| failed(&error))? > 0);
        };
        if self.ciphertext.is_empty() {
            self.ciphertext
                .reserve(missing.clamp(ahead, CIPHERTEXT_BYTES_MAX));
            let read = self.half.read_buf(&mut self.ciphertext).await;
            // An end without close_notify is harmless: frames carry their length, so truncation is detected.
            if read.map_err(|error| failed(&error))? == 0 {
                return Ok(false);
            }
        }
        tls.decrypt(&mut self.ciphertext, &mut self.buffer, wanted)?;
        Ok(true)
    }

    /// The next frame. With `small_only`, returns `None` as soon as it proves to be worth another thread.
    async fn next_frame(&mut self, small_only: bool) -> Result<Option<Frame>, NetError> {
        if let Some(way) = self.opening.clone() {
            Box::pin(self.open(&way)).await?;
            self.opening = None;
        }
        loop {
            if let Some(frame) = self.decoder.next(&mut self.buffer)? {
                self.channel.as_deref().map_or(Ok(()), Channel::check)?;
                return Ok(Some(frame));
            }
            if small_only && bulk::is_worthwhile(self.decoder.wants(), self.is_encrypted()) {
                // Allocated here: the heap of the executor's thread keeps its pages.
                self.reserve();
                return Ok(None);
            }
            if !self.read_more().await? {
                return Err(
                    if self.decoder.is_between_frames() && self.buffer.is_empty() {
                        NetError::Closed
                    } else {
                        NetError::Failed("the connection closed in the middle of a frame".into())
                    },
                );
            }
        }
    }
}

impl SocketReceiver {
    /// May be cancelled and called again.
    async fn next_frame(&mut self) -> Result<Frame, NetError> {
        if let Some(reader) = &mut self.reader
            && let Some(frame) = reader.next_frame(true).await?
        {
            self.yields = is_large(&frame);
            return Ok(frame);
        }
        if let Some(mut reader) = self.reader.take() {
            self.transfer = Some(bulk::spawn(async move {
                let frame = reader.next_frame(false).await;
                (reader, frame.map(|frame| frame.expect("any size is read")))
            }));
        }
        let received = self.transfer.as_mut().ok_or(NetError::Closed)?.await;
        self.transfer = None;
        let (reader, frame) = received.map_err(|error| failed(&error))?;
        self.reader = Some(reader);
        frame
    }
}

impl FrameReceiver for SocketReceiver {
    async fn receive(&mut self) -> Result<Frame, NetError> {
        if self.ended {
            return Err(NetError::Closed);
        }
        if std::mem::take(&mut self.yields) {
            tokio::task::yield_now().await;
        }
        let result = self.next_frame().await;
        self.ended = result.is_err();
        if let Some(attempt) = self.attempt.take_if(|_| result.is_ok()) {
            attempt.succeed();
        }
        result
    }

    fn principal(&self) -> Principal {
        let peer = self.channel.as_deref().and_then(Channel::peer);
        peer.unwrap_or(Principal::Plaintext)
    }

    fn expect_small(&mut self, bytes: usize) {
        if let Some(reader) = &mut self.reader {
            reader.decoder.expect_small(bytes);
        }
    }
}
