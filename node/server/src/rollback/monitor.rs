//! Drives [`polyfs_replication::rollback`]: exchanges log positions and alerts with peers, saves the ledger, and holds this node's
//! replicas back after a rollback.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft_rt::AsyncRuntime as _;
use parking_lot::Mutex;
use polyfs_master::controller::health::Verdict;
use polyfs_net::conn::Conn;
use polyfs_net::log_event::LogEvent;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Message, Reply};
use polyfs_raft::replica::Replica;
use polyfs_raft::store::WATERMARK;
use polyfs_raft::wakeups::WakeReason;
use polyfs_replication::history::CommittedHistory;
use polyfs_replication::rollback;
use polyfs_replication::rollback::RollbackMonitor;
use polyfs_schema::ids::{GroupId, NodeId, ReplicaId, VolumeId};
use polyfs_schema::limits::{RAFT_HEARTBEAT, REQUEST_DEADLINE};
pub use polyfs_schema::rollback::PositionReport;
use polyfs_schema::stored::Stored as _;
use polyfs_schema::time::Instant;
use polyfs_schema::typed_reasons::TypedStatus;
use polyfs_store::state::StoreError;
use polyfs_store::wal::Watermark;

use super::{Alerts, Ledger, LogPosition};
use crate::context::Context;
use crate::erasure::health::SealExchange;
use crate::error::NodeError;
use crate::groups::Groups;

const SAVE_EVERY: Duration = Duration::from_millis(500);
/// The name of the record that stores [`RollbackMonitor::has_pending_rollback`] as one byte.
const PENDING_ROLLBACK: &str = "pending rollback";
/// The name of the record that stores [`RollbackMonitor::master_history`].
const MASTER_HISTORY: &str = "master history";

/// The volume whose pool a replica belongs to.
pub(super) fn pool_of<R: Runtime>(replica: &Replica<R>) -> Option<VolumeId> {
    replica.state().descriptor()?.places.pool()
}

/// A region's descriptor can be unknown until it has installed a snapshot.
fn may_be_pooled<R: Runtime>(replica: &Replica<R>) -> bool {
    replica.group() != GroupId::MASTER
        && !replica.id().is_witness()
        && replica
            .state()
            .descriptor()
            .is_none_or(|it| it.places.pool().is_some())
}

/// The monitor of one node.
pub(crate) struct Monitor<R: Runtime> {
    pub(super) context: Arc<Context<R>>,
    pub(super) groups: Arc<Groups<R>>,
    seal_exchange: Arc<SealExchange>,
    watermark: Arc<Watermark<R::Dir>>,
    /// The last batch of the previous run.
    recovered: u64,
    state: Mutex<RollbackMonitor>,
    /// Keeps an older state from being written after a newer one.
    saving: futures::lock::Mutex<()>,
}

