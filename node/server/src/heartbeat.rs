//! The heartbeats that every node sends to the master twice a second, and their responses.
//!
//! A lost heartbeat is not repeated. Most are [deltas](polyfs_master::heartbeat_deltas), and a response carries the cluster's
//! addresses only if they have changed. The master's controller decides when a node is down.

use core::time::Duration;
use std::collections::BTreeSet;
use std::sync::Arc;

use openraft_rt::{AsyncRuntime as _, Select2};
use polyfs_collections::CompactCollect as _;
use polyfs_master::controller::{NodeReport, SpaceShortage};
use polyfs_master::heartbeat_deltas::DeltaEncoder;
use polyfs_master::peers;
use polyfs_master::status::Vitals;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::Reply;
use polyfs_replication::detector::Detector;
pub use polyfs_schema::heartbeat::{Heard, Heartbeat};
use polyfs_schema::heartbeat_extras::HeartbeatExtras;
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::{FAST_RATE, PAGE_BYTES, RAFT_HEARTBEAT};

use crate::context::Context;
use crate::group::Group;
use crate::groups::Groups;
use crate::level;
use crate::master_client::{MasterClient, REDIRECTS_MAX};
use crate::peers::PeerStore;
use crate::replica_reports::ReplicaReports;
use crate::replicas::marks::ReplicaMarks;

/// The interval between heartbeats.
pub const HEARTBEAT_EVERY: Duration = Duration::from_millis(500);
/// The interval for a node whose replicas are nearly all quiescent. It is well within the 2 s after which a node
/// ignores directives.
const QUIET_HEARTBEAT_EVERY: Duration = Duration::from_millis(1250);
/// The interval while the master of a new cluster waits for the effects of a directive.
const FORMING_HEARTBEAT_EVERY: Duration = Duration::from_millis(40);

/// Sends a node's heartbeats, and handles those that it receives.
pub(crate) struct Heartbeats<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    peers: Arc<PeerStore<R>>,
    master_client: Arc<MasterClient<R>>,
    reports: ReplicaReports<R>,
}

