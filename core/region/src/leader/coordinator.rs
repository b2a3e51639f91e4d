//! Coordinates the transactions whose first key is in this region (P7).
//!
//! This module orders the phases, and handles participants that are slow, busy or unreachable. `apply` checks and executes the
//! steps.
//!
//! ```text
//!  Begin ─► (rename lock ─► ancestors) ─► Prepare at all participants ─► Decide ─► respond ─► Finish ─► Forget
//!    └──────────────── any failure, conflict or timeout ──────────────────► Abort ─► Finish
//! ```
//!
//! A transaction never waits while it holds an intent. A conflict aborts it, and a new attempt with its own ID starts after a
//! random backoff.

use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_collections::{CompactSort as _, SortedMap};
use polyfs_schema::command::{Applied, CommandBody, TxnFailure};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Renewal, SessionId};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::locks::Delegation;
use polyfs_schema::place::{Ino, Place, Places};
use polyfs_schema::request::{Answer, Aside, Header, MetaQuery, MetaReply, Refusal, SlotUse};
use polyfs_schema::time::{Instant, Timestamp};
use polyfs_schema::txn::{Decision, Step, TxnId, TxnReply, TxnRequest};

use super::changes::Change;
use super::env::{Env, NOT_LEADER};
use super::eras::EraGate;
use super::leases::context::LeaseContext;
use super::pending::{Job, Operation};
use super::port::Asker;
use super::transaction::{Stage, Txn, is_lock, is_overdue, prevailing, walks};
use super::view_grants;
use crate::plan::refusal;
use crate::snapshot::era;
use crate::{invalidation, txn as records, volume_boundary};

/// After this many conflicts the client is told to retry.
const ATTEMPTS_MAX: u32 = 8;
/// The longest backoff after the first conflict. It doubles with each further one.
const BACKOFF: Duration = Duration::from_millis(4);
/// Caps the backoff. A pause of a second would add to the election that the transaction has already waited for.
const DOUBLINGS_MAX: u32 = 4;
/// The delay before a decision is sent again if a participant did not acknowledge it.
const RESEND_DELAY: Duration = Duration::from_millis(200);

/// What kept an attempt from beginning. The caller starts to remove it, then calls [`Coordinator::back_off`].
pub(super) enum Obstacle {
    /// An intent of this transaction.
    Transaction(TxnId),
    /// Another client's lease on this directory.
    DirectoryLease(Ino, Delegation),
}

/// The transactions that this leader is running.
#[derive(Debug, Default)]
pub(super) struct Coordinator {
    txns: SortedMap<TxnId, Txn>,
}

impl Coordinator {
    /// Starts a transaction for a client's operation that spans regions.
    pub(super) fn begin(
        &mut self,
        cx: &mut LeaseContext<'_>,
        eras: &EraGate,
        operation: Operation,
    ) -> Result<(), KvError> {
        let asker = operation.asker();
        let mut header = operation.header;
        if operation.joined {
            header.aside.generation = 0;
        }
        let (CommandBody::Meta(op), Some(slot)) = (operation.body, header.slot) else {
            let refusal = Refusal::Unavailable("the operation needs a slot".into());
            cx.env.refuse(asker, refusal);
            return Ok(());
        };
        let txn = self.new_id(cx.env, header.session, slot, op.first_place());
        self.insert(txn, Txn::new(Some(asker), header, Some(op)));
        self.propose_begin(cx, eras, txn, Vec::new())
    }

    pub(super) fn insert(&mut self, txn: TxnId, running: Txn) {
        self.txns.insert(txn, running);
    }

    pub(super) fn is_running(&self, txn: TxnId) -> bool {
        self.txns.contains_key(&txn)
    }

    /// An ID that no earlier attempt had, so that their late messages cannot affect this one.
    fn new_id(&self, env: &Env, session: SessionId, slot: SlotUse, place: Place) -> TxnId {
        let earlier = self
            .txns
            .keys()
            .filter(|txn| txn.session == session && txn.slot == slot && txn.place == place);
        let after = earlier
            .map(|txn| txn.began.next())
            .max()
            .unwrap_or_default();
        TxnId {
            session,
            slot,
            place,
            began: env.now.wall.max(after),
        }
    }

