//! The master's side of volumes: it answers requests, and finishes creations and purges in the background.
//!
//! Throughout, `None` means that the caller must retry, usually because this node is not the master.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use polyfs_collections::CompactCollect as _;
use polyfs_master::entry::{Entry, Reply};
use polyfs_master::state::{MasterState, retention};
use polyfs_master::volume::{Expiry, Sweep, listing};
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::master_rpc::MasterReply;
use polyfs_schema::pool::PolicyError;
use polyfs_schema::time::Instant;
use polyfs_schema::volume::{
    Phase, VolumeChange, VolumeEntry, VolumeError, VolumeRecord, VolumeReply, VolumeRequest,
    VolumeStats,
};
use polyfs_schema::writer::WriterRefusal;

use super::volume_view::Changed;
use super::{occupants, pools};
use crate::master::leader::MasterLeader;
use crate::master::volume_view::VolumeView;

/// The time between checks for unfinished work.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

fn with_view<R: Runtime, T>(
    master: &MasterLeader<R>,
    read: impl FnOnce(&mut VolumeView, &MasterState, Instant) -> T,
) -> Option<T> {
    let state = master.state()?;
    master.with_term(|term_state, now| {
        term_state.volumes.follow(&state);
        read(&mut term_state.volumes, &state, now.mono)
    })
}

/// Records contact with a session's mount, and its host.
pub(super) fn note_host<R: Runtime>(master: &MasterLeader<R>, session: SessionId, peer: &str) {
    let host = occupants::host_of(master, peer);
    with_view(master, |view, _, now| {
        view.contacts.record(now, session);
        view.retained.remove(&session);
        view.hosts.insert(session, host)
    });
}

/// The response to a refused writer, with the holder's host.
pub(super) fn writer_refused<R: Runtime>(
    master: &MasterLeader<R>,
    mut refusal: WriterRefusal,
) -> Option<MasterReply> {
    if let WriterRefusal::Held { session, host, .. } = &mut refusal {
        *host = with_view(master, |view, state, _| {
            view.known_host(state, *session)
                .unwrap_or_default()
                .to_owned()
        })?;
    }
    Some(MasterReply::WriterRefused(refusal))
}

/// Whether a session's volume is so close to its quota that buffered writes may not fit.
pub(super) fn is_near_quota<R: Runtime>(master: &MasterLeader<R>, session: SessionId) -> bool {
    let is_low = with_view(master, |view, state, now| {
        let volume = state.sessions.get(&session)?.volume;
        let quota = state.catalog.get(volume)?.quota;
        quota.bytes?;
        Some(
            quota.is_low(
                view.ledger
                    .is_settled(now)
                    .then(|| view.ledger.total(volume)),
            ),
        )
    });
    is_low.flatten() == Some(true)
}

pub(super) async fn respond<R: Runtime>(
    master: &Arc<MasterLeader<R>>,
    request: VolumeRequest,
) -> Option<VolumeReply> {
    if master.state()?.level < request.level() {
        return None;
    }
    if !matches!(request, VolumeRequest::Propose(_) | VolumeRequest::Clone(_)) {
        return execute(master, request).await;
    }
    let reply = match pools::resolve(master, request)? {
        Ok(request) => execute(master, request).await?,
        Err(error) => return Some(VolumeReply::Changed(Err(error))),
    };
    // Another request took the last pool meanwhile. The retry may do without one.
    (reply != VolumeReply::Changed(Err(VolumeError::TooManyPools))).then_some(reply)
}