impl<R: Runtime> Heartbeats<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        peers: &Arc<PeerStore<R>>,
        master_client: &Arc<MasterClient<R>>,
        marks: &Arc<ReplicaMarks<R>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            peers: Arc::clone(peers),
            master_client: Arc::clone(master_client),
            reports: ReplicaReports::new(context, groups, marks),
        })
    }

    /// The node's current heartbeat.
    pub(crate) fn heartbeat(&self) -> (Heartbeat, HeartbeatExtras) {
        let reports = self.reports.all();
        let mut extras = self.extras();
        extras.terms = Some(
            reports
                .iter()
                .map(|it| (it.report.replica, it.term))
                .collect(),
        );
        let inodes = reports.iter().filter_map(|it| it.inodes).sum();
        let replicas = reports.into_iter().map(|it| it.report);
        let room = self.context.reported_room();
        // Free space in the data files does not count while the node refuses writes.
        let free = if self.context.is_full() { 0 } else { room.free };
        // A full node without data would otherwise have no capacity, which the master takes for unknown.
        let total = room.total.max(PAGE_BYTES as u64);
        let heartbeat = Heartbeat {
            report: NodeReport {
                node: self.context.identity().node,
                replicas: replicas.compact_collect(),
            },
            vitals: Vitals {
                version: env!("CARGO_PKG_VERSION").into(),
                address: self.context.address(),
                used_bytes: total - free.min(total),
                capacity_bytes: total,
                log_stalled: self.context.is_log_stalled()
                    || self.context.detector().with(Detector::are_syncs_overdue),
                write_time: self.context.log_write_time(),
                inodes,
                boot: self.context.identity().boot,
                levels: self.context.links().gate().known(),
            },
            knows: self.master_client.contact().version(),
        };
        (heartbeat, extras)
    }

    fn extras(&self) -> HeartbeatExtras {
        let uplink = self.context.links().uplink_rate();
        HeartbeatExtras {
            slow_uplink: uplink.filter(|rate| *rate < FAST_RATE),
            shortage: self.shortage(),
            condition: Some(self.context.detector().with(|it, _| it.condition())),
            ..HeartbeatExtras::default()
        }
    }

    /// The replicas that wait for disk space, if there are any.
    fn shortage(&self) -> Option<SpaceShortage> {
        let waiting = self.context.log().groups_waiting_for_space();
        let groups = match self.context.is_full() {
            true => self.groups.all(),
            false => self.groups.awake_and(waiting.iter().copied()),
        };
        let replicas = groups.iter().map(Group::replica);
        let blocked: BTreeSet<_> = replicas
            .filter(|replica| waiting.contains(&replica.group()) || replica.snapshot_lacks_space())
            .map(polyfs_raft::replica::Replica::id)
            .compact_collect();
        (!blocked.is_empty()).then(|| SpaceShortage {
            blocked,
            limit_bytes: self.context.state().data_limit_bytes(),
        })
    }

    /// Handles another node's heartbeat, or redirects it to the master. `None` refuses a delta.
    pub(crate) fn receive(&self, heartbeat: Heartbeat, extras: HeartbeatExtras) -> Option<Heard> {
        let (knows, is_delta) = (heartbeat.knows, extras.is_delta);
        // Only a node that is behind gets a relayed map.
        let version = self.master_client.contact().version();
        let groups = (version > knows).then(|| peers::reported_groups(&heartbeat.report));
        let master = self.master_client.local();
        let heard = master.and_then(|master| master.handle_heartbeat(heartbeat, extras));
        // A relayed map needs all the sender's groups.
        if heard.is_some() || is_delta {
            return heard;
        }
        let relayed = groups.map(|groups| peers::relay(self.peers.get(), version, &groups));
        Some(Heard {
            master: self
                .master_client
                .master_node()
                .filter(|node| *node != self.context.identity().node),
            version: relayed.as_ref().map_or(version, |(_, claimed)| *claimed),
            peers: relayed.map(|(peers, _)| peers),
            move_rate: None,
            is_removed: false,
            level: None,
        })
    }

    /// Sends heartbeats until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut deltas = DeltaEncoder::default();
        while !self.context.is_stopped() {
            let master = self.master_client.master_node();
            self.send(&mut deltas).await;
            let now = self.context.runtime().now().mono;
            if self.master_client.contact().expects_changes(now) {
                self.context.runtime().sleep(FORMING_HEARTBEAT_EVERY).await;
                continue;
            }
            self.pause(master).await;
        }
    }

    /// Waits until the next heartbeat is due. With many groups, only a successor of `master` gets one early.
    async fn pause(&self, master: Option<NodeId>) {
        let runtime = self.context.runtime();
        let began = runtime.now().mono;
        let lull = &self.context.replica_context().lull;
        let least = match lull.is_saturated() || !lull.can_shed_load() {
            // The node has no time to spare, or little to report. It still keeps its contact with the master.
            true => self.groups.scan_interval() * 7 / 4,
            false => self.groups.scan_interval(),
        };
        if !least.is_zero() {
            let woken = R::Async::select2(self.successor_of(master), runtime.rest(least)).await;
            if matches!(woken, Select2::First(())) {
                return;
            }
        }
        let interval = match lull.is_mostly_quiescent() {
            true => QUIET_HEARTBEAT_EVERY,
            false => HEARTBEAT_EVERY,
        };
        let rest = runtime.rest((began + interval).since(runtime.now().mono));
        R::Async::select2(rest, self.master_client.contact().hurried()).await;
    }

    /// Completes when the node knows another master.
    async fn successor_of(&self, master: Option<NodeId>) {
        loop {
            self.context.runtime().rest(RAFT_HEARTBEAT).await;
            let current = self.master_client.master_node();
            if current.is_some() && current != master {
                return;
            }
        }
    }

    async fn send(&self, deltas: &mut DeltaEncoder) {
        let me = self.context.identity().node;
        let mut target = self.master_client.master_node();
        // Each attempt reports on every group.
        let mut attempts = if self.groups.scan_interval().is_zero() {
            REDIRECTS_MAX
        } else {
            2
        };
        while attempts > 0 {
            attempts -= 1;
            let Some(node) = target.or_else(|| self.master_client.guess_master()) else {
                return;
            };
            let (mut heartbeat, mut extras) = self.heartbeat();
            let told = self.context.runtime().now().mono;
            let heard = if node == me {
                self.receive(heartbeat, extras)
            } else {
                deltas.encode(node, &mut heartbeat, &mut extras);
                let is_delta = extras.is_delta;
                let call = extras.into_call(heartbeat);
                let replaced = self.successor_of(self.master_client.master_node());
                match R::Async::select2(self.master_client.ask_node(node, call), replaced).await {
                    Select2::First(Some(Reply::Heard(heard))) => {
                        if heard.master == Some(node) {
                            deltas.record_accepted();
                        }
                        Some(heard)
                    }
                    // The next attempt is complete.
                    Select2::First(Some(Reply::Refused(_))) if is_delta => {
                        attempts += 1;
                        target = Some(node);
                        continue;
                    }
                    Select2::First(_) => None,
                    // The new master reports this node as down until it has a heartbeat.
                    Select2::Second(()) => {
                        target = self.master_client.master_node();
                        continue;
                    }
                }
            };
            let Some(heard) = heard else {
                // The last known master is unreachable, so the next attempt goes to another node.
                self.master_client.contact().set_master(None);
                if target.is_none() {
                    return;
                }
                let known = self.master_client.master_node().filter(|it| *it != node);
                target = known.or_else(|| self.master_client.guess_master());
                continue;
            };
            self.apply_response(&heard).await;
            if heard.master == Some(node) {
                return self.master_client.contact().record_accepted(told);
            }
            target = heard.master;
            if target.is_none() {
                // That node is no longer the master, and knows no other.
                self.master_client.contact().set_master(None);
                target = self.master_client.guess_master();
            }
        }
    }

    async fn apply_response(&self, heard: &Heard) {
        self.master_client.contact().record_removal(heard);
        if let Some(rate) = heard.move_rate {
            self.context.pace().set(rate);
        }
        if heard.master.is_some() {
            self.master_client.contact().set_master(heard.master);
        }
        if let Some(level) = heard.level {
            level::learn(&self.context, level).await;
        }
        let Some(peers) = &heard.peers else { return };
        // Only the master sends a level.
        if heard.level.is_some() && heard.version > self.master_client.contact().version() {
            self.peers.retain_listed(peers);
        }
        match self.peers.learn(peers).await {
            Ok(()) => self.master_client.contact().raise_version(heard.version),
            Err(error) => tracing::warn!(%error, "cannot save the member addresses"),
        }
    }
}
