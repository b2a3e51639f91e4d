//! The master's side of snapshots: it answers requests, and drives a snapshot for as long as its sender asks for it.
//!
//! Throughout, `None` means that the caller must retry, usually because this node is not the master.

use std::sync::Arc;
use std::time::Duration;

use polyfs_collections::CompactSort as _;
use polyfs_master::entry::{Entry, Reply};
use polyfs_master::snapshot::CutAction;
use polyfs_master::state::MasterState;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::Message;
use polyfs_schema::ids::{Renewal, SessionId};
use polyfs_schema::master_rpc::MasterReply;
use polyfs_schema::place::Ino;
use polyfs_schema::security::PublicKey;
use polyfs_schema::snapshot::{
    Era, GroupResult, Holder, NewSnapshot, SnapshotEntry, SnapshotError, SnapshotReply,
    SnapshotRequest, VolumeEra,
};

use crate::master::cuts::IfAbsent;
use crate::master::leader::MasterLeader;

/// A create gets `Pending` after this long, well before its sender's timeout.
const RESPOND_WITHIN: Duration = Duration::from_millis(200);
/// The time between checks of a snapshot in progress.
const POLL: Duration = Duration::from_millis(5);

/// The response to a new session.
pub(super) fn opened(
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

pub(super) async fn respond<R: Runtime>(
    master: &Arc<MasterLeader<R>>,
    token: Option<PublicKey>,
    request: SnapshotRequest,
) -> Option<SnapshotReply> {
    let state = master.state()?;
    Some(match request {
        SnapshotRequest::Create(new) => create_one(master, new, IfAbsent::EndSession).await?,
        SnapshotRequest::CreateUnlessAbsent(new) => create_one(master, new, IfAbsent::Fail).await?,
        SnapshotRequest::CreateGroup(all) => create(master, &all, IfAbsent::EndSession).await?,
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
            let named = state.snapshots.table(volume).named(&name);
            let visible = named.filter(|it| token.is_none() || !it.is_internal());
            SnapshotReply::Snapshot(match visible.cloned() {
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
            let actions = master.with_term(|term_state, now| {
                term_state
                    .cuts
                    .ack(now.mono, &*master.state()?, (session, notice, ok))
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
            all.compact_sort_by_key(|it| it.created);
            SnapshotReply::List(all.split_off(all.len().saturating_sub(count.into())))
        }
        SnapshotRequest::Browse { session, name } => {
            let volume = state.sessions.get(&session)?.volume;
            let settings = state.catalog.settings(volume);
            SnapshotReply::Names(
                state
                    .snapshots
                    .table(volume)
                    .browse(settings, name.as_deref()),
            )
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

async fn create_one<R: Runtime>(
    master: &Arc<MasterLeader<R>>,
    new: NewSnapshot,
    if_absent: IfAbsent,
) -> Option<SnapshotReply> {
    Some(match create(master, &[new], if_absent).await? {
        SnapshotReply::Group(Ok(mut all)) => SnapshotReply::Snapshot(Ok(all.pop()?)),
        SnapshotReply::Group(Err(failure)) => SnapshotReply::Snapshot(Err(failure.error)),
        pending => pending,
    })
}

pub(super) async fn create<R: Runtime>(
    master: &Arc<MasterLeader<R>>,
    all: &[NewSnapshot],
    if_absent: IfAbsent,
) -> Option<SnapshotReply> {
    let runtime = master.context.runtime();
    let (deadline, seed) = (runtime.now().mono + RESPOND_WITHIN, runtime.random());
    while runtime.now().mono < deadline {
        // The state is read under the lock, so that no step sees an older one than the step before.
        let actions = master.with_term(|term_state, now| {
            Some(term_state.cuts.poll(
                now.mono,
                &*master.state()?,
                &term_state.volumes,
                (all, if_absent),
                seed,
            ))
        })??;
        if let Some(result) = perform(master, actions) {
            return Some(SnapshotReply::Group(result));
        }
        runtime.sleep(POLL).await;
    }
    Some(SnapshotReply::Pending)
}

/// Carries out a snapshot's actions. Returns its result, if they include it.
fn perform<R: Runtime>(
    master: &Arc<MasterLeader<R>>,
    actions: Vec<CutAction>,
) -> Option<GroupResult> {
    let (mut entries, mut result) = (Vec::new(), None);
    for action in actions {
        match action {
            CutAction::Notify(session, notice) => master.mounts.tell(
                session,
                master.context.identity().node,
                Message::Era { session, notice },
            ),
            CutAction::Propose(entry) => entries.push(Entry::Snapshot(entry)),
            CutAction::Done(done) => result = Some(done),
        }
    }
    if !entries.is_empty() {
        let owned = Arc::clone(master);
        let propose = async move { drop(owned.propose_dated(&entries).await) };
        master.context.runtime().spawn(propose);
    }
    result
}

async fn remove<R: Runtime>(
    master: &MasterLeader<R>,
    id: VolumeEra,
) -> Option<Result<(), SnapshotError>> {
    let mut result = propose(master, SnapshotEntry::Remove(id)).await?;
    if let Err(SnapshotError::InUse { users, .. }) = &mut result {
        let state = master.state()?;
        for holder in &state.snapshots.get(id)?.holders {
            users.push(match *holder {
                Holder::Session(session) => master.with_term(|it, _| {
                    format!("a mount on {}", it.volumes.host(&state, session))
                })?,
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
    master: &MasterLeader<R>,
    entry: SnapshotEntry,
) -> Option<Result<(), SnapshotError>> {
    match master.propose_dated(&[Entry::Snapshot(entry)]).await? {
        Reply::Snapshot(result) => Some(result),
        _ => None,
    }
}
