//! Serves the clients and tools in a node's own process.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use polyfs_access::LocalNode;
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

use crate::node::Node;
use crate::{diagnosis, shard};

impl<R: Runtime> LocalNode<R> for Node<R> {
    fn runtime(&self) -> &R {
        Self::runtime(self)
    }

    fn links(&self) -> &Links<R> {
        Self::links(self)
    }

    fn sessions(&self) -> &Arc<Sessions> {
        Self::sessions(self)
    }

    fn request(&self, request: Request, payload: Bytes, answer: Answerer) {
        Self::request(self, request, payload, answer);
    }

    fn renew_leases(&self, frame: &LeaseFrame, answer: Answerer) {
        Self::renew_leases(self, frame, answer);
    }

    fn master(&self, request: MasterRequest, answer: Answerer) {
        Self::master(self, request, answer);
    }

    fn shard(&self, request: ShardRequest, payload: Bytes, answer: Answerer) {
        shard::service::serve(self, request, payload, answer);
    }

    fn members(&self) -> Members {
        Self::members(self)
    }

    fn heartbeat_now(&self) {
        self.known().hurry();
    }

    fn diagnose(&self, probe: Vec<NodeId>) -> BoxFuture<'_, Reply> {
        Box::pin(diagnosis::respond(self.clone(), probe))
    }
}
