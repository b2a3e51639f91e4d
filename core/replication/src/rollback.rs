//! Detects that this node's data directory went back in time, from the log positions that its peers remember (P1).
//!
//! After a rollback the node's replicas are held back. A held replica's vote counts only if every voter votes, so no leader is
//! elected that lacks what the node has lost. The hold has no timeout and survives restarts. It ends when the replica has caught
//! up with a leader.
//!
//! `sequence` always means the last batch of this node's log that is synced and holds an entry or a vote.

use alloc::collections::BTreeSet;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::{GroupId, NodeId, ReplicaId};
use polyfs_schema::rollback::{Alerts, Ledger, LogPosition, PositionReport};
use polyfs_schema::time::Instant;

use crate::history::CommittedHistory;

/// An alert that is not repeated expires after this.
const ALERT_LIFETIME: Duration = Duration::from_secs(5);
/// A node with more connections polls only some peers in each round.
const FEW_PEERS: usize = 16;
/// So many peers that share no awake group with it are then polled in each round.
const OTHERS_PER_ROUND: usize = 4;

/// Whether this node still has a position that a peer remembers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It has.
    Intact,
    /// It has lost it, and the loss was already known.
    KnownLoss,
    /// It has lost it. The driver must begin a new run and hold back every replica.
    NewLoss,
}

/// A request for a peer's log position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Poll {
    /// The position that the peer reported last, for it to check.
    pub seen: Option<LogPosition>,
    peer: NodeId,
    on_success: PollState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PollState {
    Running,
    Done { connection: u64, sequence: u64 },
}

/// One node's record of its own runs, its peers' positions and everyone's alerts.
#[derive(Debug, Default)]
pub struct RollbackMonitor {
    ledger: Ledger,
    is_run_durable: bool,
    polls: SortedMap<NodeId, PollState>,
    rounds: usize,
    alerts: SortedMap<NodeId, (Instant, Alerts)>,
    last_broadcast: Alerts,
    set_aside: usize,
    saw_rollback: bool,
    master_history: Option<CommittedHistory>,
    unconfirmed: BTreeSet<(GroupId, ReplicaId)>,
}

impl RollbackMonitor {
    /// Takes over the stored ledger, before the first run begins.
    pub fn restore(&mut self, ledger: Ledger) {
        self.ledger = ledger;
    }

    /// The ledger to store.
    #[must_use]
    pub const fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// Begins a run with a random ID: at each start, and after a [`Verdict::NewLoss`].
    pub fn begin_run(&mut self, boot: u64, run: u64, sequence: u64) {
        self.ledger.begin_run(boot, run, sequence);
        self.is_run_durable = false;
    }

    /// Whether the current run has been checkpointed. Until then no position in it is reported: a crash would forget the run,
    /// and look like a rollback.
    #[must_use]
    pub const fn is_run_durable(&self) -> bool {
        self.is_run_durable
    }

    /// Records that `saved`, a copy of the ledger, is durable.
    pub fn checkpointed(&mut self, saved: &Ledger) {
        // Another run may have begun meanwhile.
        self.is_run_durable = self.ledger.position(0) == saved.position(0);
    }

    /// Holds a replica back.
    pub fn hold(&mut self, group: GroupId, replica: ReplicaId) {
        self.ledger.held.insert((group, replica));
    }

    /// Whether a replica is held back.
    #[must_use]
    pub fn is_held(&self, group: GroupId, replica: ReplicaId) -> bool {
        self.ledger.held.contains(&(group, replica))
    }

    /// Releases the replicas for which `stays_held` returns false.
    pub fn retain_held(&mut self, mut stays_held: impl FnMut(GroupId, ReplicaId) -> bool) {
        self.ledger
            .held
            .retain(|(group, replica)| stays_held(*group, *replica));
    }

    /// Checks the position that a peer remembers of this node.
    pub fn check(&mut self, seen: Option<LogPosition>, sequence: u64) -> Verdict {
        match seen.filter(|seen| self.ledger.has_lost(*seen, sequence)) {
            None => Verdict::Intact,
            Some(lost) if self.ledger.record_loss(lost) => Verdict::NewLoss,
            Some(_) => Verdict::KnownLoss,
        }
    }

