//! Sends the queue, returns leases, handles responses and recalls, and reports a lost queue.

use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::deferred::{
    AcquiredDir, Change, ChangeResult, DeferredOp, DeferredReply, Stop, TimedChange,
};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::Fence;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{
    Answer, ChunkName, DataOp, MetaOp, MetaQuery, MetaReply, RequestBody, Seen,
};

use super::lease_credits::LeaseCredits;
use super::leases::Leases;
use super::ownership::{self, BACKOFF};
use super::queue::{Entry, inodes_of};
use super::state::{Deferral, Miss};
use super::{ahead, gate};
use crate::content::state::cache::DEFERRED_QUEUE;
use crate::content::state::context::ContentContext;
use crate::content::state::deferred_files;
use crate::diagnosis::IoCause;
use crate::metadata::views::Views;
use crate::notices::LossCause;
use crate::requests::pending::Owner;
use crate::requests::{send, waits};
use crate::timers::Wake;

/// How often idle leases, old buffers and overdue calls are looked for.
const SWEEP_INTERVAL: Duration = Duration::from_millis(50);
/// A lease is returned after this long without a change, because a dead holder blocks others until its session ends.
const IDLE_MAX: Duration = Duration::from_secs(2);
/// The content of an open file enters the queue after this long.
const BUFFER_AGE_MAX: Duration = Duration::from_secs(1);
/// A recalled directory takes the ordinary path for this long.
const RECALL_BACKOFF: Duration = Duration::from_secs(10);
/// All leases are returned when there are more, or when they cover more cached inodes and names.
const LEASES_MAX: usize = 2048;
const ITEMS_MAX: usize = 65_536;
/// The most leases in one release.
const RELEASES_MAX: usize = 64;
/// The most inodes that are remembered as lost.
const LOST_MAX: usize = 8192;

/// Does all work that is due. It runs after every input.
pub(crate) fn drive(layer: &mut Deferral, cx: &mut ContentContext<'_>) {
    if !layer.is_active {
        return;
    }
    let now = cx.env.now.mono;
    if let Some(error) = layer.failure.filter(|_| !layer.queue.has_requests()) {
        discard(layer, cx, LossCause::Rejected(error));
        layer.pause(now);
    }
    if !layer.is_enabled(cx) {
        ownership::close_all(layer, cx);
    }
    layer.turns.settle(layer.queue.committed());
    while let Some(ino) = layer.queue.next_settled() {
        layer.calls.note_commit(ino);
        let is_unsaved = layer.queue.last_of(ino) > 0 || layer.inodes.has_buffer(ino);
        deferred_files::set_unsaved(cx.files, ino, is_unsaved);
    }
    if now >= layer.next_sweep && !layer.is_idle() {
        sweep(layer, cx);
        layer.next_sweep = now + SWEEP_INTERVAL;
        cx.env.timers.set(layer.next_sweep, Wake::Deferred);
    }
    ownership::pass_open_files(layer, cx);
    gate::resume(layer, cx);
    ahead::request(layer, cx);
    send_releases(layer, cx);
    match layer.queue.due().filter(|_| layer.failure.is_none()) {
        Some(due) if now < due => cx.env.timers.set(due, Wake::Deferred),
        Some(_) => {
            let changes = layer.queue.start_batch(cx.regions, now);
            send_batch(layer, cx, changes);
        }
        None => {}
    }
}

pub(super) fn send_batch(layer: &Deferral, cx: &mut ContentContext<'_>, changes: Vec<TimedChange>) {
    let grant = layer.leases.last_grant;
    ownership::submit(cx, DeferredOp::Apply { grant, changes });
}

/// Sends a change that spans regions.
pub(super) fn send_single(cx: &mut ContentContext<'_>, op: MetaOp) {
    let body = RequestBody::MetaOp(op);
    send::submit(
        &mut cx.request_context(),
        Owner::Deferred(0),
        body,
        Bytes::new(),
    );
}