async fn execute<R: Runtime>(
    master: &Arc<MasterLeader<R>>,
    request: VolumeRequest,
) -> Option<VolumeReply> {
    match request {
        VolumeRequest::List => with_view(master, |view, state, now| {
            view.ledger
                .is_settled(now)
                .then(|| view.list(state, &listing::matching(&state.catalog, None)))
        })?,
        VolumeRequest::Find(name) => with_view(master, |view, state, _| {
            view.list(state, &listing::matching(&state.catalog, Some(&name)))
        }),
        VolumeRequest::Page(after) => with_view(master, |view, state, _| {
            view.list(state, &listing::page(&state.catalog, after))
        }),
        VolumeRequest::Claims(after) => Some(VolumeReply::Claims(listing::claims(
            &master.state()?.catalog,
            after,
        ))),
        VolumeRequest::Declarations(after) => {
            let page = listing::declarations(&master.state()?.catalog, after);
            Some(VolumeReply::Declarations(page))
        }
        VolumeRequest::Retained => Some(retained(&*master.state()?)),
        VolumeRequest::Propose(entry) => commit(master, entry).await,
        VolumeRequest::Settings(session) => {
            with_view(master, |_, state, _| settings(state, session))
        }
        // The master service handles a release, because that ends sessions.
        VolumeRequest::Clone(polyfs_schema::clone::CloneEntry::Progress(..))
        | VolumeRequest::Release(..) => None,
        VolumeRequest::Clone(entry) => {
            let Reply::VolumeChanged(result) = master.propose_dated(&[Entry::Clone(entry)]).await?
            else {
                return None;
            };
            start_copiers(master);
            with_view(master, |view, state, _| view.changed(state, result))
        }
        VolumeRequest::Schedules => Some(schedules(&*master.state()?)),
        VolumeRequest::ErasurePolicies => Some(VolumeReply::ErasurePolicies(
            master
                .state()?
                .catalog
                .erasure_policies()
                .cloned()
                .unwrap_or_default(),
        )),
        VolumeRequest::ErasureStatus => {
            super::erasure::status(master).map(VolumeReply::ErasureStatus)
        }
        VolumeRequest::Clones => Some(VolumeReply::Clones(
            master.state()?.catalog.clones().clone(),
        )),
        VolumeRequest::Policies => {
            let state = master.state()?;
            let all = state.catalog.policies().map(|(id, it)| (id, it.clone()));
            Some(VolumeReply::Policies(all.compact_collect()))
        }
        VolumeRequest::Pools => Some(VolumeReply::Pools(master.state()?.pool_list())),
        VolumeRequest::Writers => with_view(master, |view, state, _| view.writers(state)),
        VolumeRequest::LastUses => Some(VolumeReply::LastUses(
            master.state()?.catalog.last_uses().clone(),
        )),
        VolumeRequest::Backups(entry) => {
            let is_accepted = match entry {
                Some(entry) => master.propose(Entry::Backup(entry)).await? == Reply::Done,
                None => true,
            };
            let (state, now) = (master.state()?, master.context.runtime().now().wall);
            let all = is_accepted.then(|| state.catalog.last_backups(now));
            Some(VolumeReply::Backups(all))
        }
        VolumeRequest::ReportSpace(report) => super::space::receive(master, report),
        VolumeRequest::ReportWrites(counts) => master.with_term(|term_state, _| {
            term_state.controller.count_writes(&counts);
            VolumeReply::WritesCounted
        }),
        VolumeRequest::ReportCommits(counts) => master.with_term(|term_state, now| {
            term_state.controller.count_commits(now.mono, &counts);
            VolumeReply::WritesCounted
        }),
        VolumeRequest::Space => super::space::status(master),
        VolumeRequest::SnapshotSpace(volume) => super::space::of_snapshots(master, volume),
        VolumeRequest::SpareSpace(volume) => super::space::spare(master, volume),
        VolumeRequest::Stats { session } => stats(master, session),
        VolumeRequest::Report(report) => with_view(master, |view, state, now| {
            let last = state.header.last_volume;
            VolumeReply::Quotas(view.ledger.report(now, report, &state.catalog, last))
        }),
    }
}

