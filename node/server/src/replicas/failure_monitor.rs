//! Drives the node's [failure detector](polyfs_replication::detector): sends its probes, and gives up the leaderships of an
//! outlier. The master moves those of a node whose disk is only slow.

use std::sync::Arc;
use std::time::Duration;

use polyfs_collections::{CompactSort as _, SortedSet};
use polyfs_net::conn::Conn;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Reply};
use polyfs_raft::failover;
use polyfs_raft::replica::Replica;
use polyfs_replication::detector::{Detector, QUICK_PROBES};
use polyfs_schema::condition::{Condition, Fitness};
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::RAFT_HEARTBEAT;
use polyfs_schema::time::Instant;

use crate::context::Context;
use crate::group::Group;
use crate::groups::Groups;
use crate::legacy;
use crate::master_client::MasterClient;
use crate::replicas::shutdown;

/// A stalled node falls silent after it has had this long to transfer its leaderships.
const TRANSFER_TIME: Duration = Duration::from_millis(400);
/// How often the list of peers is rebuilt.
const PEERS_LIFE: Duration = Duration::from_secs(1);

/// Watches a node's own performance.
pub(crate) struct FailureMonitor<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    master_client: Arc<MasterClient<R>>,
    /// The nodes with a voter of an awake group, in ring order from this one, and when that list expires.
    peers: (Vec<NodeId>, Instant),
    /// Those of them that lead such a group.
    leaders: Vec<NodeId>,
    /// While it is stalled: when it next decides which groups to fall silent in.
    silence_due: Option<Instant>,
    /// When a node that responds late next transfers its leaderships.
    transfers_due: Instant,
    /// The peers whose leaders it is trying to replace.
    unresponsive: Vec<NodeId>,
}