    /// The response to the peer, after the driver has acted on `verdict`.
    #[must_use]
    pub fn report(&self, verdict: Verdict, sequence: u64) -> PositionReport {
        PositionReport {
            was_rolled_back: verdict != Verdict::Intact,
            position: self
                .ledger
                .position(sequence)
                .filter(|_| self.is_run_durable),
        }
    }

    /// Selects the peers of one round of polls, given the number of each one's connection.
    ///
    /// A large cluster's master is connected to every node. So only new connections and the `partners` in awake groups are
    /// always selected. The others take turns, because they may hold shards or sole replicas.
    pub fn select_peers(
        &mut self,
        connections: &[(NodeId, u64)],
        partners: impl FnOnce() -> BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        let peers = connections.iter().map(|(peer, _)| *peer);
        if connections.len() <= FEW_PEERS {
            return peers.collect();
        }
        let first = self.rounds.wrapping_mul(OTHERS_PER_ROUND) % connections.len();
        self.rounds = self.rounds.wrapping_add(1);
        let mut selected = partners();
        selected.extend(peers.cycle().skip(first).take(OTHERS_PER_ROUND));
        for (peer, number) in connections {
            let last = self.polls.get(peer);
            if !matches!(last, Some(PollState::Done { connection, .. }) if connection == number) {
                selected.insert(*peer);
            }
        }
        selected
    }

    /// Begins a poll on a new connection and after writes. An idle cluster sends nothing.
    pub fn begin_poll(&mut self, peer: NodeId, connection: u64, sequence: u64) -> Option<Poll> {
        let on_success = PollState::Done {
            connection,
            sequence,
        };
        let state = self.polls.get(&peer);
        if state.is_some_and(|it| [PollState::Running, on_success].contains(it)) {
            return None;
        }
        self.polls.insert(peer, PollState::Running);
        let seen = self.ledger.peers.get(&peer).copied();
        Some(Poll {
            seen,
            peer,
            on_success,
        })
    }

    /// Ends a poll with the peer's response, if any. Returns whether the peer was rolled back.
    pub fn end_poll(&mut self, poll: Poll, report: Option<PositionReport>) -> bool {
        self.polls.remove(&poll.peer);
        let Some(report) = report else {
            return false;
        };
        self.saw_rollback |= report.was_rolled_back;
        if let Some(position) = report.position {
            self.ledger.peers.insert(poll.peer, position);
            self.polls.insert(poll.peer, poll.on_success);
        }
        report.was_rolled_back
    }

    /// Records the master's history, as stored or as received with directives. Returns whether the master has lost entries
    /// that it had committed, which shows a rollback even if the restored node is gone.
    pub fn observe_master(&mut self, history: CommittedHistory) -> bool {
        let Some(known) = &mut self.master_history else {
            self.master_history = Some(history);
            return false;
        };
        let has_forked = known.advance(history);
        self.saw_rollback |= has_forked;
        has_forked
    }

    /// The master's history to store, after any [pending rollback](Self::has_pending_rollback).
    #[must_use]
    pub const fn master_history(&self) -> Option<&CommittedHistory> {
        self.master_history.as_ref()
    }

    /// Sets the number of this node's replicas that are set aside.
    pub const fn count_set_aside(&mut self, count: usize) {
        self.set_aside = count;
    }

    /// Whether this node's replicas may hold writes that their groups have lost.
    #[must_use]
    pub const fn suspects_fork(&self) -> bool {
        self.saw_rollback || self.set_aside > 0
    }

    /// Whether a restart must remember a peer's rollback. Store this before the ledger, which no longer shows it.
    #[must_use]
    pub fn has_pending_rollback(&self) -> bool {
        self.saw_rollback && !self.unconfirmed.is_empty()
    }

    /// Takes over a [pending rollback](Self::has_pending_rollback) from before a restart.
    pub const fn restore_pending_rollback(&mut self) {
        self.saw_rollback = true;
    }