/// Writes a new file's data, if it has any for this chunk.
pub(super) fn upload(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    chunk: ChunkName,
    fence: Fence,
) {
    if let Some(data) = layer.queue.start_upload(chunk, fence) {
        let body = RequestBody::DataOp(DataOp::Write {
            chunk,
            fence,
            offset: 0,
        });
        send::submit(&mut cx.request_context(), Owner::Deferred(0), body, data);
    }
}

fn sweep(layer: &mut Deferral, cx: &mut ContentContext<'_>) {
    let now = cx.env.now.mono;
    for ino in layer.inodes.buffered_by(now - BUFFER_AGE_MAX) {
        ownership::seal(layer, cx, ino);
    }
    if layer.leases.held.len() > LEASES_MAX
        || layer.inodes.count() + layer.leases.name_count() > ITEMS_MAX
    {
        ownership::close_all(layer, cx);
    }
    let is_full = layer.check_space(cx) == Err(Miss::Retry);
    let idle_for = |span: Duration| -> Vec<_> {
        let idle = layer
            .leases
            .held
            .iter()
            .filter(|(_, dir)| now >= dir.last_change + span);
        idle.map(|(bucket, _)| *bucket).collect()
    };
    if !is_full && !idle_for(IDLE_MAX).is_empty() {
        // Those that would soon follow share the log entry.
        for bucket in idle_for(IDLE_MAX * 3 / 4) {
            ownership::close(layer, cx, bucket);
        }
    }
    if now >= layer.leases.spares_used + IDLE_MAX {
        layer.leases.give_back_spares();
    }
    layer.queue.progress = cx
        .requests
        .deferred_progress(cx.regions, cx.env)
        .max(layer.queue.progress);
    for held in core::mem::take(&mut layer.calls.held) {
        if held.after.is_some() || is_full {
            cx.env.deadlines.extend(layer.queue.progress, held.id);
        }
        if cx
            .env
            .deadlines
            .of(held.id)
            .is_some_and(|deadline| deadline <= now)
        {
            let wait = waits::behind_deferral(&cx.request_context());
            cx.env.causes.set(held.id, IoCause::TimedOut(wait));
            gate::fail(layer, cx, held, FsError::Io);
        } else {
            layer.calls.held.push(held);
        }
    }
}

fn send_releases(layer: &mut Deferral, cx: &mut ContentContext<'_>) {
    let committed = layer.queue.committed();
    let mut by_region = SortedMap::<_, Vec<_>>::new();
    for returning in layer.leases.returning.values_mut() {
        let dir = returning.lease.dir;
        if !returning.is_sent
            && returning.after <= committed
            && layer
                .inodes
                .awaiting_lease
                .iter()
                .all(|ino| ino.bucket() != dir.bucket())
        {
            returning.is_sent = true;
            by_region
                .entry(cx.regions.meta_group(dir))
                .or_default()
                .push(returning.lease);
        }
    }
    for leases in by_region
        .values()
        .flat_map(|leases| leases.chunks(RELEASES_MAX))
    {
        ownership::submit(
            cx,
            DeferredOp::Release {
                leases: leases.into(),
            },
        );
    }
}

pub(crate) fn on_recall(layer: &mut Deferral, cx: &mut ContentContext<'_>, dir: Ino, grant: u64) {
    let leases = &mut layer.leases;
    leases.back_off(dir, cx.env.now.mono + RECALL_BACKOFF);
    if leases
        .dir(dir)
        .is_some_and(|held| held.lease.grant == grant)
    {
        ownership::close(layer, cx, dir.bucket());
    } else if let Some(request) = leases
        .acquiring
        .get_mut(&dir)
        .filter(|it| it.grant == grant)
    {
        request.is_cancelled = true;
    } else if leases.spares.iter().any(|spare| spare.dir == dir) {
        leases.give_back_spares();
    } else if leases.reserving != Some(grant) {
        leases.give_back((dir, grant), None, 0);
        if !layer.is_active {
            send_releases(layer, cx);
        }
    }
}

