//! Checks of the addresses that nodes and waypoints listen at.

use polyfs_net::runtime::Net as _;
use polyfs_runtime_tokio::SocketNet;
use polyfs_schema::security::TlsMode;

/// `0.0.0.0` and `[::]` name every address of this machine and none that can be dialled.
pub(crate) fn is_unspecified(address: &str) -> bool {
    let parsed = address.parse::<std::net::SocketAddr>();
    parsed.is_ok_and(|address| address.ip().is_unspecified())
}

/// Warns if other machines can connect to `listen` without authentication.
pub(crate) fn warn_if_open(listen: &str) {
    let parsed = listen.parse::<std::net::SocketAddr>();
    let is_local =
        parsed.is_ok_and(|address| address.ip().is_loopback()) || listen.starts_with("localhost:");
    if !is_local && SocketNet.tls_mode() == TlsMode::Off {
        tracing::warn!(
            "listening at {listen}: traffic is not authenticated or encrypted; pass --secret-file (see `polyfs secret new`)"
        );
    }
}