/// Proposes an entry, and activates the volume that it creates.
async fn commit<R: Runtime>(
    master: &Arc<MasterLeader<R>>,
    entry: VolumeEntry,
) -> Option<VolumeReply> {
    let is_change = matches!(entry, VolumeEntry::Change { .. });
    let result = match propose(master, entry).await? {
        // An unfinished clone accepts new options, but only its copier activates it.
        Ok((id, record)) if is_change && master.state()?.catalog.clones().contains_key(&id) => {
            Ok((id, record))
        }
        Ok((id, _)) if !is_change && master.state()?.awaits_encrypted_metadata(id) => {
            Err(VolumeError::Policy(PolicyError::MetadataMoving))
        }
        Ok((id, record)) if record.phase == Phase::Creating => {
            pools::start_pending(master);
            pools::wait(master, id).await?;
            activate(master, id, &record).await?
        }
        result => result,
    };
    with_view(master, |view, state, _| view.changed(state, result))
}

fn settings(state: &MasterState, session: Option<SessionId>) -> VolumeReply {
    let ids = match session {
        Some(session) => Vec::from_iter(state.sessions.get(&session).map(|it| it.volume)),
        None => state.catalog.iter().map(|(id, _)| id).collect(),
    };
    let all = ids.into_iter().map(|id| (id, state.catalog.settings(id)));
    VolumeReply::Settings(all.compact_collect())
}

fn schedules(state: &MasterState) -> VolumeReply {
    let listed = listing::matching(&state.catalog, None).into_iter();
    let all = listed.filter_map(|(id, _)| Some((id, state.catalog.schedules().get(&id)?.clone())));
    VolumeReply::Schedules(all.compact_collect())
}

fn retained(state: &MasterState) -> VolumeReply {
    let ids = state.catalog.iter().map(|(id, _)| id);
    VolumeReply::Retained(
        ids.filter(|id| retention::is_retained(state, *id))
            .compact_collect(),
    )
}

/// Without a quota, `default` shows the whole cluster.
fn stats<R: Runtime>(master: &MasterLeader<R>, session: SessionId) -> Option<VolumeReply> {
    let (cluster, state) = (master.cluster_stats()?, master.state()?);
    let volume = state.sessions.get(&session)?.volume;
    let (pool, shared) = master.with_term(|it, now| {
        let pool = it.controller.pool_free_space(now.mono, &state, volume);
        (pool, it.controller.free_space(now.mono, &state))
    })?;
    let (record, free) = (state.catalog.get(volume)?, pool.unwrap_or(shared));
    let shows_cluster = record.name == polyfs_master::volume::DEFAULT_NAME
        && !record.quota.is_limited()
        && pool.is_none();
    let own = with_view(master, |view, _, now| {
        view.ledger.is_settled(now).then(|| VolumeStats {
            quota: record.quota,
            usage: view.ledger.total(volume),
            cluster_free: free.offered_bytes,
        })
    })?;
    let volume = if shows_cluster { None } else { Some(own?) };
    Some(match volume {
        _ if state.level >= Level::REPLICATED_SPACE => VolumeReply::Statfs {
            volume,
            cluster,
            writable_bytes: free.writable_bytes,
        },
        Some(stats) => VolumeReply::Stats(stats),
        None => VolumeReply::ClusterStats(cluster),
    })
}

async fn propose<R: Runtime>(master: &MasterLeader<R>, entry: VolumeEntry) -> Option<Changed> {
    match master.propose_dated(&[Entry::Volume(entry)]).await? {
        Reply::VolumeChanged(result) => Some(result),
        _ => None,
    }
}

async fn change<R: Runtime>(
    master: &MasterLeader<R>,
    id: VolumeId,
    record: &VolumeRecord,
    change: VolumeChange,
) -> Option<Changed> {
    let revision = record.revision;
    propose(
        master,
        VolumeEntry::Change {
            id,
            revision,
            change,
        },
    )
    .await
}

async fn activate<R: Runtime>(
    master: &MasterLeader<R>,
    id: VolumeId,
    record: &VolumeRecord,
) -> Option<Changed> {
    if master.state()?.catalog.clones().contains_key(&id) {
        return Some(Err(VolumeError::Exists(record.name.clone())));
    }
    if master.state()?.is_pool_pending(id) {
        return None;
    }
    run(master, &mut Sweep::create(id, record.root)).await?;
    change(master, id, record, VolumeChange::Activate).await
}

