//! Builds the components of a node, and starts their tasks.
//!
//! A component holds only components that were built before it. The two references that point the other way are weak: from the
//! router to the node, and from the master client to the master service. So a node is dropped once its tasks have ended.

use std::sync::Arc;

use futures::future::BoxFuture;
use polyfs_access::Access;
use polyfs_access::erasure::shards::ShardClient;
use polyfs_net::runtime::Runtime;
use polyfs_net::sessions::Sessions;
use polyfs_net::wire::Reply;
use polyfs_raft::full::FullNodes;
use polyfs_raft::store::Found;
use polyfs_schema::ids::NodeId;
use polyfs_store::wal::Watermark;

use crate::context::Context;
use crate::erasure::context::ErasureContext;
use crate::erasure::health::{SealExchange, ShardReporter};
use crate::erasure::shards::ShardStore;
use crate::erasure::shards::service::ShardService;
use crate::error::NodeError;
use crate::gateway::Gateway;
use crate::group::GroupServices;
use crate::groups::Groups;
use crate::heartbeat::Heartbeats;
use crate::level;
use crate::master::Master;
use crate::master::controller::ControllerDriver;
use crate::master::leader::MasterLeader;
use crate::master::session_ends::SessionEnds;
use crate::master_client::MasterClient;
use crate::node_metrics::NodeMetrics;
use crate::peers::PeerStore;
use crate::quotas::Quotas;
use crate::replicas::checkpoints::Checkpointer;
use crate::replicas::coalesced_heartbeats::CoalescedHeartbeats;
use crate::replicas::directives::Directives;
use crate::replicas::disk_faults::DiskFaults;
use crate::replicas::disk_monitor::DiskMonitor;
use crate::replicas::failure_monitor::FailureMonitor;
use crate::replicas::horizons::HorizonTracker;
use crate::replicas::lifecycle::{Lifecycle, Machines};
use crate::replicas::log_compaction::LogCompactor;
use crate::replicas::log_ends::LogEndPoller;
use crate::replicas::marks::ReplicaMarks;
use crate::replicas::remnant_gc::RemnantGc;
use crate::replicas::replica_gc::ReplicaGc;
use crate::replicas::scrub::Scrubber;
use crate::replicas::splits::Splits;
use crate::replicas::startup::Startup;
use crate::replicas::{database_check, shutdown};
use crate::rollback::Monitor;
use crate::router::Router;
use crate::usage_reporter::UsageReporter;
use crate::write_counts::WriteCounts;

/// The components of a node.
pub(crate) struct Parts<R: Runtime> {
    pub(crate) context: Arc<Context<R>>,
    pub(crate) groups: Arc<Groups<R>>,
    pub(crate) peers: Arc<PeerStore<R>>,
    pub(crate) master_client: Arc<MasterClient<R>>,
    pub(crate) router: Router<R>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) full_nodes: Arc<FullNodes>,
    pub(crate) metrics: Arc<NodeMetrics>,
    pub(crate) quotas: Arc<Quotas>,
    write_counts: Arc<WriteCounts>,
    pub(crate) marks: Arc<ReplicaMarks<R>>,
    pub(crate) rollback: Arc<Monitor<R>>,
    pub(crate) lifecycle: Arc<Lifecycle<R>>,
    pub(crate) gc: Arc<ReplicaGc<R>>,
    pub(crate) faults: Arc<DiskFaults<R>>,
    pub(crate) splits: Arc<Splits<R>>,
    pub(crate) directives: Arc<Directives<R>>,
    pub(crate) shard_store: Arc<ShardStore<R>>,
    pub(crate) seal_exchange: Arc<SealExchange>,
    pub(crate) shard_reporter: Arc<ShardReporter<R>>,
    pub(crate) shards: Arc<ShardService<R>>,
    pub(crate) pulses: Arc<CoalescedHeartbeats<R>>,
    pub(crate) horizons: Arc<HorizonTracker<R>>,
    pub(crate) scrubber: Arc<Scrubber<R>>,
    pub(crate) heartbeats: Arc<Heartbeats<R>>,
    pub(crate) master: Arc<Master<R>>,
}

