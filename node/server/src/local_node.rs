//! Serves the clients and tools in a node's own process.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::future::BoxFuture;
use polyfs_access::LocalNode;
use polyfs_net::conn::Answerer;
use polyfs_net::links::Links;
use polyfs_net::runtime::Runtime;
use polyfs_net::sessions::Sessions;
use polyfs_net::wire::{Members, Refused, Reply};
use polyfs_schema::ids::NodeId;
use polyfs_schema::lease::LeaseFrame;
use polyfs_schema::master_rpc::MasterRequest;
use polyfs_schema::request::Request;
use polyfs_schema::shard::ShardRequest;

use crate::context::Context;
use crate::node::Node;
use crate::parts::Parts;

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
        self.parts.shards.serve(request, payload, answer);
    }

    fn is_stopped(&self) -> bool {
        Self::is_stopped(self)
    }

    fn members(&self) -> Members {
        Self::members(self)
    }

    fn heartbeat_now(&self) {
        self.parts.master_client.contact().hurry();
    }

    fn diagnose(&self, probe: Vec<NodeId>) -> BoxFuture<'_, Reply> {
        self.parts.diagnose(probe)
    }
}

/// The node as its own components reach it. This handle does not keep the node alive.
pub(crate) struct WeakNode<R: Runtime> {
    pub(crate) parts: Weak<Parts<R>>,
    pub(crate) context: Arc<Context<R>>,
    pub(crate) sessions: Arc<Sessions>,
}

impl<R: Runtime> WeakNode<R> {
    fn upgrade(&self) -> Option<Node<R>> {
        Some(Node {
            parts: self.parts.upgrade()?,
        })
    }

    /// Passes `answer` to `call`, or refuses the call if the node is gone.
    fn forward(&self, answer: Answerer, call: impl FnOnce(Node<R>, Answerer)) {
        match self.upgrade() {
            Some(node) => call(node, answer),
            None => answer(Reply::Refused(Refused::Stopping), Bytes::new()),
        }
    }
}

impl<R: Runtime> LocalNode<R> for WeakNode<R> {
    fn runtime(&self) -> &R {
        self.context.runtime()
    }

    fn links(&self) -> &Links<R> {
        self.context.links()
    }

    fn sessions(&self) -> &Arc<Sessions> {
        &self.sessions
    }

    fn request(&self, request: Request, payload: Bytes, answer: Answerer) {
        self.forward(answer, |node, answer| {
            node.request(request, payload, answer)
        });
    }

    fn renew_leases(&self, frame: &LeaseFrame, answer: Answerer) {
        self.forward(answer, |node, answer| node.renew_leases(frame, answer));
    }

    fn master(&self, request: MasterRequest, answer: Answerer) {
        self.forward(answer, |node, answer| node.master(request, answer));
    }

    fn shard(&self, request: ShardRequest, payload: Bytes, answer: Answerer) {
        self.forward(answer, |node, answer| node.shard(request, payload, answer));
    }

    fn is_stopped(&self) -> bool {
        self.context.is_stopped()
    }

    fn members(&self) -> Members {
        let gone = || Members {
            addresses: self.links().addresses(),
            master: None,
            unled: Default::default(),
        };
        self.upgrade().map_or_else(gone, |node| node.members())
    }

    fn heartbeat_now(&self) {
        if let Some(node) = self.upgrade() {
            node.heartbeat_now();
        }
    }

    fn diagnose(&self, probe: Vec<NodeId>) -> BoxFuture<'_, Reply> {
        match self.upgrade() {
            Some(node) => node.parts.diagnose(probe),
            None => Box::pin(std::future::ready(Reply::Refused(Refused::Stopping))),
        }
    }
}
