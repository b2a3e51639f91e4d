//! Exchanges log positions and alerts with peers, and holds this node's replicas back after a rollback.
//!
//! A held replica's vote counts only if every voter votes, so no leader is elected that lacks what the node has forgotten. The hold
//! has no timeout and survives restarts. It ends when the replica has caught up with a leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft_rt::AsyncRuntime as _;
use parking_lot::Mutex;
use polyfs_master::controller::health::Verdict;
use polyfs_master::status::ClusterStatus;
use polyfs_net::conn::Conn;
use polyfs_net::log_event::LogEvent;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Message, Reply};
use polyfs_raft::replica::Replica;
use polyfs_raft::store::WATERMARK;
use polyfs_schema::ids::{GroupId, NodeId, ReplicaId};
use polyfs_schema::level::Level;
use polyfs_schema::limits::{RAFT_ELECTION_MIN, RAFT_HEARTBEAT, REQUEST_DEADLINE};
pub use polyfs_schema::rollback::PositionReport;
use polyfs_schema::stored::Stored;
use polyfs_schema::time::Instant;
use polyfs_store::state::StoreError;
use polyfs_store::wal::Watermark;

use super::{Alerts, Ledger, LogPosition};
use crate::node::{Node, NodeError};

const SAVE_EVERY: Duration = Duration::from_millis(500);
/// An alert that is not repeated expires after this.
const ALERT_LASTS: Duration = Duration::from_secs(5);

/// The monitor of one node.
pub(crate) struct Monitor<R: Runtime> {
    watermark: Arc<Watermark<R::Dir>>,
    /// The last batch that this process found in the log.
    recovered: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    ledger: Ledger,
    is_run_durable: bool,
    polls: BTreeMap<NodeId, Poll>,
    alerts: BTreeMap<NodeId, (Instant, Alerts)>,
    set_aside: usize,
    saw_rollback: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Poll {
    Running,
    /// With this connection, when this node's own log was at this batch.
    Done(u64, u64),
}

impl<R: Runtime> Monitor<R> {
    pub(crate) fn new(watermark: Arc<Watermark<R::Dir>>, recovered: u64) -> Self {
        Self {
            watermark,
            recovered,
            state: Mutex::default(),
        }
    }

    /// To be called when the replicas are open, before the node talks to peers.
    pub(crate) fn start(&self, node: &Node<R>, lost_tail: bool) -> Result<(), NodeError> {
        let mut state = self.state.lock();
        if let Some(bytes) = node.note(Ledger::NAME)? {
            state.ledger = Ledger::decode(&bytes).map_err(StoreError::from)?;
        }
        self.begin_run(node, &mut state, lost_tail);
        let (saver, poller) = (node.clone(), node.clone());
        node.runtime()
            .spawn(async move { saver.rollback().save_often(&saver).await });
        node.runtime()
            .spawn(async move { poller.rollback().poll_often(&poller).await });
        Ok(())
    }

    fn sequence(&self) -> u64 {
        self.watermark
            .get()
            .map_or(self.recovered, |it| it.sequence)
    }

    fn begin_run(&self, node: &Node<R>, state: &mut State, hold_all: bool) {
        let (boot, run) = (node.identity().boot.0, node.runtime().random());
        state.ledger.begin_run(boot, run, self.sequence());
        state.is_run_durable = false;
        for group in node.groups() {
            let replica = group.replica();
            let key = (replica.group(), replica.id());
            if hold_all || state.ledger.held.contains(&key) {
                state.ledger.held.insert(key);
                replica.hold_back();
                replica.wake(RAFT_ELECTION_MIN);
            }
        }
    }

    pub(crate) fn holds(&self, replica: &Replica<R>) -> bool {
        self.state
            .lock()
            .ledger
            .held
            .contains(&(replica.group(), replica.id()))
    }

    /// Whether replicas here may hold writes that their groups have lost.
    pub(super) fn suspects_fork(&self) -> bool {
        let state = self.state.lock();
        state.saw_rollback || state.set_aside > 0
    }

    pub(super) fn count_set_aside(&self, count: usize) {
        self.state.lock().set_aside = count;
    }

    /// Checks the position that `peer` remembers of this node.
    pub(crate) fn check(
        &self,
        node: &Node<R>,
        peer: NodeId,
        seen: Option<LogPosition>,
    ) -> PositionReport {
        let mut state = self.state.lock();
        let lost = seen.filter(|seen| state.ledger.has_lost(*seen, self.sequence()));
        if lost.is_some_and(|seen| state.ledger.record_loss(seen)) {
            tracing::warn!(name: LogEvent::RollbackDetected.name(), %peer, "this node was rolled back: a peer saw it acknowledge writes that it no longer has. Until its replicas catch up, elections need every voter: start all other nodes, or if one is lost, stop this node and run `polyfs recover`");
            self.begin_run(node, &mut state, true);
        }
        let position = state.ledger.position(self.sequence());
        PositionReport {
            was_rolled_back: lost.is_some(),
            position: position.filter(|_| state.is_run_durable),
        }
    }

