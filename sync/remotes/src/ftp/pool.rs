//! A bounded pool of logged-in FTP connections.

use std::{
    io::{self, ErrorKind},
    net::{SocketAddr, TcpStream, ToSocketAddrs},
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex};
use suppaftp::{FtpError, FtpResult, FtpStream, Mode, types::FileType};

use crate::{support::error, target::Address};

pub(super) const MAX_CONNECTIONS: usize = 4;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
/// A connection that was idle for longer is tested before use.
const TRUSTED_IDLE: Duration = Duration::from_secs(1);

struct State {
    idle: Vec<(FtpStream, Instant)>,
    leased: usize,
    limit: usize,
}

pub(super) struct Pool {
    address: Address,
    state: Mutex<State>,
    released: Condvar,
}

/// Exclusive use of a connection, which returns to the pool unless it broke.
pub(super) struct Lease<'a> {
    pool: &'a Pool,
    stream: Option<FtpStream>,
}

impl Pool {
    pub(super) fn new(address: Address) -> Self {
        Self {
            address,
            state: Mutex::new(State {
                idle: Vec::new(),
                leased: 0,
                limit: MAX_CONNECTIONS,
            }),
            released: Condvar::new(),
        }
    }

    pub(super) fn lease(&self) -> io::Result<Lease<'_>> {
        loop {
            let mut state = self.state.lock();
            self.released
                .wait_while(&mut state, |state| state.leased >= state.limit);
            state.leased += 1;
            let (idle, others) = (state.idle.pop(), state.leased - 1);
            drop(state);
            let stream = idle.and_then(|(mut stream, since)| {
                (since.elapsed() < TRUSTED_IDLE || stream.noop().is_ok()).then_some(stream)
            });
            let mut lease = Lease { pool: self, stream };
            match lease.stream.take().map_or_else(|| self.log_in(), Ok) {
                Ok(stream) => lease.stream = Some(stream),
                // The server limits connections per client.
                Err(FtpError::UnexpectedResponse(_)) if others > 0 => {
                    let mut state = self.state.lock();
                    state.limit = state.limit.min(others);
                    continue;
                }
                Err(cause) => {
                    return Err(error(
                        ErrorKind::NotConnected,
                        format!("cannot log in to {}: {}", self.address.host, convert(cause)),
                    ));
                }
            }
            return Ok(lease);
        }
    }

    /// Runs commands on any connection.
    pub(super) fn call<T>(
        &self,
        commands: impl FnOnce(&mut FtpStream) -> FtpResult<T>,
    ) -> io::Result<T> {
        self.lease()?.call(commands)
    }

    fn log_in(&self) -> FtpResult<FtpStream> {
        let Address {
            host,
            port,
            user,
            password,
            ..
        } = &self.address;
        let mut socket = Err(ErrorKind::AddrNotAvailable.into());
        for address in (host.as_str(), port.unwrap_or(21))
            .to_socket_addrs()
            .map_err(FtpError::ConnectionError)?
        {
            socket = socket.or_else(|_| connect(address).map(|socket| (socket, address.ip())));
        }
        let (socket, peer) = socket.map_err(FtpError::ConnectionError)?;
        // Data connections go to the same host, whichever address the server names.
        let mut stream =
            FtpStream::connect_with_stream(socket)?.passive_stream_builder(move |named| {
                connect(SocketAddr::new(peer, named.port())).map_err(FtpError::ConnectionError)
            });
        if peer.is_ipv6() {
            stream.set_mode(Mode::ExtendedPassive);
        }
        stream.login(
            user.as_deref().unwrap_or("anonymous"),
            password.as_deref().unwrap_or("anonymous@"),
        )?;
        // Servers without this option pass bytes through.
        drop(stream.opts("UTF8", Some("ON")));
        stream.transfer_type(FileType::Binary)?;
        Ok(stream)
    }
}

pub(super) fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
    socket.set_read_timeout(Some(PROGRESS_TIMEOUT))?;
    socket.set_write_timeout(Some(PROGRESS_TIMEOUT))?;
    socket.set_nodelay(true)?;
    Ok(socket)
}

fn convert(cause: FtpError) -> io::Error {
    match cause {
        FtpError::UnexpectedResponse(response) => {
            let kind = match response.status.code() {
                421 | 425 | 426 | 530 => ErrorKind::NotConnected,
                452 | 552 => ErrorKind::StorageFull,
                // vsftpd's only response to a full disk.
                451 if String::from_utf8_lossy(&response.body)
                    .contains("Failure writing to local file") =>
                {
                    ErrorKind::StorageFull
                }
                400..600 => ErrorKind::Other,
                // The responses are out of step with the commands.
                _ => ErrorKind::NotConnected,
            };
            error(
                kind,
                format!(
                    "the FTP server replied: {}",
                    String::from_utf8_lossy(&response.body)
                ),
            )
        }
        FtpError::ConnectionError(cause) if cause.kind() == ErrorKind::WouldBlock => {
            error(ErrorKind::NotConnected, "the FTP server stopped responding")
        }
        FtpError::ConnectionError(cause) => error(
            ErrorKind::NotConnected,
            format!("the FTP connection failed: {cause}"),
        ),
        _ => error(
            ErrorKind::NotConnected,
            "the FTP server closed the connection or sent an invalid response",
        ),
    }
}

impl Lease<'_> {
    pub(super) fn call<T>(
        &mut self,
        commands: impl FnOnce(&mut FtpStream) -> FtpResult<T>,
    ) -> io::Result<T> {
        let result =
            commands(self.stream.as_mut().ok_or(ErrorKind::NotConnected)?).map_err(convert);
        if result
            .as_ref()
            .is_err_and(|error| error.kind() == ErrorKind::NotConnected)
        {
            self.disconnect();
            self.pool.state.lock().idle.clear();
        }
        result
    }

    /// Also keeps an abandoned transfer from waiting for its final response.
    pub(super) fn disconnect(&mut self) {
        if let Some(stream) = self.stream.take() {
            drop(stream.get_ref().shutdown(std::net::Shutdown::Both));
        }
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        let mut state = self.pool.state.lock();
        state.leased -= 1;
        state
            .idle
            .extend(self.stream.take().map(|stream| (stream, Instant::now())));
        self.pool.released.notify_one();
    }
}
