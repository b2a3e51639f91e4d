//! Connects to a name with several addresses, some of which may be unreachable.
//!
//! Attempts overlap, as in Happy Eyeballs (RFC 8305). An address that accepts the connection and never responds, as a paused
//! process does, is tried last the next time.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use polyfs_net::runtime::NetError;

use crate::resolver::Host;

/// All attempts start within this time, which leaves most of the caller's timeout to the last one.
const SPREAD: Duration = Duration::from_millis(300);

/// A connection that has brought no response yet. Dropping it marks its address as unresponsive.
#[derive(Debug)]
pub(crate) struct Attempt {
    host: Arc<Host>,
    address: SocketAddr,
    responded: bool,
}

impl Attempt {
    /// The peer has sent a frame.
    pub(crate) fn succeed(mut self) {
        self.responded = true;
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.host.report(self.address, self.responded);
    }
}

/// The first connection that `connect` makes to an address of `name`, or the last error.
pub(crate) async fn race<T, F: Future<Output = Result<T, NetError>>>(
    name: &str,
    connect: impl Fn(SocketAddr) -> F,
) -> Result<(T, Attempt), NetError> {
    let host = Host::named(name);
    let mut waiting = host.resolve().await.map_err(NetError::Failed)?.into_iter();
    let delay = SPREAD / u32::try_from(waiting.len()).unwrap_or(u32::MAX);
    let mut running = FuturesUnordered::new();
    loop {
        if let Some(address) = waiting.next() {
            let attempt = Attempt {
                host: Arc::clone(&host),
                address,
                responded: false,
            };
            let connecting = connect(address);
            running.push(async move { Ok((connecting.await?, attempt)) });
        }
        let has_more = waiting.len() > 0;
        tokio::select! {
            biased;
            Some(result) = running.next() => {
                if result.is_ok() || (running.is_empty() && !has_more) {
                    return result;
                }
            }
            () = tokio::time::sleep(delay), if has_more => {}
        }
    }
}