/// Handles the response to a request of this layer. `grant` is the lease under which a lookup was sent.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the layer sends no other requests"
)]
pub(crate) fn on_response(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    grant: u64,
    body: RequestBody,
    answer: Answer,
) {
    let now = cx.env.now.mono;
    let result = match answer {
        Answer::Meta(result) => result,
        Answer::Data(result) => result.map(|_| MetaReply::Done),
        _ => Err(FsError::Io),
    };
    match body {
        RequestBody::MetaOp(MetaOp::Deferred(DeferredOp::Acquire { dir, .. })) => {
            on_acquired(layer, cx, dir, result)
        }
        RequestBody::MetaOp(MetaOp::Deferred(DeferredOp::AcquireAhead { dirs, .. })) => {
            let acquired = match result {
                Ok(MetaReply::Deferred(DeferredReply::AcquiredAhead(acquired))) => acquired,
                _ => Vec::new(),
            };
            ahead::on_response(layer, cx, &dirs, acquired);
        }
        RequestBody::MetaOp(MetaOp::Deferred(DeferredOp::Reserve { .. })) => {
            (layer.leases.reserving, layer.leases.spares_used) = (None, now);
            match result {
                Ok(MetaReply::Deferred(DeferredReply::Reserved(spares))) if !spares.is_empty() => {
                    layer.leases.spares.extend(spares)
                }
                _ => layer.leases.reserve_after = now + BACKOFF,
            }
        }
        RequestBody::MetaOp(MetaOp::Deferred(DeferredOp::Release { leases })) => {
            for lease in leases {
                let key = (lease.dir, lease.grant);
                if let Some(returning) = layer.leases.returning.remove(&key)
                    && let Ok(MetaReply::Deferred(DeferredReply::Released { elsewhere })) = &result
                    && elsewhere.contains(&lease.dir)
                {
                    layer.leases.give_back(key, lease.unused, returning.after);
                }
            }
        }
        RequestBody::MetaOp(_) => on_applied(layer, cx, result),
        RequestBody::MetaQuery(MetaQuery::Lookup { dir, name, .. }) => {
            let seen = match result {
                Ok(MetaReply::Inode { attr, .. }) => Some(Seen {
                    ino: attr.ino,
                    kind: attr.kind,
                }),
                Ok(MetaReply::Elsewhere { seen }) => Some(seen),
                Err(FsError::NotFound) => None,
                _ => {
                    layer.leases.back_off(dir, now + BACKOFF);
                    return ownership::close(layer, cx, dir.bucket());
                }
            };
            layer.leases.learn_name((dir, grant), &name, seen);
        }
        RequestBody::DataOp(DataOp::Write { chunk, .. }) => {
            let is_expected = layer.queue.end_upload(chunk.ino, result.is_ok(), now);
            layer.failure = layer.failure.or(result.err().filter(|_| is_expected));
        }
        _ => {}
    }
}

fn on_acquired(
    layer: &mut Deferral,
    cx: &ContentContext<'_>,
    dir: Ino,
    result: Result<MetaReply, FsError>,
) {
    let now = cx.env.now.mono;
    if !layer.leases.acquiring.contains_key(&dir) {
        return;
    }
    if let Ok(MetaReply::Deferred(DeferredReply::Acquired { lease, attr, names })) = result
        && ownership::install(layer, now, AcquiredDir { lease, attr, names })
    {
        return;
    }
    layer.leases.acquiring.remove(&dir);
    layer.leases.back_off(dir, now + BACKOFF);
}

/// Handles the response to a batch, or to one change that was sent as an ordinary operation.
fn on_applied(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    result: Result<MetaReply, FsError>,
) {
    let now = cx.env.now.mono;
    let mut numbers = layer.queue.end_batch(now).into_iter();
    let (results, stop) = match result {
        Ok(MetaReply::Deferred(DeferredReply::Applied { results, stop })) => (results, stop),
        Ok(_) => ([ChangeResult::default()].into(), None),
        Err(error) => (Vec::new(), Some(Stop::Failed(error))),
    };
    for (result, number) in results.iter().zip(&mut numbers) {
        if let Some(mut entry) = layer.queue.commit(number, now) {
            resume_views(cx, &mut entry);
            on_committed(layer, cx, &entry, result);
        }
    }
    let Some(next) = numbers.next() else {
        return;
    };
    match stop {
        None | Some(Stop::Resend) => {}
        Some(Stop::Distributed) => {
            if let Some(change) = layer.queue.start_single(next) {
                send_single(cx, change.to_op());
            }
        }
        Some(Stop::Fenced) => layer.failure = Some(FsError::Io),
        Some(Stop::Failed(error)) => layer.failure = Some(error),
    }
}