/// The inputs of [`Parts::new`].
pub(crate) struct Resources<'a, R: Runtime> {
    pub(crate) context: Arc<Context<R>>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) full_nodes: Arc<FullNodes>,
    pub(crate) machines: Machines,
    /// What opening the store has found.
    pub(crate) found: &'a Found,
    pub(crate) watermark: Arc<Watermark<R::Dir>>,
    /// The last batch that recovery found in the log.
    pub(crate) recovered: u64,
}

impl<R: Runtime> Parts<R> {
    /// Builds the components without starting a task. `access` must not keep the node alive.
    pub(crate) fn new(resources: Resources<'_, R>, access: Access<R>) -> Self {
        let Resources {
            context,
            sessions,
            full_nodes,
            machines,
            found,
            watermark,
            recovered,
        } = resources;
        let (metrics, quotas, seal_exchange) = (Arc::default(), Arc::default(), Arc::default());
        let groups = Groups::new(&context);
        let peers = PeerStore::new(&context);
        let master_client = MasterClient::new(&context, &groups);
        let router = Router::with(&context, &groups, &master_client, ShardClient::new(access));
        let write_counts = Arc::default();
        let services = GroupServices {
            write_counts: Arc::clone(&write_counts),
            log: context.replica_context().log.clone(),
            links: context.links().clone(),
            sessions: Arc::clone(&sessions),
            full_nodes: Arc::clone(&full_nodes),
            quotas: Arc::clone(&quotas),
            router: router.clone(),
            fence: Arc::clone(groups.fence()),
            metrics: Arc::clone(&metrics),
        };
        let marks = ReplicaMarks::new(&context, &groups, found);
        let rollback = Monitor::new(&context, &groups, &seal_exchange, watermark, recovered);
        let rollback = Arc::new(rollback);
        let lifecycle = Lifecycle::new(&context, &groups, &marks, &rollback, machines, services);
        let gc = ReplicaGc::new(&context, &groups, &master_client, &lifecycle);
        let faults = DiskFaults::new(&context, &groups, &marks, &rollback, &gc);
        let splits = Splits::new(
            &context,
            &groups,
            &peers,
            &master_client,
            &marks,
            &lifecycle,
            &faults,
        );
        let directives = Directives::new(
            &context,
            &groups,
            &peers,
            &master_client,
            &lifecycle,
            &splits,
        );
        let (runtime, state, log) = (context.runtime(), context.state(), context.log());
        let shard_store = ShardStore::new(runtime.clone(), state.clone(), log.clone());
        let shard_reporter = ShardReporter::new(&context, &groups, &master_client, &seal_exchange);
        let leader = MasterLeader::new(
            &context,
            &groups,
            &master_client,
            &router,
            &sessions,
            &directives,
            &rollback,
        );
        let controller = ControllerDriver::new(&context, &rollback, &shard_reporter, &leader);
        let ends = SessionEnds::new(&leader);
        Self {
            shards: ShardService::new(&context, &groups, &router, &shard_store),
            pulses: CoalescedHeartbeats::new(&context, &groups),
            horizons: HorizonTracker::new(&context, &groups, &master_client),
            scrubber: Scrubber::new(
                &context,
                &groups,
                &marks,
                &shard_store,
                &seal_exchange,
                &master_client,
            ),
            heartbeats: Heartbeats::new(&context, &groups, &peers, &master_client, &marks),
            master: Master::new(&context, &groups, &leader, &controller, &ends),
            context,
            groups,
            peers,
            master_client,
            router,
            sessions,
            full_nodes,
            metrics,
            quotas,
            write_counts,
            marks,
            rollback,
            lifecycle,
            gc,
            faults,
            splits,
            directives,
            shard_store,
            seal_exchange,
            shard_reporter,
        }
    }

