//! The master's side of snapshots: it answers requests, and drives a snapshot for as long as its sender asks for it.
//!
//! Throughout, `None` means that the caller must retry, usually because this node is not the master.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use polyfs_master::entry::{Entry, Reply};
use polyfs_master::snapshot::{Cut, CutAction};
use polyfs_master::state::MasterState;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::Message;
use polyfs_schema::ids::{Renewal, SessionId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::master_rpc::MasterReply;
use polyfs_schema::place::Ino;
use polyfs_schema::snapshot::{
    Era, Holder, NewSnapshot, SnapshotEntry, SnapshotError, SnapshotInfo, SnapshotReply,
    SnapshotRequest, VolumeEra,
};
use polyfs_schema::time::Instant;
use polyfs_schema::volume::Phase;

use crate::master::Master;
use crate::volume::service::VolumeView;

/// A create gets `Pending` after this long, well before its sender's timeout.
const RESPOND_WITHIN: Duration = Duration::from_millis(200);
/// The time between checks of a snapshot in progress.
const POLL: Duration = Duration::from_millis(5);
/// A snapshot is dropped when its sender has not asked for this long.
const ABANDONED: Duration = Duration::from_secs(3);

/// The snapshots that one master is taking.
#[derive(Debug, Default)]
pub(crate) struct Cuts {
    /// Each with the time at which its sender last asked.
    running: BTreeMap<VolumeId, (Cut, Instant)>,
    /// Sessions whose mounts have closed them, and so send nothing more.
    closed: BTreeSet<SessionId>,
}

impl Cuts {
    /// A mount has closed its session.
    pub(crate) fn close(&mut self, session: SessionId, state: &MasterState) {
        self.closed.retain(|id| state.sessions.contains_key(id));
        self.closed.insert(session);
    }

    /// Drops abandoned snapshots. Returns the entries that abort them, and those of earlier masters.
    pub(super) fn expire(&mut self, now: Instant, state: &MasterState) -> Vec<SnapshotEntry> {
        self.running
            .retain(|_, (_, asked)| now.since(*asked) < ABANDONED);
        let idle = state
            .snapshots
            .iter()
            .filter(|(volume, _)| !self.running.contains_key(volume));
        idle.filter_map(|(volume, table)| {
            Some(SnapshotEntry::Abort {
                volume,
                attempt: table.attempt?,
            })
        })
        .collect()
    }

    /// Advances the snapshot `new`, unless another of its volume is in progress.
    fn poll(
        &mut self,
        now: Instant,
        state: &MasterState,
        hosts: &VolumeView,
        new: &NewSnapshot,
        seed: u64,
    ) -> Vec<CutAction> {
        if state
            .catalog
            .get(new.volume)
            .is_none_or(|it| it.phase != Phase::Ready)
        {
            return vec![CutAction::Done(Err(SnapshotError::NoVolume))];
        }
        self.running
            .retain(|_, (_, asked)| now.since(*asked) < ABANDONED);
        let (cut, asked) = self
            .running
            .entry(new.volume)
            .or_insert_with(|| (Cut::new(new.clone(), seed, now), now));
        if cut.request() != new {
            return Vec::from_iter(
                state
                    .snapshots
                    .table(new.volume)
                    .outcome(new)
                    .map(CutAction::Done),
            );
        }
        *asked = now;
        let mut actions = cut.step(
            now,
            &state.snapshots,
            &writers(state, new.volume, &self.closed),
        );
        if let Some(CutAction::Done(result)) = actions.last_mut() {
            if let Err(SnapshotError::Unresponsive(late)) = result {
                late.extend(BTreeSet::from_iter(
                    cut.awaited().map(|it| hosts.host(it).to_owned()),
                ));
            }
            self.running.remove(&new.volume);
        }
        actions
    }

    /// Advances a volume's snapshot without its sender, so that a hold does not wait for the sender's link.
    fn step(&mut self, now: Instant, state: &MasterState, volume: VolumeId) -> Vec<CutAction> {
        let writers = writers(state, volume, &self.closed);
        let running = self.running.get_mut(&volume);
        running.map_or_else(Vec::new, |(cut, _)| {
            cut.step(now, &state.snapshots, &writers)
        })
    }
}

/// An expired session counts until every region refuses it, because its mount may still be running.
fn writers(
    state: &MasterState,
    volume: VolumeId,
    closed: &BTreeSet<SessionId>,
) -> BTreeSet<SessionId> {
    let writable = state
        .sessions
        .iter()
        .filter(|(_, it)| it.volume == volume && !it.read_only);
    writable
        .map(|(id, _)| *id)
        .filter(|id| !closed.contains(id))
        .collect()
}

/// The response to a new session.
pub(crate) fn opened(
    state: &MasterState,
    session: SessionId,
    renewal: Renewal,
    root: Ino,
) -> MasterReply {
    if let Some(volume) = state
        .sessions
        .get(&session)
        .filter(|it| !it.read_only)
        .map(|it| it.volume)
    {
        let era = VolumeEra {
            volume,
            era: state.snapshots.table(volume).era_for_new_session(),
        };
        if era.era > Era(0) {
            return MasterReply::OpenedInEra {
                session,
                renewal,
                root,
                era,
            };
        }
    }
    MasterReply::Opened {
        session,
        renewal,
        root,
    }
}

pub(crate) async fn respond<R: Runtime>(
    master: &Arc<Master<R>>,
    request: SnapshotRequest,
) -> Option<SnapshotReply> {
    let state = master.state().filter(|it| it.level >= Level::SNAPSHOTS)?;
    Some(match request {
        SnapshotRequest::Create(new) => create(master, &new).await?,
        SnapshotRequest::List(volume) => SnapshotReply::List(
            state
                .snapshots
                .table(volume)
                .snapshots
                .values()
                .cloned()
                .collect(),
        ),
        SnapshotRequest::Remove(id) => SnapshotReply::Done(remove(master, id).await?),
        SnapshotRequest::Pin(id, holder) => {
            SnapshotReply::Done(propose(master, SnapshotEntry::Pin(id, holder)).await?)
        }
        SnapshotRequest::Mount { session, name } => {
            let volume = state.sessions.get(&session)?.volume;
            SnapshotReply::Snapshot(match state.snapshots.table(volume).named(&name).cloned() {
                Some(found) => propose(
                    master,
                    SnapshotEntry::Pin(found.id, Holder::Session(session)),
                )
                .await?
                .map(|()| found),
                None => Err(SnapshotError::NotFound(name)),
            })
        }
        SnapshotRequest::Ack {
            session,
            notice,
            ok,
        } => {
            let actions = master.steering(|steering, now| {
                let state = master.state()?;
                let volume = state.sessions.get(&session)?.volume;
                steering
                    .cuts
                    .running
                    .get_mut(&volume)?
                    .0
                    .ack(session, notice, ok);
                Some(steering.cuts.step(now.mono, &state, volume))
            })?;
            perform(master, actions.unwrap_or_default());
            SnapshotReply::Done(Ok(()))
        }
        SnapshotRequest::Newest(count) => {
            let mut all: Vec<_> = state
                .snapshots
                .snapshots()
                .filter(|it| !it.is_temporary)
                .cloned()
                .collect();
            all.sort_by_key(|it| it.created);
            SnapshotReply::List(all.split_off(all.len().saturating_sub(count.into())))
        }
        SnapshotRequest::Eras(volume) => {
            let table = state.snapshots.table(volume);
            SnapshotReply::Eras {
                era: table.era,
                floor: table.floor,
            }
        }
    })
}

pub(super) async fn create<R: Runtime>(
    master: &Arc<Master<R>>,
    new: &NewSnapshot,
) -> Option<SnapshotReply> {
    let runtime = master.node.runtime();
    let (deadline, seed) = (runtime.now().mono + RESPOND_WITHIN, runtime.random());
    while runtime.now().mono < deadline {
        // The state is read under the lock, so that no step sees an older one than the step before.
        let actions = master.steering(|steering, now| {
            Some(
                steering
                    .cuts
                    .poll(now.mono, &*master.state()?, &steering.volumes, new, seed),
            )
        })??;
        if let Some(result) = perform(master, actions) {
            return Some(SnapshotReply::Snapshot(result));
        }
        runtime.sleep(POLL).await;
    }
    Some(SnapshotReply::Pending)
}

/// Carries out a snapshot's actions. Returns its result, if they include it.
fn perform<R: Runtime>(
    master: &Arc<Master<R>>,
    actions: Vec<CutAction>,
) -> Option<Result<SnapshotInfo, SnapshotError>> {
    let node = &master.node;
    for action in actions {
        match action {
            CutAction::Notify(session, notice) => node.sessions().tell(
                session,
                node.identity().node,
                Message::Era { session, notice },
            ),
            CutAction::Propose(entry) => {
                let master = Arc::clone(master);
                node.runtime()
                    .spawn(async move { drop(propose(&master, entry).await) });
            }
            CutAction::Done(result) => return Some(result),
        }
    }
    None
}

async fn remove<R: Runtime>(
    master: &Master<R>,
    id: VolumeEra,
) -> Option<Result<(), SnapshotError>> {
    let mut result = propose(master, SnapshotEntry::Remove(id)).await?;
    if let Err(SnapshotError::InUse { users, .. }) = &mut result {
        let state = master.state()?;
        for holder in &state.snapshots.get(id)?.holders {
            users.push(match *holder {
                Holder::Session(session) => {
                    master.steering(|it, _| format!("a mount on {}", it.volumes.host(session)))?
                }
                Holder::Volume(clone) => {
                    format!("the clone {}", state.catalog.get(clone)?.label(clone))
                }
            });
        }
        users.dedup();
    }
    Some(result)
}

pub(super) async fn propose<R: Runtime>(
    master: &Master<R>,
    entry: SnapshotEntry,
) -> Option<Result<(), SnapshotError>> {
    match master.propose_dated(&[Entry::Snapshot(entry)]).await? {
        Reply::Snapshot(result) => Some(result),
        _ => None,
    }
}
