//! The node of this process, as [`Access`](crate::Access) calls it without a connection.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use polyfs_net::conn::Answerer;
use polyfs_net::links::Links;
use polyfs_net::runtime::Runtime;
use polyfs_net::sessions::Sessions;
use polyfs_net::wire::{Members, Reply};
use polyfs_schema::ids::NodeId;
use polyfs_schema::lease::LeaseFrame;
use polyfs_schema::master_rpc::MasterRequest;
use polyfs_schema::request::Request;
use polyfs_schema::shard::ShardRequest;

/// A node in this process. It is used as a trait object, so that clients and tools do not compile the server.
///
/// Each method that takes an `answer` calls it exactly once.
pub trait LocalNode<R: Runtime>: Send + Sync + 'static {
    /// Its runtime.
    fn runtime(&self) -> &R;
    /// Its connections.
    fn links(&self) -> &Links<R>;
    /// Its routes to mounts.
    fn sessions(&self) -> &Arc<Sessions>;
    /// Passes a request to the region that it names.
    fn request(&self, request: Request, payload: Bytes, answer: Answerer);
    /// Passes a mount's lease frame to the regions led here.
    fn renew_leases(&self, frame: &LeaseFrame, answer: Answerer);
    /// Passes a request to the node's master service.
    fn master(&self, request: MasterRequest, answer: Answerer);
    /// Passes a request to the node's shard store.
    fn shard(&self, request: ShardRequest, payload: Bytes, answer: Answerer);
    /// Whether it was stopped.
    fn is_stopped(&self) -> bool;
    /// The members and leaders that it knows.
    fn members(&self) -> Members;
    /// Sends the next heartbeat to the master without delay.
    fn heartbeat_now(&self);
    /// Reports on its clock and disk, and on its links to the nodes in `probe`.
    fn diagnose(&self, probe: Vec<NodeId>) -> BoxFuture<'_, Reply>;
}
