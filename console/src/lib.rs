//! The HTTP server of a node: health check, metrics and the read-only web console.
//!
//! It knows nothing of clusters: a [`Source`] supplies the data and checks logins. The server has its own thread and caches
//! all responses, so the load on the node does not grow with the number of clients.

mod cache;
mod routes;
mod server;
#[cfg(test)]
mod tests;

use std::pin::Pin;

pub use server::serve;

/// A document that the node produces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// `/healthz`, as plain text.
    Health,
    /// `/metrics`.
    Metrics {
        /// Whether to leave out the rest of the cluster.
        node_only: bool,
        /// Whether the client may see the names of volumes, hosts and paths.
        with_names: bool,
    },
    /// `/api/status`, as JSON.
    Status,
    /// `/api/load`, as JSON.
    Load,
    /// `/api/snapshots`, as JSON.
    Snapshots,
}

/// Resolves to a document, or to the reason why it is unavailable.
pub type Fetch = Pin<Box<dyn Future<Output = Result<String, &'static str>> + Send>>;

/// The node behind the server. Its methods run on the server's thread, and must not block.
pub trait Source: Send + Sync {
    /// Produces a document. At most one fetch of each resource runs at a time.
    fn fetch(&self, resource: Resource) -> Fetch;

    /// Whether a client with this bearer token may see everything.
    fn admits(&self, token: Option<&str>) -> bool;

    /// The media type of [`Resource::Metrics`].
    fn metrics_type(&self) -> &'static str;
}