    /// Records replicas of pools, at the start and at each sign of a rollback. The master may have forgotten any of them.
    pub fn require_confirmation(&mut self, replicas: BTreeSet<(GroupId, ReplicaId)>) {
        self.unconfirmed.extend(replicas);
    }

    /// The replicas of pools that the master has not listed since then. They are kept if the node [suspects a fork](Self::suspects_fork).
    #[must_use]
    pub const fn unconfirmed(&self) -> &BTreeSet<(GroupId, ReplicaId)> {
        &self.unconfirmed
    }

    /// Records that a replica agrees with its group and the master lists it in the same pool, or that it is set aside or deleted.
    pub fn confirm(&mut self, group: GroupId, replica: ReplicaId) {
        self.unconfirmed.remove(&(group, replica));
    }

    /// This node's alerts. `leader_refused` is when one of its replicas last refused a leader.
    #[must_use]
    pub fn own_alerts(&self, leader_refused: Option<Instant>, now: Instant) -> Alerts {
        Alerts {
            held: self.ledger.held.len(),
            set_aside: self.set_aside,
            refuses_leader: leader_refused.is_some_and(|at| now.since(at) < ALERT_LIFETIME),
        }
    }

    /// Returns whether to send this node's alerts to all peers in this round: while there are any, and once when they end.
    pub fn should_broadcast(&mut self, alerts: Alerts) -> bool {
        let previous = core::mem::replace(&mut self.last_broadcast, alerts);
        alerts != previous || alerts != Alerts::default()
    }

    /// Records a node's alerts.
    pub fn receive_alerts(&mut self, node: NodeId, alerts: Alerts, now: Instant) {
        self.alerts.insert(node, (now, alerts));
    }