    /// Proposes this region's intents once no other client has a view of their inodes. From then on the intents prevent new
    /// views. `inos` are inodes that they are known to cover beyond those that the current state shows.
    fn propose_begin(
        &mut self,
        cx: &mut LeaseContext<'_>,
        eras: &EraGate,
        txn: TxnId,
        mut inos: Vec<Ino>,
    ) -> Result<(), KvError> {
        let Some(running) = self.txns.get(&txn) else {
            return Ok(());
        };
        let op = running
            .op
            .clone()
            .expect("an attempt that begins has its operation");
        if volume_boundary::volume_of_op(cx.state, &op)?.is_some_and(|it| eras.is_raising(it)) {
            self.back_off(cx.env, txn);
            return Ok(());
        }
        inos.extend(invalidation::by_op(cx.state, &op)?);
        let stage = Stage::Begin;
        cx.propose_change(Change {
            job: Job::Coordinate { txn, stage },
            command: cx
                .env
                .command(&running.header, CommandBody::Begin { txn, op }),
            payload: Bytes::new(),
            inos,
            aside: &running.header.aside,
        });
        Ok(())
    }

    /// Makes a retry the recipient of the transaction in its slot. Returns the former recipient.
    pub(super) fn join(
        &mut self,
        asker: Asker,
        session: SessionId,
        slot: SlotUse,
    ) -> Option<Asker> {
        let is_same = |(txn, running): &(&TxnId, &mut Txn)| {
            txn.session == session && txn.slot == slot && running.asker.is_some()
        };
        let (_, running) = self.txns.iter_mut().find(is_same)?;
        // This leader may have been deposed before the retry was sent, so the response grants no views.
        running.header.aside.generation = 0;
        running.asker.replace(asker)
    }

    pub(super) fn on_applied(
        &mut self,
        cx: &mut LeaseContext<'_>,
        eras: &EraGate,
        txn: TxnId,
        stage: Stage,
        applied: Applied,
    ) -> Result<Option<Obstacle>, KvError> {
        match (stage, applied) {
            (Stage::Begin, Applied::Txn(TxnReply::Prepared)) => {
                self.on_begun(cx.env, cx.state, txn)?;
            }
            (Stage::Begin, Applied::Txn(TxnReply::Conflict(other)) | Applied::Blocked(other)) => {
                return Ok(Some(Obstacle::Transaction(other)));
            }
            (Stage::Begin, Applied::Leased(dir, holder)) => {
                return Ok(Some(Obstacle::DirectoryLease(dir, holder)));
            }
            (Stage::Begin, Applied::Seen(inos)) => self.propose_begin(cx, eras, txn, inos)?,
            (Stage::Begin, Applied::Answer(answer)) => self.end(cx.env, txn, answer),
            (Stage::Decide, applied) => self.on_decided(cx, txn, applied)?,
            (Stage::Forget, _) => drop(self.txns.remove(&txn)),
            (stage, applied) => panic!("stage {stage:?} cannot yield {applied:?}"),
        }
        Ok(None)
    }

    fn on_begun(&mut self, env: &mut Env, state: &dyn KvRead, txn: TxnId) -> Result<(), KvError> {
        let own = env.descriptor.places;
        let Some(record) = records::record(state, &txn)? else {
            // A later leader ended it in the same batch of log entries, and only that leader knows the outcome.
            self.end(env, txn, Answer::Refused(NOT_LEADER));
            return Ok(());
        };
        let Some(running) = self.txns.get_mut(&txn) else {
            return Ok(());
        };
        // Ancestors can change unless the rename lock is held. An attempt that is certain to fail does not take it.
        let op = running
            .op
            .as_ref()
            .filter(|_| record.steps.iter().any(is_lock));
        running.walks = op.map(walks).unwrap_or_default();
        running.era = era::of_steps(state, &record.steps)?;
        running.remote = record.steps;
        running.remote.retain(|step| !own.covers(step.places()));
        let lock = running.remote.iter().filter(|step| is_lock(step));
        let lock: Vec<Step> = lock.cloned().collect();
        if lock.is_empty() {
            self.walk_ancestors(env, txn);
        } else {
            self.prepare(env, txn, Stage::Lock, lock);
        }
        Ok(())
    }