    async fn save_often(&self, node: &Node<R>) {
        let mut saved = None;
        while !node.is_stopped() {
            let latest = Some((self.state.lock().ledger.clone(), self.watermark.get()));
            if latest != saved {
                match self.save(node).await {
                    Ok(()) => saved = latest,
                    Err(error) => tracing::info!(%error, "cannot save log positions yet"),
                }
            }
            node.runtime().rest(SAVE_EVERY).await;
        }
    }

    async fn save(&self, node: &Node<R>) -> Result<(), NodeError> {
        let ledger = self.state.lock().ledger.clone();
        node.set_note(Ledger::NAME, &ledger.to_stored()).await?;
        if let Some(batch) = self.watermark.get() {
            node.set_note(WATERMARK, &batch.encode()).await?;
        }
        if !self.state.lock().is_run_durable {
            node.checkpoint().await?;
            let mut state = self.state.lock();
            // Another run may have begun meanwhile.
            state.is_run_durable = state.ledger.position(0) == ledger.position(0);
        }
        Ok(())
    }

    async fn poll_often(&self, node: &Node<R>) {
        let (links, mut previous) = (node.links(), Alerts::default());
        while !node.is_stopped() {
            self.state
                .lock()
                .ledger
                .held
                .retain(|key| stays_held(node, *key));
            let alerts = self.own_alerts(node);
            for peer in links
                .addresses()
                .into_keys()
                .filter(|it| links.reaches(*it))
            {
                let Some(conn) = links.to(peer).filter(|it| it.peer_knows(Level::RESILIENCE))
                else {
                    continue;
                };
                if alerts != previous || alerts != Alerts::default() {
                    // To every peer, since any may become master. A lost one is repeated, or the old one expires.
                    let _ = conn.send(&Message::Alerts(alerts), vec![]);
                }
                self.poll(node, peer, conn);
            }
            previous = alerts;
            node.runtime().rest(RAFT_HEARTBEAT).await;
        }
    }

    /// Asks for a peer's position on a new connection and after writes. An idle cluster sends nothing.
    fn poll(&self, node: &Node<R>, peer: NodeId, conn: Arc<Conn>) {
        let done = Poll::Done(conn.number(), self.sequence());
        let mut state = self.state.lock();
        if state
            .polls
            .get(&peer)
            .is_some_and(|it| [Poll::Running, done].contains(it))
        {
            return;
        }
        state.polls.insert(peer, Poll::Running);
        let (seen, asker) = (state.ledger.peers.get(&peer).copied(), node.clone());
        node.runtime().spawn(async move {
            let asked = conn.call(Call::CheckPosition(seen), vec![]);
            let reply = R::Async::timeout(asker.links().deadline(REQUEST_DEADLINE), asked).await;
            let mut state = asker.rollback().state.lock();
            state.polls.remove(&peer);
            let Ok(Ok((Reply::Position(report), _))) = reply else {
                return;
            };
            if report.was_rolled_back {
                tracing::warn!(%peer, "a peer was rolled back and has lost writes that it acknowledged");
                state.saw_rollback = true;
                for group in asker.groups() {
                    group.replica().fork_guard().reset_verification();
                }
            }
            if let Some(position) = report.position {
                state.ledger.peers.insert(peer, position);
                state.polls.insert(peer, done);
            }
        });
    }

    fn own_alerts(&self, node: &Node<R>) -> Alerts {
        let (now, refused) = (
            node.runtime().now().mono,
            node.health().last_leader_refusal(),
        );
        let state = self.state.lock();
        Alerts {
            held: state.ledger.held.len(),
            set_aside: state.set_aside,
            refuses_leader: refused.is_some_and(|at| now.since(at) < ALERT_LASTS),
        }
    }

    pub(crate) fn receive_alerts(&self, peer: NodeId, alerts: Alerts, now: Instant) {
        self.state.lock().alerts.insert(peer, (now, alerts));
    }

    /// Adds all nodes' alerts to the master's status.
    pub(crate) fn annotate(&self, node: &Node<R>, mut status: ClusterStatus) -> ClusterStatus {
        let now = node.runtime().now().mono;
        self.receive_alerts(node.identity().node, self.own_alerts(node), now);
        let all = &mut self.state.lock().alerts;
        all.retain(|_, (at, _)| now.since(*at) < ALERT_LASTS);
        for reason in all.iter().flat_map(|(node, (_, it))| it.reasons(*node)) {
            status.add_reason(Verdict::Degraded, &reason);
        }
        status
    }
}

/// Whether a replica is still held. One that already leads a quorum is released: it has no leader to catch up with.
fn stays_held<R: Runtime>(node: &Node<R>, (group, id): (GroupId, ReplicaId)) -> bool {
    let Some(replica) = node.replica(group).filter(|it| it.id() == id) else {
        return node.is_stopped();
    };
    if replica.is_leader() && replica.hears_majority() {
        replica.let_go();
    }
    replica.is_held_back()
}
