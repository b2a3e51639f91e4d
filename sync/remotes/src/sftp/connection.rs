//! One `ssh` process and the SFTP session over it.

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::Poll,
    time::Duration,
};

use parking_lot::Mutex;
use russh_sftp::{
    client::{Config, RawSftpSession, error::Error},
    protocol::{Packet, StatusCode},
};
use tokio::{
    io::AsyncReadExt,
    process::{Child, ChildStderr, Command},
    runtime::Handle,
    sync::Semaphore,
    task::JoinHandle,
};

use super::adapter::{self, MAX_PACKET_BYTES};
use crate::{support::error, target::Address};

const REQUEST_TIMEOUT_SECONDS: u64 = 90;
/// Reads and writes in flight, over all files. The bound keeps a slow link's queue below the timeout.
pub(super) const WINDOW: usize = 64;
/// Options in the user's command come first, and so take precedence.
const SSH_OPTIONS: [&str; 7] = [
    "-a",
    "-x",
    "-oBatchMode=yes",
    "-oClearAllForwardings=yes",
    "-oConnectTimeout=15",
    "-oServerAliveInterval=10",
    "-oServerAliveCountMax=3",
];

/// A request in flight.
pub(super) type Pending<T> = JoinHandle<Result<T, Error>>;

pub(super) struct Connection {
    pub session: Arc<RawSftpSession>,
    runtime: Handle,
    extensions: BTreeSet<String>,
    window: Arc<Semaphore>,
    child: Mutex<Child>,
    broken: AtomicBool,
}

impl Connection {
    pub(super) async fn open(address: &Address, ssh: &str) -> io::Result<Self> {
        let mut command = Command::new("/bin/sh");
        command
            .args(["-c", &format!("exec {ssh} \"$@\""), "sh"])
            .args(SSH_OPTIONS);
        if let Some(port) = address.port {
            command.args(["-p", &port.to_string()]);
        }
        if let Some(user) = &address.user {
            command.args(["-l", user]);
        }
        command
            .args(["-s", "--", &address.host, "sftp"])
            .kill_on_drop(true);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let messages = tokio::spawn(last_messages(child.stderr.take().expect("piped")));
        let stream = adapter::connect(
            child.stdout.take().expect("piped"),
            child.stdin.take().expect("piped"),
        );
        let config = Config {
            max_packet_len: MAX_PACKET_BYTES,
            ..Config::default()
        };
        let session = RawSftpSession::new_with_config(stream, config);
        session.set_timeout(REQUEST_TIMEOUT_SECONDS / 3);
        let extensions = match session.init().await {
            Ok(version) => version.extensions.into_keys().collect(),
            Err(cause) => {
                let messages = tokio::time::timeout(Duration::from_secs(1), messages).await;
                let cause = messages
                    .ok()
                    .and_then(Result::ok)
                    .filter(|text| !text.is_empty())
                    .unwrap_or_else(|| cause.to_string());
                let message = format!(
                    "cannot start SFTP on {}: {cause}; check that `sftp` logs in there without a prompt",
                    address.host
                );
                return Err(error(ErrorKind::NotConnected, message));
            }
        };
        session.set_timeout(REQUEST_TIMEOUT_SECONDS);
        Ok(Self {
            session: Arc::new(session),
            runtime: Handle::current(),
            extensions,
            window: Arc::new(Semaphore::new(WINDOW)),
            child: Mutex::new(child),
            broken: AtomicBool::new(false),
        })
    }

    pub(super) fn is_alive(&self) -> bool {
        !self.broken.load(Ordering::Relaxed) && matches!(self.child.lock().try_wait(), Ok(None))
    }

    /// Waits for a response. The end of a file or directory is `UnexpectedEof`.
    pub(super) fn call<T>(&self, request: impl Future<Output = Result<T, Error>>) -> io::Result<T> {
        if self.broken.load(Ordering::Relaxed) {
            return Err(error(ErrorKind::NotConnected, "lost the SFTP connection"));
        }
        self.runtime.block_on(request).map_err(|cause| {
            let Error::Status(status) = cause else {
                self.broken.store(true, Ordering::Relaxed);
                drop(self.child.lock().start_kill());
                return error(
                    ErrorKind::NotConnected,
                    format!("lost the SFTP connection: {cause}"),
                );
            };
            let kind = match status.status_code {
                StatusCode::Eof => ErrorKind::UnexpectedEof,
                StatusCode::NoSuchFile => ErrorKind::NotFound,
                StatusCode::PermissionDenied => ErrorKind::PermissionDenied,
                // OpenSSH's code for ENAMETOOLONG and EINVAL.
                StatusCode::BadMessage => ErrorKind::InvalidFilename,
                StatusCode::OpUnsupported => ErrorKind::Unsupported,
                _ => ErrorKind::Other,
            };
            let hint = if kind == ErrorKind::Other {
                " (its disk may be full or read-only)"
            } else {
                ""
            };
            error(
                kind,
                format!("the SFTP server replied: {}{hint}", status.error_message),
            )
        })
    }

    /// Sends a request once the window allows, without waiting for the response. Requests leave in the order of
    /// the calls, since some servers can only write a file from start to end.
    pub(super) fn start<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Pending<T> {
        let mut request = Box::pin(request);
        let (permit, early) = self.runtime.block_on(async {
            let permit = self.window.clone().acquire_owned().await;
            (permit, futures::poll!(&mut request))
        });
        self.runtime.spawn(async move {
            let _permit = permit;
            match early {
                Poll::Ready(response) => response,
                Poll::Pending => request.await,
            }
        })
    }

    pub(super) fn finish<T>(&self, pending: Pending<T>) -> io::Result<T> {
        self.call(async {
            pending
                .await
                .map_err(|cause| Error::IO(cause.to_string()))?
        })
    }

    pub(super) fn has_extension(&self, name: &str) -> bool {
        self.extensions.contains(name)
    }

    /// Calls an extension whose arguments are strings. Returns whether the server has it.
    pub(super) fn extension(&self, name: &str, arguments: &[impl AsRef<[u8]>]) -> io::Result<bool> {
        if !self.extensions.contains(name) {
            return Ok(false);
        }
        let mut data = Vec::new();
        for argument in arguments.iter().map(AsRef::as_ref) {
            data.extend(
                u32::try_from(argument.len())
                    .map_err(io::Error::other)?
                    .to_be_bytes(),
            );
            data.extend(argument);
        }
        self.call(async {
            match self.session.extended(name, data).await? {
                Packet::Status(status) if status.status_code == StatusCode::Ok => Ok(true),
                // A gateway may announce what its storage then lacks.
                Packet::Status(status) if status.status_code == StatusCode::OpUnsupported => {
                    Ok(false)
                }
                Packet::Status(status) => Err(status.into()),
                _ => Err(Error::UnexpectedPacket),
            }
        })
    }
}

/// Drains the diagnostics of `ssh`, and returns their end as one line.
async fn last_messages(mut stderr: ChildStderr) -> String {
    let mut tail = Vec::new();
    while let Ok(1..) = stderr.read_buf(&mut tail).await {
        tail.drain(..tail.len().saturating_sub(500));
    }
    Vec::from_iter(String::from_utf8_lossy(&tail).split_whitespace()).join(" ")
}