    /// Sends `steps` to the regions that must prepare them.
    fn prepare(&mut self, env: &mut Env, txn: TxnId, stage: Stage, steps: Vec<Step>) {
        let mut by_places: SortedMap<Places, Vec<Step>> = SortedMap::new();
        for step in steps {
            by_places.entry(step.places()).or_default().push(step);
        }
        if let Some(running) = self.txns.get_mut(&txn) {
            running.pending = by_places.len();
        }
        for (places, steps) in by_places {
            let request = match self.txns.get(&txn).and_then(|running| running.era) {
                Some(era) => TxnRequest::PrepareInEra { txn, steps, era },
                None => TxnRequest::Prepare { txn, steps },
            };
            env.send_txn_request(Job::Coordinate { txn, stage }, places, request);
        }
    }

    /// Checks the next ancestor of a directory's destination, or continues with the prepare phase.
    fn walk_ancestors(&mut self, env: &mut Env, txn: TxnId) {
        let Some(running) = self.txns.get_mut(&txn) else {
            return;
        };
        let Some((moving, ancestor)) = running.walks.last().copied() else {
            let steps = running.remote.iter().filter(|step| !is_lock(step));
            let steps: Vec<Step> = steps.cloned().collect();
            if steps.is_empty() {
                return self.decide(env, txn);
            }
            return self.prepare(env, txn, Stage::Prepare, steps);
        };
        if moving == ancestor {
            let (places, op) = (env.descriptor.places, running.op.as_ref());
            if let Some(mut steps) = op.and_then(|op| refusal(places, op, FsError::Invalid)) {
                steps.retain(|step| matches!(step, Step::Refuse { .. }));
                return self.prepare(env, txn, Stage::Prepare, steps);
            }
            running.failure = Some(TxnFailure::Error(FsError::Invalid));
            return self.decide(env, txn);
        }
        let (stage, query) = (Stage::Walk, MetaQuery::GetAttr { ino: ancestor });
        env.send_query(Job::Coordinate { txn, stage }, ancestor.place(), query);
    }

    /// Handles the attributes of an ancestor.
    pub(super) fn on_ancestor(&mut self, env: &mut Env, txn: TxnId, answer: Option<Answer>) {
        let Some(running) = self.txns.get_mut(&txn) else {
            return;
        };
        match answer {
            Some(Answer::Meta(Ok(MetaReply::Inode { attr, .. }))) => {
                let (moving, ancestor) = running.walks.pop().expect("an ancestor was asked for");
                if attr.parent != ancestor {
                    running.walks.push((moving, attr.parent));
                }
                self.walk_ancestors(env, txn);
            }
            Some(Answer::Meta(Err(error))) => {
                running.failure = Some(TxnFailure::Error(error));
                self.decide(env, txn);
            }
            _ => {
                running.failure = Some(TxnFailure::Conflict);
                self.decide(env, txn);
            }
        }
    }

    /// Handles a participant's response, or `None` if it could not be reached.
    pub(super) fn on_participant_reply(
        &mut self,
        env: &mut Env,
        eras: &mut EraGate,
        txn: TxnId,
        stage: Stage,
        answer: Option<TxnReply>,
    ) {
        let Some(running) = self.txns.get_mut(&txn) else {
            return;
        };
        running.pending = running.pending.saturating_sub(1);
        if stage == Stage::Finish {
            running.is_unacknowledged |= answer != Some(TxnReply::Finished);
            // The decision is resent only after all responses are in. Otherwise one participant's second response could be
            // counted for another that has not acknowledged it.
            if running.pending == 0 {
                if running.is_unacknowledged {
                    running.resume_at = Some(env.now.mono + RESEND_DELAY);
                } else {
                    self.forget(env, txn);
                }
            }
            return;
        }
        let failure = match answer {
            Some(TxnReply::Prepared) => None,
            Some(TxnReply::LaterEra(era)) => {
                eras.request(env.now.mono, era);
                Some(TxnFailure::Conflict)
            }
            Some(TxnReply::Failed(error)) => Some(TxnFailure::Error(error)),
            Some(TxnReply::Changed) => Some(TxnFailure::Changed),
            Some(
                TxnReply::Conflict(_)
                | TxnReply::Finished
                | TxnReply::Undecided
                | TxnReply::Decided(_),
            )
            | None => Some(TxnFailure::Conflict),
        };
        running.failure = prevailing(running.failure.take(), failure);
        if running.pending > 0 {
            return;
        }
        if stage == Stage::Lock && running.failure.is_none() {
            self.walk_ancestors(env, txn);
        } else if let Some((next, step)) = running.confirm_not_empty(stage, env.descriptor.places) {
            self.prepare(env, txn, next, vec![step]);
        } else {
            self.decide(env, txn);
        }
    }