impl<R: Runtime> Monitor<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        seal_exchange: &Arc<SealExchange>,
        watermark: Arc<Watermark<R::Dir>>,
        recovered: u64,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            seal_exchange: Arc::clone(seal_exchange),
            watermark,
            recovered,
            state: Mutex::default(),
            saving: futures::lock::Mutex::new(()),
        }
    }

    /// To be called when the replicas are open, before the node talks to peers.
    pub(crate) fn start(self: &Arc<Self>, lost_tail: bool) -> Result<(), NodeError> {
        let mut state = self.state.lock();
        if let Some(mut ledger) = self.stored_ledger()? {
            // Without a valid note, the positions are only older.
            let note = self.context.log().node_note();
            if let Some(Ok(later)) = note.as_deref().map(Ledger::decode) {
                ledger.advance_peers(&later);
            }
            state.restore(ledger);
        }
        if let Some(bytes) = self.context.read_record(MASTER_HISTORY)? {
            state.observe_master(CommittedHistory::from_stored(&bytes).map_err(StoreError::from)?);
        }
        if self.read_pending_rollback()? {
            state.restore_pending_rollback();
        }
        self.begin_run(&mut state, lost_tail);
        drop(state);
        // A replica may already be closing when a peer reveals a rollback.
        self.require_confirmation();
        let (saver, poller) = (Arc::clone(self), Arc::clone(self));
        self.context
            .runtime()
            .spawn(async move { saver.save_often().await });
        self.context
            .runtime()
            .spawn(async move { poller.poll_often().await });
        Ok(())
    }

    fn stored_ledger(&self) -> Result<Option<Ledger>, NodeError> {
        let bytes = self.context.read_record(Ledger::NAME)?;
        let ledger = bytes.as_deref().map(Ledger::decode).transpose();
        Ok(ledger.map_err(StoreError::from)?)
    }

    fn read_pending_rollback(&self) -> Result<bool, NodeError> {
        let record = self.context.read_record(PENDING_ROLLBACK)?;
        Ok(record.is_some_and(|it| it.first() == Some(&1)))
    }

    /// The ledger, the master's history, and whether a rollback is pending.
    fn durable_state(&self) -> (Ledger, Option<CommittedHistory>, bool) {
        let state = self.state.lock();
        (
            state.ledger().clone(),
            state.master_history().cloned(),
            state.has_pending_rollback(),
        )
    }

    fn sequence(&self) -> u64 {
        self.watermark
            .get()
            .map_or(self.recovered, |it| it.sequence)
    }

    fn begin_run(&self, state: &mut RollbackMonitor, hold_all: bool) {
        let (boot, run) = (
            self.context.identity().boot.0,
            self.context.runtime().random(),
        );
        state.begin_run(boot, run, self.sequence());
        for group in self.groups.all() {
            let replica = group.replica();
            if hold_all || state.is_held(replica.group(), replica.id()) {
                state.hold(replica.group(), replica.id());
                replica.hold_back();
                replica.wake_paced(WakeReason::CatchUp);
            }
        }
    }

    pub(crate) fn holds(&self, replica: &Replica<R>) -> bool {
        self.state.lock().is_held(replica.group(), replica.id())
    }

    /// Whether replicas here may hold writes that their groups have lost.
    pub(super) fn suspects_fork(&self) -> bool {
        self.state.lock().suspects_fork()
    }

    /// Protects the current replicas of pools until the master has [confirmed](super::pools) them.
    pub(super) fn require_confirmation(&self) {
        let groups = self.groups.all();
        let pooled = groups
            .iter()
            .map(|it| it.replica())
            .filter(|it| may_be_pooled(it));
        let ids = pooled.map(|it| (it.group(), it.id())).collect();
        self.state.lock().require_confirmation(ids);
    }

    /// Protects the child of a split too, unless its parent is running and confirmed.
    pub(crate) fn note_child(&self, parent: GroupId, child: &Replica<R>) {
        let parent = self.groups.replica(parent);
        if may_be_pooled(child) && parent.is_none_or(|it| self.is_unconfirmed(&it)) {
            self.state
                .lock()
                .require_confirmation([(child.group(), child.id())].into());
        }
    }

    /// The running replicas that wait for confirmation.
    pub(super) fn unconfirmed(&self) -> Vec<Replica<R>> {
        let ids = self.state.lock().unconfirmed().clone();
        ids.into_iter()
            .filter_map(|(group, id)| self.groups.replica(group).filter(|it| it.id() == id))
            .collect()
    }

    pub(super) fn is_unconfirmed(&self, replica: &Replica<R>) -> bool {
        self.state
            .lock()
            .unconfirmed()
            .contains(&(replica.group(), replica.id()))
    }

    pub(super) fn confirm(&self, replica: &Replica<R>) {
        self.state.lock().confirm(replica.group(), replica.id());
    }

    pub(super) fn count_set_aside(&self, count: usize) {
        self.state.lock().count_set_aside(count);
    }

    /// Checks the position that `peer` remembers of this node.
    pub(crate) fn check(&self, peer: NodeId, seen: Option<LogPosition>) -> PositionReport {
        let mut state = self.state.lock();
        let verdict = state.check(seen, self.sequence());
        if verdict == rollback::Verdict::NewLoss {
            tracing::warn!(name: LogEvent::RollbackDetected.name(), %peer, "this node was rolled back: a peer saw it acknowledge writes that it no longer has. Until its replicas catch up, elections need every voter: start all other nodes, or if one is lost, stop this node and run `polyfs recover --data DIR`");
            self.begin_run(&mut state, true);
        }
        state.report(verdict, self.sequence())
    }

    /// Compares the master's history with the last one, before its directives are executed.
    pub(crate) fn observe_master(&self, history: CommittedHistory) {
        let has_forked = self.state.lock().observe_master(history);
        if has_forked {
            tracing::warn!(
                "the master has lost committed entries; a node may have been restored from a snapshot"
            );
            self.reset_verification();
        }
    }

    fn reset_verification(&self) {
        for group in self.groups.all() {
            group.replica().fork_guard().reset_verification();
        }
        self.require_confirmation();
    }

    async fn save_often(&self) {
        let mut saved = None;
        while !self.context.is_stopped() {
            let latest = Some((self.durable_state(), self.watermark.get()));
            if latest != saved {
                match self.save().await {
                    Ok(()) => saved = latest,
                    Err(error) => tracing::info!(%error, "cannot save log positions yet"),
                }
            }
            // A failed log stops the node.
            let _ = self.context.log().flush_node_note();
            self.context.runtime().rest(SAVE_EVERY).await;
        }
    }

    /// Writes the monitor's records. They are durable after the next checkpoint.
    pub(crate) async fn save(&self) -> Result<(), NodeError> {
        let _saving = self.saving.lock().await;
        let (ledger, master_history, is_pending) = self.durable_state();
        if is_pending != self.read_pending_rollback()? {
            self.context
                .write_record(PENDING_ROLLBACK, &[u8::from(is_pending)])
                .await?;
            self.context.checkpoint().await?;
        }
        self.save_ledger(&ledger).await?;
        if let Some(bytes) = master_history.map(|it| it.to_stored())
            && self.context.read_record(MASTER_HISTORY)?.as_ref() != Some(&bytes)
        {
            self.context.write_record(MASTER_HISTORY, &bytes).await?;
        }
        if let Some(batch) = self.watermark.get() {
            let state = self.context.state();
            state.set_node_lazily(WATERMARK, &batch.encode()).await?;
        }
        if !self.state.lock().is_run_durable() {
            self.context.checkpoint().await?;
            self.state.lock().checkpointed(&ledger);
        }
        Ok(())
    }

    /// The peers' positions advance with every write, so they go into the log and cause no checkpoint.
    async fn save_ledger(&self, ledger: &Ledger) -> Result<(), NodeError> {
        let mut stored = self.stored_ledger()?.unwrap_or_default();
        if stored == *ledger {
            return Ok(());
        }
        stored.advance_peers(ledger);
        let bytes = ledger.to_stored();
        if stored != *ledger {
            return self.context.write_record(Ledger::NAME, &bytes).await;
        }
        let (state, note) = (self.context.state(), ledger.of_peers().to_stored());
        self.context.log().set_node_note(note.into());
        Ok(state.set_node_lazily(Ledger::NAME, &bytes).await?)
    }

    async fn poll_often(self: &Arc<Self>) {
        let links = self.context.links();
        while !self.context.is_stopped() {
            self.state
                .lock()
                .retain_held(|group, id| self.stays_held(group, id));
            let alerts = self.own_alerts();
            let broadcasts = self.state.lock().should_broadcast(alerts);
            let conns = links.connections();
            let numbers = Vec::from_iter(conns.iter().map(|(peer, it)| (*peer, it.number())));
            let selected = self.state.lock().select_peers(&numbers, || self.partners());
            for (peer, conn) in conns {
                if broadcasts {
                    // To every peer, since any may become master. A lost one is repeated, or the old one expires.
                    let _ = conn.send(&Message::Alerts(alerts), vec![]);
                }
                if selected.contains(&peer) {
                    self.poll(peer, conn);
                }
            }
            self.context.runtime().rest(RAFT_HEARTBEAT).await;
        }
    }

    /// The nodes with a replica of a group that is awake here.
    fn partners(&self) -> BTreeSet<NodeId> {
        let (links, groups) = (self.context.links(), self.groups.awake_and([]));
        let replicas = groups
            .iter()
            .flat_map(|it| links.replicas_of(it.replica().group()));
        replicas.map(|(_, node)| node).collect()
    }

    /// Asks for a peer's position on a new connection and after writes. An idle cluster sends nothing.
    fn poll(self: &Arc<Self>, peer: NodeId, conn: Arc<Conn>) {
        let poll = self
            .state
            .lock()
            .begin_poll(peer, conn.number(), self.sequence());
        let Some(poll) = poll else {
            return;
        };
        let asker = Arc::clone(self);
        self.context.runtime().spawn(async move {
            let asked = conn.call(Call::CheckPosition(poll.seen), vec![]);
            let reply = R::Async::timeout(asker.context.links().deadline(REQUEST_DEADLINE), asked).await;
            let report = match reply {
                Ok(Ok((Reply::Position(report), _))) => Some(report),
                _ => None,
            };
            if report.as_ref().is_some_and(|it| it.was_rolled_back) {
                tracing::warn!(%peer, "a peer was rolled back and has lost writes that it acknowledged");
                // It may lack shards too, and its absence may have been too short to cause a probe.
                asker.seal_exchange.request_scrub();
                asker.reset_verification();
            }
            // Last, because it replaces the position that showed the rollback.
            asker.state.lock().end_poll(poll, report);
        });
    }

    fn own_alerts(&self) -> Alerts {
        let (now, refused) = (
            self.context.runtime().now().mono,
            self.context.health().last_leader_refusal(),
        );
        self.state.lock().own_alerts(refused, now)
    }

    pub(crate) fn receive_alerts(&self, peer: NodeId, alerts: Alerts, now: Instant) {
        self.state.lock().receive_alerts(peer, alerts, now);
    }

    /// Adds all nodes' alerts to the master's status.
    pub(crate) fn annotate(&self, mut status: TypedStatus) -> TypedStatus {
        let now = self.context.runtime().now().mono;
        self.receive_alerts(self.context.identity().node, self.own_alerts(), now);
        for (node, alerts) in self.state.lock().current_alerts(now) {
            for reason in alerts.reasons(node) {
                status.add_reason(Verdict::Degraded, reason);
            }
        }
        status
    }

    /// Whether a replica is still held. One that already leads a quorum is released: it has no leader to catch up with.
    fn stays_held(&self, group: GroupId, id: ReplicaId) -> bool {
        let Some(replica) = self.groups.replica(group).filter(|it| it.id() == id) else {
            return self.context.is_stopped();
        };
        if replica.is_leader() && replica.hears_majority() {
            replica.let_go();
        }
        replica.is_held_back()
    }
}
