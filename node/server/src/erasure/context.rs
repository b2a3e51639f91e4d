//! The parts of a node that sealing and repair use.

use std::sync::Arc;

use polyfs_net::runtime::Runtime;

use crate::context::Context;
use crate::erasure::health::SealExchange;
use crate::groups::Groups;
use crate::router::Router;

/// Shared by the scheduler and its regions.
pub(crate) struct ErasureContext<R: Runtime> {
    pub(super) context: Arc<Context<R>>,
    pub(super) groups: Arc<Groups<R>>,
    pub(super) router: Router<R>,
    pub(super) seal_exchange: Arc<SealExchange>,
}

impl<R: Runtime> ErasureContext<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        router: &Router<R>,
        seal_exchange: &Arc<SealExchange>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            router: router.clone(),
            seal_exchange: Arc::clone(seal_exchange),
        })
    }
}