/// Lets the views in the response to a batch be cached, except those that a queued change still affects. They serve calls
/// after the leases have been returned. [`on_response`] must follow.
pub(crate) fn admit_views(layer: &mut Deferral, views: &mut Views, answer: &Answer) {
    if let Answer::Meta(Ok(MetaReply::Deferred(DeferredReply::Applied { results, .. }))) = answer {
        layer.queue.end_suspensions(results.len(), views);
    }
}

fn resume_views(cx: &mut ContentContext<'_>, entry: &mut Entry) {
    entry.end_suspension(&mut cx.metadata.views);
    cx.metadata
        .views
        .changed(&entry.views, cx.env.last_message());
}

/// Writes a chunk only now that its file's map has it, or garbage collection could delete it (P9).
fn on_committed(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    entry: &Entry,
    result: &ChangeResult,
) {
    if let Change::Make { ino, .. } = entry.timed.change
        && let Some(inode) = layer.inodes.get_mut(ino)
    {
        inode.content_number = 1;
    }
    let (Change::Make { .. } | Change::Content { .. }, Some(attr)) =
        (&entry.timed.change, &result.attr)
    else {
        return;
    };
    layer.inodes.note_content_commit(attr);
    let (ino, fence) = (attr.ino, attr.fence);
    if matches!(entry.timed.change, Change::Content { .. }) {
        deferred_files::content_committed(cx, ino);
    }
    if let Some(run) = result.runs.first() {
        let chunk = ChunkName {
            ino,
            version: run.version,
            number: 0,
        };
        upload(layer, cx, chunk, fence);
    }
}

/// Discards the queue, reports its inodes as lost, and abandons all leases.
pub(crate) fn discard(layer: &mut Deferral, cx: &mut ContentContext<'_>, cause: LossCause) {
    ownership::close_all(layer, cx);
    layer.failure = None;
    let error =
        if let LossCause::Rejected(error @ (FsError::NoSpace | FsError::QuotaExceeded)) = cause {
            error
        } else {
            FsError::Io
        };
    let mut inos = SortedSet::new();
    for mut entry in layer.queue.discard() {
        resume_views(cx, &mut entry);
        inos.extend(inodes_of(&entry.timed.change));
        if let Change::Make { ino, .. } = entry.timed.change {
            if layer.lost.len() >= LOST_MAX {
                layer.lost.pop_first();
            }
            layer.lost.insert(ino);
        }
    }
    let has_lost = !inos.is_empty();
    if has_lost {
        layer.losses += 1;
        cx.env
            .causes
            .set_for_file(DEFERRED_QUEUE, IoCause::WritesLost(cause));
        deferred_files::set_queue_error(cx.files, error);
        for returning in layer.leases.returning.values_mut() {
            returning.lease.unused = None;
        }
    }
    for ino in inos {
        if layer.inodes.leaving.remove(&ino).is_some() && cx.files.has_open(ino) {
            cx.files.revoke_handles(ino);
        }
        deferred_files::report_loss(cx, ino, error, cause);
    }
    if has_lost || cause != LossCause::SessionExpired {
        gate::fail_all(layer, cx, error, IoCause::WritesLost(cause));
    }
}

/// The leases have ended with the session. The caller must give up this layer's requests.
pub(crate) fn on_session_loss(layer: &mut Deferral, cx: &mut ContentContext<'_>) {
    discard(layer, cx, LossCause::SessionExpired);
    (layer.leases, layer.credits) = (Leases::default(), LeaseCredits::default());
}