    /// The alerts of all nodes that have not expired.
    pub fn current_alerts(&mut self, now: Instant) -> impl Iterator<Item = (NodeId, Alerts)> {
        self.alerts
            .retain(|_, (at, _)| now.since(*at) < ALERT_LIFETIME);
        self.alerts
            .iter()
            .map(|(node, (_, alerts))| (*node, *alerts))
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;
    use crate::rng::Rng;

    const PEER: NodeId = NodeId(2);

    fn started(ledger: Ledger, boot: u64, run: u64, sequence: u64) -> RollbackMonitor {
        let mut monitor = RollbackMonitor::default();
        monitor.restore(ledger);
        monitor.begin_run(boot, run, sequence);
        monitor
    }

    #[test]
    fn a_position_is_reported_only_once_its_run_is_durable() {
        let mut monitor = started(Ledger::default(), 1, 11, 0);
        let earlier = monitor.ledger().clone();
        monitor.begin_run(1, 22, 5);
        monitor.checkpointed(&earlier);
        assert_eq!(monitor.report(Verdict::Intact, 6).position, None);
        monitor.checkpointed(&monitor.ledger().clone());
        assert!(monitor.report(Verdict::Intact, 6).position.is_some());
    }

    #[test]
    fn a_peer_is_polled_again_only_after_a_failure_a_write_or_a_reconnection() {
        let mut monitor = started(Ledger::default(), 1, 11, 0);
        let position = monitor.ledger().position(9);
        let report = PositionReport {
            was_rolled_back: false,
            position,
        };
        let poll = monitor.begin_poll(PEER, 1, 5).unwrap();
        assert_eq!(monitor.begin_poll(PEER, 2, 6), None, "one is running");
        monitor.end_poll(poll, None);
        for (connection, sequence) in [(1, 5), (1, 6), (2, 6)] {
            let poll = monitor.begin_poll(PEER, connection, sequence).unwrap();
            assert!(!monitor.end_poll(poll, Some(report)));
            assert_eq!(monitor.begin_poll(PEER, connection, sequence), None);
        }
    }

    #[test]
    fn a_round_polls_partners_and_new_connections_and_the_others_in_turn() {
        let mut monitor = started(Ledger::default(), 1, 11, 0);
        let report = monitor.ledger().position(9).map(|it| PositionReport {
            was_rolled_back: false,
            position: Some(it),
        });
        let mut round = |connections: &[(NodeId, u64)], sequence| {
            let selected = monitor.select_peers(connections, || [PEER].into());
            for (peer, number) in connections.iter().filter(|it| selected.contains(&it.0)) {
                let poll = monitor.begin_poll(*peer, *number, sequence).unwrap();
                monitor.end_poll(poll, report);
            }
            selected
        };
        let mut connections = Vec::from_iter((0..1000).map(|node| (NodeId(node), 1)));
        assert_eq!(round(&connections, 0).len(), 1000);
        let mut polled = BTreeSet::new();
        for sequence in 1..=250 {
            let selected = round(&connections, sequence);
            assert!(selected.contains(&PEER) && selected.len() <= 5);
            polled.extend(selected);
        }
        assert_eq!(polled.len(), 1000);
        connections[500].1 = 2;
        assert!(round(&connections, 251).contains(&NodeId(500)));
        assert_eq!(round(&connections[..FEW_PEERS], 252).len(), FEW_PEERS);
    }

    #[test]
    fn alerts_are_repeated_cleared_once_and_expire() {
        let (mut monitor, now) = (RollbackMonitor::default(), Instant(0));
        monitor.hold(GroupId(1), ReplicaId(1));
        let held = monitor.own_alerts(None, now);
        monitor.retain_held(|_, _| false);
        let none = monitor.own_alerts(Some(now), now + ALERT_LIFETIME);
        let sent = [none, held, held, none, none].map(|it| monitor.should_broadcast(it));
        assert_eq!(sent, [false, true, true, true, false]);
        monitor.receive_alerts(PEER, held, now);
        assert_eq!(
            monitor.current_alerts(now).collect::<Vec<_>>(),
            [(PEER, held)]
        );
        assert_eq!(monitor.current_alerts(now + ALERT_LIFETIME).count(), 0);
    }

    /// A node's durable state. Each batch has its boot and a unique number, so that a rewritten one differs.
    #[derive(Clone, Default)]
    struct Disk {
        ledger: Ledger,
        boot: u64,
        batches: Vec<(u64, u64)>,
    }

    /// A node writes, checkpoints, crashes and is restored from a backup, while a peer polls it.
    #[test]
    fn lost_batches_are_always_detected_and_restarts_never_look_like_a_rollback() {
        for seed in polyfs_seeds::wanted(0..300) {
            let (mut rng, mut peer) = (Rng::new(seed), RollbackMonitor::default());
            let (mut disk, mut backup) = (Disk::default(), Disk::default());
            let mut node = started(Ledger::default(), 0, 0, 0);
            let (mut acknowledged, mut was_restored) = (Vec::new(), false);
            for step in 1..150 {
                let sequence = disk.batches.len() as u64;
                match rng.below(12) {
                    0..4 => disk.batches.push((disk.boot, step)),
                    4..6 => {
                        disk.ledger = node.ledger().clone();
                        node.checkpointed(&disk.ledger);
                    }
                    6 => backup = disk.clone(),
                    7 => {
                        if rng.one_in(3) {
                            (disk, was_restored) = (backup.clone(), true);
                        }
                        disk.boot += 1;
                        let last_boot = disk.ledger.boot().unwrap_or(u64::MAX);
                        let end = disk.batches.partition_point(|(boot, _)| *boot <= last_boot);
                        node = started(disk.ledger.clone(), disk.boot, step, end as u64);
                    }
                    _ => {
                        let poll = peer.begin_poll(PEER, step, 0).unwrap();
                        let verdict = node.check(poll.seen, sequence);
                        if verdict == Verdict::NewLoss {
                            node.begin_run(disk.boot, step, sequence);
                        }
                        let report = node.report(verdict, sequence);
                        let is_detected = peer.end_poll(poll, Some(report));
                        assert!(
                            is_detected || disk.batches.starts_with(&acknowledged),
                            "seed {seed}: missed"
                        );
                        assert!(!is_detected || was_restored, "seed {seed}: false alarm");
                        if report.position.is_some() {
                            (acknowledged, was_restored) = (disk.batches.clone(), false);
                        }
                    }
                }
            }
        }
    }
}
