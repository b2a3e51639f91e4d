//! Accepts the connections of `polyfs trace`.

use std::convert::Infallible;
use std::io;
use std::os::unix::net;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use polyfs_fuse::Mounted;
use polyfs_fuse::trace::{self, TraceServer};
use tokio::net::UnixListener;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Listens until the future is dropped. Do that at the unmount, because the next mount may get the same device.
pub(crate) fn serve(mounted: &Mounted) -> LocalBoxFuture<'static, Infallible> {
    let (device, server) = (mounted.device().map(str::to_owned), mounted.trace_server());
    Box::pin(async move {
        let Some(device) = device else {
            return std::future::pending().await;
        };
        loop {
            // The previous worker or mount may hold the name for a moment longer.
            let Err(error) = listen(&device, &server).await;
            tracing::info!(%error, "cannot listen for traces; retrying");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    })
}

async fn listen(device: &str, server: &TraceServer) -> io::Result<Infallible> {
    let listener = net::UnixListener::bind_addr(&trace::address(device)?)?;
    listener.set_nonblocking(true)?;
    let listener = UnixListener::from_std(listener)?;
    loop {
        let (socket, _) = listener.accept().await?;
        if let Err(error) = socket.into_std().and_then(|socket| server.serve(socket)) {
            tracing::warn!(%error, "cannot start a trace");
        }
    }
}