/// Continues a sweep until it ends or an operation fails.
async fn run<R: Runtime>(master: &MasterLeader<R>, sweep: &mut Sweep) -> Option<()> {
    while let Some(op) = sweep.operation() {
        master.with_term(|_, _| ())?;
        let (reply, held) = master.router.volume_op(op).await?;
        sweep.advance(&reply, held);
    }
    Some(())
}

/// Starts a task for each unfinished clone or pool that has none.
fn start_copiers<R: Runtime>(master: &Arc<MasterLeader<R>>) {
    let Some(state) = master.with_term(|_, _| ()).and(master.state()) else {
        return;
    };
    pools::start_pending(master);
    for (id, clone) in state.catalog.copying() {
        if master.copiers.lock().insert(id) {
            let (owned, origin) = (Arc::clone(master), clone.origin);
            master.context.runtime().spawn(async move {
                super::clone_copier::run(&owned, id, origin).await;
                owned.copiers.lock().remove(&id);
            });
        }
    }
}

/// Finishes interrupted creations, and purges removed volumes. Runs until the node stops.
pub(super) async fn maintain<R: Runtime>(master: Arc<MasterLeader<R>>) {
    let (mut expiry, mut purge) = (Expiry::default(), None);
    let (mut has_cleaner, mut has_scheduler) = (false, false);
    while !master.context.is_stopped() {
        master.context.runtime().rest(CHECK_INTERVAL).await;
        if master.with_term(|_, _| ()).is_some() {
            start_copiers(&master);
            has_cleaner = has_cleaner || super::snapshot_cleanup::start_if_needed(&master);
            has_scheduler = has_scheduler || super::snapshot_schedules::start_if_needed(&master);
            occupants::expire(&master).await;
            maintain_once(&master, &mut expiry, &mut purge).await;
        }
    }
}

async fn maintain_once<R: Runtime>(
    master: &MasterLeader<R>,
    expiry: &mut Expiry,
    purge: &mut Option<(BTreeSet<VolumeId>, Sweep)>,
) -> Option<()> {
    with_view(master, |view, state, _| {
        view.hosts.retain(|id, _| state.sessions.contains_key(id))
    })?;
    let (state, now) = (master.state()?, master.context.runtime().now());
    let mut due = BTreeSet::new();
    for (id, record) in state.catalog.iter() {
        let has_expired = expiry.is_due(now, id, record);
        match record.phase {
            Phase::Creating => drop(activate(master, id, record).await),
            Phase::Removed { .. } if has_expired && !retention::is_retained(&state, id) => {
                drop(change(master, id, record, VolumeChange::Purge).await)
            }
            // Regions that have not entered the newest era would purge held snapshots too.
            Phase::Purging if !state.snapshots.table(id).is_swept() => {}
            // The master forgets a session once every region refuses it.
            Phase::Purging if state.sessions.values().all(|it| it.volume != id) => {
                due.insert(id);
            }
            Phase::Ready | Phase::Removed { .. } | Phase::Purging => {}
        }
    }
    if due.is_empty() {
        return None;
    }
    let accepts_imports = |id: &VolumeId| {
        state
            .catalog
            .clones()
            .get(id)
            .is_some_and(|it| !it.is_copied)
    };
    if purge.is_none() && due.iter().any(accepts_imports) {
        run(
            master,
            &mut Sweep::close_imports(state.catalog.closed_imports(state.header.last_volume)),
        )
        .await?;
    }
    let (_, sweep) = purge.get_or_insert_with(|| (due.clone(), Sweep::purge(&due)));
    run(master, sweep).await?;
    for id in purge.take()?.0 {
        change(master, id, state.catalog.get(id)?, VolumeChange::Forget).await;
    }
    Some(())
}
