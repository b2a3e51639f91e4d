//! Holds back requests from a later era until the region has entered it, and keeps each transaction in one era (P13).

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::command::{Applied, CommandBody};
use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::limits::CLIENT_RETRY;
use polyfs_schema::place::Place;
use polyfs_schema::request::{Answer, MetaOp, Refusal, RequestBody};
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::time::Instant;
use polyfs_schema::txn::{TxnId, TxnReply, TxnRequest};
use polyfs_schema::volume::{VolumeAction, VolumeOp};

use super::env::Env;
use super::pending::{Incoming, Job};
use super::port::Asker;
use crate::snapshot::era;

/// The time between checks while transactions block a raise.
const RECHECK: Duration = Duration::from_millis(5);
/// More requests for one raise are refused as busy.
const WAITING_MAX: usize = 256;

#[derive(Debug)]
struct Raise {
    to: VolumeEra,
    since: Instant,
    /// `None` while it is proposed.
    check_at: Option<Instant>,
    waiting: Vec<Incoming>,
}

/// What became of a request at the gate.
pub(super) enum EraCheck {
    /// The region has reached the request's era. Its stamp is removed.
    Passed(Incoming),
    /// It waits for a raise, which the caller drives with [`EraGate::drive`].
    Queued,
    Refused,
}

/// One leader's raises in progress.
#[derive(Debug, Default)]
pub(super) struct EraGate {
    raises: SortedMap<VolumeId, Raise>,
}

impl EraGate {
    /// Starts a raise at the next tick, unless the volume has one in progress.
    pub(super) fn request(&mut self, now: Instant, to: VolumeEra) {
        self.raise(now, to);
    }

    fn raise(&mut self, now: Instant, to: VolumeEra) -> &mut Raise {
        self.raises.entry(to.volume).or_insert(Raise {
            to,
            since: now,
            check_at: Some(now),
            waiting: Vec::new(),
        })
    }

    /// Whether a new transaction of this volume could starve a raise.
    pub(super) fn is_raising(&self, volume: VolumeId) -> bool {
        self.raises.contains_key(&volume)
    }

    pub(super) fn timeout(&self) -> Option<Instant> {
        self.raises.values().filter_map(|it| it.check_at).min()
    }

    pub(super) fn check(
        &mut self,
        env: &mut Env,
        state: &dyn KvRead,
        mut incoming: Incoming,
    ) -> Result<EraCheck, KvError> {
        let body = &incoming.request.body;
        let snapshot = body.snapshot();
        let Some(needed) = body.stamp().or(snapshot.map(VolumeEra::next)) else {
            return Ok(EraCheck::Passed(incoming));
        };
        if era::of(state, needed.volume)?.era >= needed.era {
            if let RequestBody::InEra(_, body) = incoming.request.body {
                incoming.request.body = *body;
            } else if let RequestBody::Txn(TxnRequest::PrepareInEra { .. }) = incoming.request.body
            {
                env.set_prepare_era(incoming.asker, needed.era);
            }
            return Ok(EraCheck::Passed(incoming));
        }
        let now = env.now.mono;
        if self.raise(now, needed).waiting.len() >= WAITING_MAX {
            env.refuse(incoming.asker, Refusal::Busy);
            return Ok(EraCheck::Refused);
        }
        self.raise(now, needed).waiting.push(incoming);
        Ok(EraCheck::Queued)
    }

    /// Proposes the raises that are due, up to the first that a transaction blocks. The caller resolves that transaction and
    /// calls again.
    pub(super) fn drive(
        &mut self,
        env: &mut Env,
        state: &dyn KvRead,
    ) -> Result<Option<TxnId>, KvError> {
        let now = env.now.mono;
        let is_due = |it: &&mut Raise| it.check_at.is_some_and(|at| at <= now);
        while let Some(raise) = self.raises.values_mut().find(is_due) {
            let to = raise.to;
            let blocking = era::blocking(state, to)?;
            raise.check_at = blocking.map(|_| now + RECHECK);
            if now.since(raise.since) >= CLIENT_RETRY {
                self.fail(env, to.volume, &Refusal::Busy);
            } else if blocking.is_some() {
                return Ok(blocking);
            } else {
                let op = VolumeOp {
                    place: Place(env.descriptor.places.start),
                    action: VolumeAction::RaiseEra(to),
                };
                let body = CommandBody::Meta(MetaOp::Volume(op));
                env.propose_own(Job::RaiseEra(to.volume), body);
            }
        }
        Ok(None)
    }

    /// Returns the waiting requests, to be admitted again. If an intent came first, they start another raise.
    pub(super) fn on_applied(
        &mut self,
        env: &mut Env,
        volume: VolumeId,
        applied: &Applied,
    ) -> Vec<Incoming> {
        if let Applied::Answer(Answer::Refused(refusal)) = applied {
            self.fail(env, volume, refusal);
        }
        self.take(volume)
    }

    pub(super) fn fail(&mut self, env: &mut Env, volume: VolumeId, refusal: &Refusal) {
        for incoming in self.take(volume) {
            env.refuse(incoming.asker, refusal.clone());
        }
    }

    fn take(&mut self, volume: VolumeId) -> Vec<Incoming> {
        let raise = self.raises.remove(&volume);
        raise.map(|it| it.waiting).unwrap_or_default()
    }
}

/// A participant's vote. Its intents now keep its era from rising, so this check cannot race with a raise.
pub(super) fn vote(
    env: &Env,
    state: &dyn KvRead,
    asker: Asker,
    body: &CommandBody,
    reply: TxnReply,
) -> Result<TxnReply, KvError> {
    if let (CommandBody::Prepare { steps, .. }, TxnReply::Prepared) = (body, &reply)
        && let Some(here) = era::of_steps(state, steps)?
        && env.prepare_era(asker) != Some(here.era)
    {
        return Ok(TxnReply::LaterEra(here));
    }
    Ok(reply)
}