    /// Loads the node's records, and opens its replicas.
    pub(crate) async fn open(&self, torn: bool, found: &Found) -> Result<(), NodeError> {
        level::load(&self.context)?;
        self.peers.load()?;
        self.horizons.load()?;
        let startup = Startup::new(
            &self.context,
            &self.marks,
            &self.rollback,
            &self.lifecycle,
            &self.gc,
            &self.faults,
        );
        let opened = startup.open_store(torn, found).await;
        // The next start must also know of a disk failure during this one.
        if opened.is_err()
            && let Some(end) = self.context.health().ended()
        {
            shutdown::halt(&self.context, &self.groups, &end).await;
        }
        opened
    }

    /// Starts the background tasks. Seeded simulations depend on this order.
    pub(crate) fn spawn_tasks(&self) {
        let Self {
            context,
            groups,
            master_client,
            router,
            quotas,
            marks,
            seal_exchange,
            ..
        } = self;
        let runtime = context.runtime();
        self.master.spawn_tasks();
        master_client.set_local(Arc::<Master<R>>::downgrade(&self.master));
        context.spawn(Arc::clone(&self.heartbeats).run());
        let compactor = LogCompactor::new(context, groups, marks, &self.full_nodes);
        runtime.spawn(Checkpointer::new(context).run(compactor, Arc::clone(&self.horizons)));
        let disk_monitor = DiskMonitor::new(context, groups);
        context.spawn(Arc::clone(&disk_monitor).watch_stalls());
        context.spawn(disk_monitor.announce_full());
        context.spawn(database_check::run(Arc::clone(context)));
        runtime.spawn(Arc::clone(&self.faults).run());
        runtime.spawn(Arc::clone(&self.splits).run());
        context.spawn(crate::rollback::pools::run(
            Arc::clone(&self.rollback),
            Arc::clone(master_client),
        ));
        context.spawn(Arc::clone(&self.scrubber).run());
        context.spawn(crate::erasure::scheduler::run(ErasureContext::new(
            context,
            groups,
            router,
            seal_exchange,
        )));
        context.spawn(crate::erasure::shards::collector::run(Arc::clone(
            &self.shards,
        )));
        context.spawn(Arc::clone(&self.pulses).run());
        context.spawn(UsageReporter::new(context, groups, master_client, quotas).run());
        context.spawn(Arc::clone(&self.write_counts).report(
            Arc::clone(context),
            Arc::clone(&self.sessions),
            Arc::clone(master_client),
        ));
        context.spawn(crate::space_reporter::run(
            Arc::clone(context),
            Arc::clone(groups),
            Arc::clone(master_client),
        ));
        context.spawn(crate::replicas::wakeups::watch_load(Arc::clone(context)));
        context.spawn(crate::replicas::wakeups::run(
            Arc::clone(context),
            Arc::clone(groups),
        ));
        context.spawn(LogEndPoller::new(context, groups).run());
        context.spawn(FailureMonitor::new(context, groups, master_client).run());
        context.spawn(RemnantGc::new(context, groups, master_client).run());
    }

    /// A new gateway for the calls of tokens.
    pub(crate) fn gateway(&self) -> Arc<Gateway<R>> {
        Gateway::new(
            &self.context,
            &self.groups,
            &self.master_client,
            &self.sessions,
            &self.metrics,
            &self.shards,
            &self.master,
        )
    }

    /// Reports on the node's clock and disk, and on its links to the nodes in `probe`.
    pub(crate) fn diagnose(&self, probe: Vec<NodeId>) -> BoxFuture<'static, Reply> {
        Box::pin(crate::diagnosis::respond(
            Arc::clone(&self.context),
            Arc::clone(self.master.leader()),
            probe,
        ))
    }

    /// Another master service on the same components.
    pub(crate) fn new_master(&self) -> Arc<Master<R>> {
        let Self {
            context,
            groups,
            master_client,
            router,
            sessions,
            rollback,
            directives,
            shard_reporter,
            ..
        } = self;
        let leader = MasterLeader::new(
            context,
            groups,
            master_client,
            router,
            sessions,
            directives,
            rollback,
        );
        let controller = ControllerDriver::new(context, rollback, shard_reporter, &leader);
        let ends = SessionEnds::new(&leader);
        Master::new(context, groups, &leader, &controller, &ends)
    }
}