    fn decide(&mut self, env: &mut Env, txn: TxnId) {
        let Some(running) = self.txns.get_mut(&txn) else {
            return;
        };
        let failure = running.failure.clone();
        let decision = match &failure {
            None => Decision::Commit(env.time_for(&running.header)),
            Some(_) => Decision::Abort,
        };
        running.decision = Some(decision);
        let body = CommandBody::Decide {
            txn,
            decision,
            failure,
        };
        let (stage, command) = (Stage::Decide, env.command(&running.header, body));
        env.propose(Job::Coordinate { txn, stage }, command, Bytes::new());
    }

    /// The decision is in the log. The client gets its response before the participants are notified.
    fn on_decided(
        &mut self,
        cx: &mut LeaseContext<'_>,
        txn: TxnId,
        applied: Applied,
    ) -> Result<(), KvError> {
        let Some(running) = self.txns.get_mut(&txn) else {
            return Ok(());
        };
        let answer = match applied {
            Applied::Answer(answer) => answer,
            Applied::Txn(TxnReply::Decided(earlier)) => {
                running.decision = Some(earlier);
                Answer::Refused(Refusal::Busy)
            }
            Applied::Txn(_)
            | Applied::Distributed(_)
            | Applied::Blocked(_)
            | Applied::Seen(_)
            | Applied::Leased(..)
            | Applied::Delegated(..) => {
                panic!("a decision yields the client's answer or an earlier decision")
            }
        };
        let is_conflict = running.failure == Some(TxnFailure::Conflict);
        let may_retry = is_conflict && running.op.is_some() && running.attempts < ATTEMPTS_MAX;
        if may_retry && running.asker.is_some() {
            self.start_next_attempt(cx.env, txn);
        } else if let Some(asker) = running.asker.take() {
            let views = match &running.op {
                Some(op) if matches!(answer, Answer::Meta(Ok(_))) => {
                    view_grants::after_change(cx, &running.header, op)?
                }
                Some(_) | None => None,
            };
            cx.env.respond(asker, answer.with_views(views));
        }
        self.send_decision(cx.env, txn);
        Ok(())
    }

    /// Moves the client's request to an attempt with a new ID, which begins after a backoff.
    fn start_next_attempt(&mut self, env: &mut Env, txn: TxnId) {
        let Some(running) = self.txns.get_mut(&txn) else {
            return;
        };
        let attempt = Txn {
            attempts: running.attempts + 1,
            ..Txn::new(
                running.asker.take(),
                running.header.clone(),
                running.op.clone(),
            )
        };
        let next = self.new_id(env, attempt.header.session, txn.slot, txn.place);
        self.insert(next, attempt);
        self.back_off(env, next);
    }

    /// Delays an attempt that holds no intents, or gives up after too many. The delay is random, so that two coordinators do not
    /// collide forever.
    pub(super) fn back_off(&mut self, env: &mut Env, txn: TxnId) {
        let Some(running) = self.txns.get_mut(&txn) else {
            return;
        };
        let doublings = running.attempts.min(DOUBLINGS_MAX);
        let longest = u64::try_from(BACKOFF.as_micros()).unwrap_or(u64::MAX) << doublings;
        let delay = Duration::from_micros(1 + env.random_below(longest));
        running.attempts += 1;
        running.resume_at = Some(env.now.mono + delay);
        if running.attempts > ATTEMPTS_MAX {
            self.end(env, txn, Answer::Refused(Refusal::Busy));
        }
    }

    /// Ends an attempt that needs no further work from this leader.
    fn end(&mut self, env: &mut Env, txn: TxnId, answer: Answer) {
        if let Some(asker) = self.txns.remove(&txn).and_then(|running| running.asker) {
            env.respond(asker, answer);
        }
    }

