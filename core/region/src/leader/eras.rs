//! Holds back requests from a later era until the region has entered it, and keeps each transaction in one era (P13).

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_schema::command::{Applied, CommandBody};
use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::level::Level;
use polyfs_schema::limits::CLIENT_RETRY;
use polyfs_schema::place::Place;
use polyfs_schema::planted;
use polyfs_schema::request::{Answer, MetaOp, Refusal, Request, RequestBody};
use polyfs_schema::snapshot::{Era, VolumeEra};
use polyfs_schema::time::{Instant, Now};
use polyfs_schema::txn::{TxnReply, TxnRequest};
use polyfs_schema::volume::{VolumeAction, VolumeOp};

use super::port::Asker;
use super::{Job, Leader};
use crate::era;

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
    waiting: Vec<(Asker, Request, Bytes)>,
}

/// One leader's raises in progress.
#[derive(Debug, Default)]
pub(super) struct EraGate {
    raises: BTreeMap<VolumeId, Raise>,
    /// The coordinator's era for each unanswered prepare, unless it is the first.
    pub(super) prepares: BTreeMap<Asker, Era>,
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
}

/// Returns the request, without its stamp, if the region has reached the era that it needs.
pub(super) fn admit(
    leader: &mut Leader,
    now: Now,
    state: &dyn KvRead,
    asker: Asker,
    mut request: Request,
    payload: &Bytes,
) -> Result<Option<Request>, KvError> {
    let snapshot = request
        .body
        .snapshot()
        .filter(|_| !planted!("snapshot_read_raises_no_era"));
    let Some(needed) = request.body.stamp().or(snapshot.map(VolumeEra::next)) else {
        return Ok(Some(request));
    };
    if era::of(state, needed.volume)?.era >= needed.era {
        if let RequestBody::InEra(_, body) = request.body {
            request.body = *body;
        } else if let RequestBody::Txn(TxnRequest::PrepareInEra { .. }) = request.body {
            leader.eras.prepares.insert(asker, needed.era);
        }
        return Ok(Some(request));
    }
    if leader.level < Level::SNAPSHOTS
        || leader.eras.raise(now.mono, needed).waiting.len() >= WAITING_MAX
    {
        leader.refuse(asker, Refusal::Busy);
    } else {
        leader
            .eras
            .raise(now.mono, needed)
            .waiting
            .push((asker, request, payload.clone()));
        drive(leader, now, state)?;
    }
    Ok(None)
}

/// Proposes the raises that no transaction blocks.
pub(super) fn drive(leader: &mut Leader, now: Now, state: &dyn KvRead) -> Result<(), KvError> {
    let is_due = |it: &&mut Raise| it.check_at.is_some_and(|at| at <= now.mono);
    while let Some(raise) = leader.eras.raises.values_mut().find(is_due) {
        let to = raise.to;
        let blocking = era::blocking(state, to)?;
        raise.check_at = blocking.map(|_| now.mono + RECHECK);
        if now.mono.since(raise.since) >= CLIENT_RETRY || leader.level < Level::SNAPSHOTS {
            fail(leader, to.volume, &Refusal::Busy);
        } else if let Some(txn) = blocking {
            if !leader.is_resolving(txn) {
                leader.resolve(now, state, txn)?;
            }
        } else {
            let op = VolumeOp {
                place: Place(leader.descriptor.places.start),
                action: VolumeAction::RaiseEra(to),
            };
            let command = leader.own_command(now, None, CommandBody::Meta(MetaOp::Volume(op)));
            leader.propose(Job::RaiseEra(to.volume), command, Bytes::new());
        }
    }
    Ok(())
}

/// Admits the waiting requests again. If an intent came first, they start another raise.
pub(super) fn applied(
    leader: &mut Leader,
    now: Now,
    state: &dyn KvRead,
    volume: VolumeId,
    applied: &Applied,
) -> Result<(), KvError> {
    if let Applied::Answer(Answer::Refused(refusal)) = applied {
        fail(leader, volume, refusal);
    }
    for (asker, request, payload) in take_waiting(leader, volume) {
        leader.admit(now, state, asker, request, payload)?;
    }
    Ok(())
}

pub(super) fn fail(leader: &mut Leader, volume: VolumeId, refusal: &Refusal) {
    for (asker, ..) in take_waiting(leader, volume) {
        leader.refuse(asker, refusal.clone());
    }
}

fn take_waiting(leader: &mut Leader, volume: VolumeId) -> Vec<(Asker, Request, Bytes)> {
    leader
        .eras
        .raises
        .remove(&volume)
        .map(|it| it.waiting)
        .unwrap_or_default()
}

/// A participant's vote. Its intents now keep its era from rising, so this check cannot race with a raise.
pub(super) fn vote(
    gate: &EraGate,
    state: &dyn KvRead,
    asker: Asker,
    body: &CommandBody,
    reply: TxnReply,
) -> Result<TxnReply, KvError> {
    if let (CommandBody::Prepare { steps, .. }, TxnReply::Prepared) = (body, &reply)
        && let Some(here) = era::of_steps(state, steps)?
        && gate.prepares.get(&asker) != Some(&here.era)
        && !planted!("prepare_ignores_era")
    {
        return Ok(TxnReply::LaterEra(here));
    }
    Ok(reply)
}