impl<R: Runtime> FailureMonitor<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        master_client: &Arc<MasterClient<R>>,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            master_client: Arc::clone(master_client),
            peers: Default::default(),
            leaders: Vec::new(),
            silence_due: None,
            transfers_due: Instant::default(),
            unresponsive: Vec::new(),
        }
    }

    /// Runs until the node stops, and never waits for the disk.
    pub(crate) async fn run(mut self) {
        let detector = self.context.detector().clone();
        let mut last = Fitness::Healthy;
        while !self.context.is_stopped() {
            match detector.with(Detector::suspects_loss) {
                true => self.context.runtime().sleep(QUICK_PROBES).await,
                false => self.context.runtime().rest(RAFT_HEARTBEAT).await,
            }
            let is_crowded = self.context.replica_context().lull.can_shed_load();
            if detector.with(Detector::is_active) {
                self.send_probes(is_crowded);
            }
            if !is_crowded {
                for node in detector.with(Detector::bad_links) {
                    self.context.links().report_late(node);
                }
                self.replace_unresponsive_leaders();
            }
            let condition = detector.with(|it, now| it.judge(now, is_crowded));
            if condition.fitness != last {
                log_change(last, condition);
                self.master_client.contact().hurry();
            }
            if detector.with(|it, _| it.responds_late()) {
                self.give_up_leaders();
            }
            last = condition.fitness;
            self.yield_if(last == Fitness::Stalled);
        }
    }

    fn other_voters(&self, replica: &Replica<R>) -> impl Iterator<Item = NodeId> {
        let (group, own) = (replica.group(), replica.id());
        let others = replica.state().voters().into_iter();
        let others = others.filter(move |voter| *voter != own);
        others.filter_map(move |voter| self.context.links().node_of(group, voter))
    }

    fn send_probes(&mut self, is_crowded: bool) {
        let (now, me) = (self.context.runtime().now().mono, self.context.identity());
        if now >= self.peers.1 {
            let groups = self.groups.awake_and([]);
            let voters = groups.iter().flat_map(|it| self.other_voters(it.replica()));
            let mut peers = Vec::from_iter(SortedSet::from_iter(voters));
            peers.compact_sort_by_key(|node| node.0.wrapping_sub(me.node.0));
            self.peers = (peers, now + PEERS_LIFE);
            // A crowded node replaces no leader, and could have hundreds to probe.
            let followed = groups.iter().filter(|_| !is_crowded);
            self.leaders = followed
                .filter_map(|it| failover::leader_node(it.replica()))
                .collect();
        }
        let (links, detector) = (self.context.links(), self.context.detector());
        note_uplink(&self.context);
        let (mut peers, mut conns) = (Vec::new(), Vec::new());
        for node in self.peers.0.iter().copied() {
            let Some(conn) = links.to(node) else { continue };
            if let Some(wait) = conn.take_retransmission() {
                detector.with(|it, now| it.note_retransmission(now, node, wait));
            }
            peers.push((node, conn.idle_time()));
            conns.push(conn);
        }
        let due = detector.with(|it, now| it.begin_probes(now, &peers, &self.leaders));
        for ((node, _), conn) in peers.into_iter().zip(conns) {
            if due.contains(&node) {
                self.probe(node, &conn);
            }
        }
    }

    fn probe(&self, node: NodeId, conn: &Arc<Conn>) {
        let call = Call::Probe(self.context.detector().with(Detector::report));
        let link = (Arc::downgrade(&self.context), Arc::downgrade(conn));
        let answer = move |reply, _| {
            let Some(context) = link.0.upgrade() else {
                return;
            };
            let report = match reply {
                Reply::Probe(report) => Some(legacy::peer_report(context.links(), report)),
                _ => None,
            };
            let conn = link.1.upgrade();
            let idle = conn.map_or(Duration::ZERO, |it| it.idle_time());
            note_uplink(&context);
            (context.detector()).with(|it, now| it.probe_ended(now, (node, idle), report));
        };
        conn.ask(call, vec![], Box::new(answer));
    }

    fn replace_unresponsive_leaders(&mut self) {
        let nodes = self.context.detector().with(Detector::unresponsive_peers);
        for node in nodes.iter().filter(|it| !self.unresponsive.contains(it)) {
            for group in self.groups.awake_and([]) {
                failover::on_unresponsive(group.replica(), *node);
            }
        }
        self.unresponsive = nodes;
    }

    /// The master's directives would be as late as its other messages.
    fn give_up_leaders(&mut self) {
        let now = self.context.runtime().now().mono;
        if now >= self.transfers_due {
            self.transfers_due = now + PEERS_LIFE.max(self.groups.scan_interval());
            self.transfer_to(|detector, now, node| {
                (detector.peer(now, node)).is_some_and(|it| it.fitness < Fitness::Slow)
            });
        }
    }

    /// Transfers its leaderships to the accepted nodes, without waiting for the master.
    fn transfer_to(&self, accepts: fn(&mut Detector, Instant, NodeId) -> bool) {
        let (context, groups) = (Arc::clone(&self.context), Arc::clone(&self.groups));
        self.context.spawn(async move {
            let is_better = |node| context.detector().with(|it, now| accepts(it, now, node));
            shutdown::transfer_leaderships_to(&context, &groups, &is_better).await;
        });
    }

    /// A transfer is quick, but may fail and leaves out most quiescent groups. Silence makes the others elect a leader (P2).
    fn yield_if(&mut self, is_stalled: bool) {
        let now = self.context.runtime().now().mono;
        match (is_stalled, self.silence_due) {
            (false, None) => {}
            (false, Some(_)) => {
                self.silence_due = None;
                self.context.log().set_yielding(SortedSet::new());
            }
            (true, None) => {
                self.silence_due = Some(now + TRANSFER_TIME);
                self.transfer_to(Detector::yields_to);
            }
            (true, Some(due)) if now >= due => {
                self.silence_due = Some(now + PEERS_LIFE.max(self.groups.scan_interval()));
                let detector = self.context.detector();
                let is_better = |node| detector.with(|it, now| it.yields_to(now, node));
                let groups = self.groups.all();
                let replicas = groups.iter().map(Group::replica);
                let yielding = replicas.filter(|it| self.other_voters(it).any(is_better));
                let yielding = yielding.map(Replica::group).collect();
                self.context.log().set_yielding(yielding);
            }
            (true, Some(_)) => {}
        }
    }
}

fn note_uplink<R: Runtime>(context: &Context<R>) {
    let now = context.runtime().now().mono;
    let is_full = context.links().uplink().is_slow_and_full(now);
    context.detector().with(|it, _| it.note_uplink(is_full));
}

fn log_change(last: Fitness, condition: Condition) {
    let (fitness, resource, delay) = (condition.fitness, condition.resource, condition.delay);
    if fitness >= Fitness::Slow && last < Fitness::Slow {
        tracing::warn!(
            ?fitness,
            ?resource,
            ?delay,
            "node is much slower than its peers; its leaders are moving away"
        );
    } else {
        tracing::info!(?fitness, ?resource, ?delay, "node's condition has changed");
    }
}