    fn send_decision(&mut self, env: &mut Env, txn: TxnId) {
        let Some(running) = self.txns.get_mut(&txn) else {
            return;
        };
        let Some(decision) = running.decision else {
            return;
        };
        let mut places: Vec<Places> = running.remote.iter().map(Step::places).collect();
        places.compact_sort();
        places.dedup();
        running.pending = places.len();
        running.is_unacknowledged = false;
        running.resume_at = None;
        if places.is_empty() {
            return self.forget(env, txn);
        }
        for places in places {
            let stage = Stage::Finish;
            let request = TxnRequest::Finish {
                txn,
                decision,
                places,
            };
            env.send_txn_request(Job::Coordinate { txn, stage }, places, request);
        }
    }

    /// Every participant has acknowledged the decision. Only a commit leaves a record to delete.
    fn forget(&mut self, env: &mut Env, txn: TxnId) {
        match self.txns.get(&txn).and_then(|running| running.decision) {
            Some(Decision::Commit(_)) => {
                let stage = Stage::Forget;
                env.propose_own(Job::Coordinate { txn, stage }, CommandBody::Forget { txn });
            }
            Some(Decision::Abort) | None => drop(self.txns.remove(&txn)),
        }
    }

    /// The outcome of a proposal is unknown. If it left a record, the current leader finds it in [`Self::recover`].
    pub(super) fn on_unknown(&mut self, env: &mut Env, txn: TxnId) {
        self.end(env, txn, Answer::Refused(NOT_LEADER));
    }

    pub(super) fn timeout(&self) -> Option<Instant> {
        self.txns
            .values()
            .filter_map(|running| running.resume_at)
            .min()
    }

    /// Continues the transactions whose delay is over.
    pub(super) fn retry(
        &mut self,
        cx: &mut LeaseContext<'_>,
        eras: &EraGate,
    ) -> Result<(), KvError> {
        let now = cx.env.now.mono;
        let due: Vec<TxnId> = self
            .txns
            .iter()
            .filter(|(_, running)| running.resume_at.is_some_and(|at| at <= now))
            .map(|(txn, _)| *txn)
            .collect();
        for txn in due {
            let Some(running) = self.txns.get_mut(&txn) else {
                continue;
            };
            running.resume_at = None;
            if running.decision.is_some() {
                self.send_decision(cx.env, txn);
            } else {
                self.propose_begin(cx, eras, txn, Vec::new())?;
            }
        }
        Ok(())
    }

    /// Adopts the transaction records that this leader is not running: a predecessor's, or its own after a proposal with an
    /// unknown outcome. It finishes the decided ones and aborts the rest.
    pub(super) fn recover(&mut self, env: &mut Env, state: &dyn KvRead) -> Result<(), KvError> {
        let own = env.descriptor.places;
        for record in records::records(state, own)? {
            let txn = record.txn;
            if self.is_running(txn) {
                continue;
            }
            let header = Header {
                group: env.config.group,
                epoch: env.descriptor.epoch,
                session: txn.session,
                renewal: Renewal(0),
                slot: Some(txn.slot),
                seen: Timestamp::default(),
                aside: Aside::default(),
            };
            let mut running = Txn::new(None, header, None);
            running.remote = record.steps;
            running.remote.retain(|step| !own.covers(step.places()));
            running.decision = record.decision;
            running.failure = record.decision.is_none().then_some(TxnFailure::Conflict);
            self.insert(txn, running);
            if record.decision.is_some() {
                self.send_decision(env, txn);
            } else {
                self.decide(env, txn);
            }
        }
        Ok(())
    }

    /// The decision on a transaction of this region, or `None` if it is undecided. One without a record has aborted.
    ///
    /// With `abort_if_overdue`, an overdue transaction aborts as soon as its participants have responded.
    pub(super) fn outcome(
        &mut self,
        cx: &LeaseContext<'_>,
        txn: TxnId,
        abort_if_overdue: bool,
    ) -> Result<Option<Decision>, KvError> {
        let Some(record) = records::record(cx.state, &txn)? else {
            return Ok(Some(Decision::Abort));
        };
        if record.decision.is_none()
            && abort_if_overdue
            && is_overdue(cx.env.now, &txn, cx.env.round_trip)
            && let Some(running) = self.txns.get_mut(&txn)
            && running.decision.is_none()
        {
            running.failure.get_or_insert(TxnFailure::Conflict);
        }
        Ok(record.decision)
    }
}
