//! Accepts connections, and bounds their number, rate, size and duration.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use crate::{Source, routes};

/// The node needs the rest of the process's file descriptors.
pub(crate) const CONNECTIONS_MAX: usize = 128;
const BACKLOG: u32 = 1024;
/// A pause after each batch limits the server to 1,000 connections a second.
const ACCEPT_BATCH: usize = 10;
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);
/// Browsers also send the cookies of other services on the same host.
const HEAD_BYTES_MAX: usize = 16 << 10;
const HEAD_TIMEOUT: Duration = Duration::from_secs(3);
/// Ends clients that do not read their response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
const LINGER_BYTES_MAX: u64 = 2 << 20;

const TIMED_OUT: &[u8] =
    b"HTTP/1.1 408 Request Timeout\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";

/// Serves `source` at `HOST:PORT` on a new thread, until the process exits. Returns the bound address.
///
/// # Errors
/// When the address cannot be resolved or bound.
pub async fn serve(address: &str, source: Arc<dyn Source>) -> io::Result<SocketAddr> {
    let mut candidates: Vec<SocketAddr> = polyfs_threads::lookup_host(address).await?.collect();
    candidates.sort_by_key(SocketAddr::is_ipv6);
    let mut listener = Err(io::ErrorKind::AddrNotAvailable.into());
    for candidate in candidates {
        listener = listener.or_else(|_| bind(candidate));
    }
    let listener = listener?.into_std()?;
    let bound = listener.local_addr()?;
    let run = move || -> io::Result<()> {
        let executor = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        executor.block_on(async {
            accept(TcpListener::from_std(listener)?, routes::router(source)).await
        })
    };
    std::thread::Builder::new().name("http".into()).spawn(|| {
        run().inspect_err(|error| tracing::error!(%error, "cannot start the HTTP server"))
    })?;
    Ok(bound)
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

async fn accept(listener: TcpListener, router: Router) -> ! {
    let mut open = Connections::default();
    loop {
        for _ in 0..ACCEPT_BATCH {
            match listener.accept().await {
                Ok((stream, _)) => open.admit(stream, router.clone()),
                Err(error) => tracing::warn!(%error, "cannot accept an HTTP connection"),
            }
        }
        sleep(ACCEPT_PAUSE).await;
    }
}

/// The task of each connection, oldest first, and whether it is serving a request.
#[derive(Default)]
struct Connections(Vec<(AbortHandle, Arc<AtomicBool>)>);

impl Connections {
    /// At the limit, closes an old connection. Refusing the new one would let stalled clients lock out health checks.
    fn admit(&mut self, stream: TcpStream, router: Router) {
        self.0.retain(|(task, _)| !task.is_finished());
        if self.0.len() >= CONNECTIONS_MAX {
            // The newest may not have been read yet.
            let mut older = self.0.iter().take(CONNECTIONS_MAX / 2);
            let idle = older.position(|(_, is_busy)| !is_busy.load(Ordering::Relaxed));
            self.0.remove(idle.unwrap_or(0)).0.abort();
        }
        let is_busy = Arc::new(AtomicBool::new(false));
        let task = tokio::spawn(timeout(
            CONNECTION_TIMEOUT,
            exchange(stream, router, Arc::clone(&is_busy)),
        ));
        self.0.push((task.abort_handle(), is_busy));
    }
}

/// Serves one request, so that the limits on connections also bound requests.
async fn exchange(
    mut stream: TcpStream,
    router: Router,
    is_busy: Arc<AtomicBool>,
) -> io::Result<()> {
    let router = TowerToHyperService::new(router);
    let service = service_fn(|request| {
        is_busy.store(true, Ordering::Relaxed);
        router.call(request)
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        .keep_alive(false)
        .half_close(true)
        .serve_connection(TokioIo::new(&mut stream), service)
        .await;
    is_busy.store(false, Ordering::Relaxed);
    if served.is_err_and(|error| error.is_timeout()) {
        stream.write_all(TIMED_OUT).await?;
    }
    stream.shutdown().await?;
    // Closing with unread input resets the connection, and the client may lose the refusal.
    let mut unread = stream.take(LINGER_BYTES_MAX);
    timeout(
        LINGER_TIMEOUT,
        tokio::io::copy(&mut unread, &mut tokio::io::sink()),
    )
    .await??;
    Ok(())
}
