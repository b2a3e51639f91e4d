//! Buffers writes, applies backpressure and starts write-back.

use alloc::vec::Vec;

use polyfs_schema::error::FsError;
use polyfs_schema::limits::{CHUNK_BYTES, FILE_BYTES_MAX};
use polyfs_schema::place::Ino;
use polyfs_schema::request::LeaseKind;
use polyfs_schema::vfs::Reply;

use super::job::Finish;
use super::plan::{self, Plan, Step};
use super::tail::TailUse;
use super::{commit, inline};
use crate::content::calls::queued::ContentCall;
use crate::content::calls::{queue, replies};
use crate::content::leases::{lease, pages};
use crate::content::state::cache::ContentCache;
use crate::content::state::context::ContentContext;
use crate::content::state::file::{FileState, SyncWaiter, write_back_due};
use crate::env::Env;
use crate::notices::LossCause;
use crate::port::CallId;
use crate::requests::table::Requests;
use crate::timers::Wake;

/// Write-back starts at this many dirty bytes, before the writer runs out of buffer space.
const WRITE_BACK_SOON: usize = 8 << 20;
/// Each reserve is the mount's buffer divided by this: 4 MiB.
const RESERVE_PART: usize = 16;
/// A file may use a reserve up to the buffer divided by this: 512 KiB.
const FILE_PART: usize = 128;
/// In a long outage, mapped pages may fill this many times the buffer: 256 MiB.
const STUCK_PAGES_BUFFERS: usize = 4;

/// The result of trying to start a queued call.
pub(in crate::content) enum Started {
    /// It is running or has finished.
    Yes,
    /// It waits, and so do calls behind it.
    Waits,
}

pub(in crate::content) fn buffer(
    cx: &mut ContentContext<'_>,
    ino: Ino,
    call: &ContentCall,
) -> Started {
    let ContentCall::Write {
        id,
        handle,
        offset,
        data,
        mapped,
    } = call
    else {
        unreachable!("the caller tells these apart");
    };
    let opened = cx.files.handles.get(*handle);
    let flags = opened.map(|it| it.flags).unwrap_or_default();
    let now = cx.env.now.mono;
    if !(has_buffer_space(cx.files, cx.requests, cx.env, ino, data.len(), *mapped)
        || *mapped && has_space_for_stuck_pages(cx))
    {
        cx.files.stalled.insert(ino);
        write_back_all(cx, ino);
        return Started::Waits;
    }
    let file = cx.files.file(ino);
    if *mapped && file.pages.overtaken {
        // The page could overwrite another mount's newer data. msync(2) fails until the file is reopened.
        cx.files.barriers.record_loss(ino);
        replies::report_loss(cx.metadata, cx.env, ino, LossCause::Conflict);
        replies::send(cx, *id, Err(FsError::Io));
        return Started::Yes;
    }
    let at = offset.unwrap_or(file.content.size);
    if at != file.content.size && cx.env.context(*id).expects_end {
        replies::send(cx, *id, Err(FsError::Exists));
        return Started::Yes;
    }
    let len = u64::try_from(data.len()).expect("a length fits u64");
    let Some(end) = at.checked_add(len).filter(|end| *end <= FILE_BYTES_MAX) else {
        replies::send(cx, *id, Err(FsError::TooLarge));
        return Started::Yes;
    };
    let reply = Reply::Written(u32::try_from(data.len()).expect("a write is small"));
    if data.is_empty() {
        replies::send(cx, *id, Ok(reply));
        return Started::Yes;
    }
    file.own_writes.is_mapped |= *mapped;
    let keeps_pages = *mapped || (offset.is_some() && !flags.direct);
    pages::on_write(cx.files, cx.env, ino, keeps_pages);
    note_buffered(cx, ino, *id);
    let batch_bytes = WRITE_BACK_SOON.min(cx.requests.buffer_limit() / 4);
    let file = cx.files.file(ino);
    // The kernel may keep the page that it fills.
    file.has_pages();
    let before = file.back.dirty.len();
    file.back.dirty.put(at, data.clone());
    let after = file.back.dirty.len();
    if *mapped && let Some(last) = &mut file.last_unlocked_write {
        // The store may have preceded the unlock.
        *last = file.back.writes;
    }
    file.content.size = file.content.size.max(end);
    if after >= batch_bytes {
        file.back.wanted = file.back.writes;
    }
    if let Some(sync) = file.back.fsync_predictor.wrote() {
        file.back.want(file.back.writes, sync.data_only);
    }
    let waits = flags.sync || flags.direct;
    if waits {
        let target = file.back.writes;
        file.back.want(target, true);
        file.back.data_synced = target;
        file.back.syncs.push(SyncWaiter {
            id: *id,
            target,
            reply: reply.clone(),
            of_all: false,
            by: Some(*handle),
            is_mapped: *mapped,
            closes: None,
        });
        cx.files.note_awaited(ino, now);
    }
    cx.files.dirty_bytes = cx.files.dirty_bytes + after - before;
    if !waits {
        replies::send(cx, *id, Ok(reply));
    }
    Started::Yes
}

/// Counts a buffered change of the content, dates it, and schedules its write-back.
pub(super) fn note_buffered(cx: &mut ContentContext<'_>, ino: Ino, call: CallId) {
    let now = cx.env.now;
    cx.files.writes += 1;
    cx.files.unsaved.touch(ino);
    let file = cx.files.file(ino);
    file.keeps_set_id =
        cx.env.context(call).keeps_set_id && (file.keeps_set_id || !file.is_dirty());
    file.back.writes += 1;
    file.back.last_data_write = file.back.writes;
    file.opened_for_writing = None;
    let hints = &mut cx.metadata.hints;
    file.content.touched(now.wall.or_seen(hints.latest_time()));
    hints.observe_time(file.content.mtime);
    if file.back.since.is_none() {
        file.back.since = Some(now.mono);
        cx.env.timers.set(write_back_due(now.mono), Wake::File(ino));
    }
}

/// Backpressure: whether a write may be buffered now.
fn has_buffer_space(
    files: &ContentCache,
    requests: &Requests,
    env: &Env,
    ino: Ino,
    bytes: usize,
    mapped: bool,
) -> bool {
    let mut limit = env.config.write_back_bytes_max;
    // Data that is stuck in an unavailable region must not stop other files. Mapped pages are dirty already.
    let has_backlog = files.by_ino[&ino].has_bytes() || requests.is_congested();
    if has_backlog && !mapped {
        limit = limit.min(requests.buffer_limit());
    }
    files.dirty_bytes == 0
        || files.dirty_bytes + bytes <= limit
        || fits_reserve(files, env, ino, bytes)
}

/// Their process cannot exit, even if it is killed, until the mount has taken them.
fn has_space_for_stuck_pages(cx: &ContentContext<'_>) -> bool {
    cx.files.dirty_bytes / STUCK_PAGES_BUFFERS < cx.env.config.write_back_bytes_max
        && queue::is_in_long_outage(cx)
}

/// Files with little unsaved data do not wait for the buffer that a copy fills. Those that have been written back before,
/// such as a database's log, have their own reserve, which a copy of many small files cannot take.
fn fits_reserve(files: &ContentCache, env: &Env, ino: Ino, bytes: usize) -> bool {
    let buffer = env.config.write_back_bytes_max;
    let unsaved = |file: &FileState| file.back.dirty.len() + file.back.in_flight.len();
    let is_new = |file: &FileState| file.back.committed == 0;
    let own = &files.by_ino[&ino];
    if unsaved(own) + bytes > buffer / FILE_PART {
        return false;
    }
    let peers = files.by_ino.values().filter(|it| is_new(it) == is_new(own));
    let used = peers
        .map(|it| unsaved(it))
        .filter(|it| *it <= buffer / FILE_PART);
    used.sum::<usize>() + bytes <= buffer / RESERVE_PART
}

/// Memory is full: everything dirty is written back.
fn write_back_all(cx: &mut ContentContext<'_>, but: Ino) {
    let dirty: Vec<Ino> = cx
        .files
        .by_ino
        .iter_mut()
        .filter(|(_, file)| file.has_bytes())
        .map(|(ino, file)| {
            file.back.wanted = file.back.wanted.max(file.back.last_data_write);
            *ino
        })
        .collect();
    for ino in dirty {
        if ino != but && start_write_back(cx, ino) && cx.files.by_ino[&ino].job.is_none() {
            lease::acquire(cx, ino, LeaseKind::Exclusive);
        }
    }
}

/// Starts write-back when it is due; true when it needs the lease first.
pub(in crate::content) fn start_write_back(cx: &mut ContentContext<'_>, ino: Ino) -> bool {
    let now = cx.env.now.mono;
    let has_space = !cx.session.is_low_on_space();
    let file = cx.files.file(ino);
    let old = file
        .back
        .since
        .is_some_and(|since| now >= write_back_due(since));
    if old {
        file.back.want_all();
    }
    let due = file.is_dirty() && (old || file.back.wanted > file.back.committed);
    if due && file.job.is_some() {
        commit::extend_write_back(cx, ino);
        return false;
    }
    // An incomplete chunk map would show false holes.
    if !due || file.lease.mapping {
        return false;
    }
    // The leader that recalls a lease still counts it as held.
    let recalled = file.lease.recall.is_some()
        && file
            .lease
            .held
            .is_some_and(|held| held.kind == LeaseKind::Exclusive);
    if !recalled && !file.allows(LeaseKind::Exclusive, now) {
        return true;
    }
    if file.lacks_bases() {
        return false;
    }
    let (writers, bytes) = (file.back.waiting_writers(), file.back.dirty.len());
    if let Some(until) = file.back.group_commit.delay(now, writers, bytes) {
        cx.env.timers.set(until, Wake::File(ino));
        return false;
    }
    file.back.after_reads = file.reads > 0;
    if file.back.after_reads {
        return false;
    }
    file.back.in_flight = file.back.dirty.take();
    file.back.since = None;
    file.back.group_commit.on_started(now);
    let upto = file.back.writes;
    let inline = inline::write_back(cx, ino);
    let file = cx.files.file(ino);
    // An overwrite in a sparse file may fill a hole, which its commit must report.
    let may_fill = file
        .content
        .latest()
        .is_some_and(|attr| attr.allocated < attr.size);
    let may_defer_times =
        !may_fill && !file.tail.is_open() && file.times_within(file.times_behind());
    let first = file
        .back
        .in_flight
        .pieces()
        .next()
        .map(|(offset, _)| offset);
    if inline.is_none()
        && first.is_some_and(|offset| offset < CHUNK_BYTES)
        && file.allows(LeaseKind::Exclusive, now)
    {
        file.content.use_reservation();
    }
    let allowed = tail_use(file, cx.env, has_space);
    let data = &file.back.in_flight;
    let appends = file.tail.plan(&file.content, data, allowed, now);
    let leaves_size = matches!(appends.as_ref().and_then(Plan::back), Some(Step::Data(_)));
    let plan = appends
        .or_else(|| inline.map(|op| Plan::from([Step::Content(op)])))
        .unwrap_or_else(|| {
            let mut plan = plan::write_back(&file.content, data, may_defer_times);
            if let Some(op) = inline::truncation(&file.content) {
                plan.push_front(Step::Content(op));
            }
            plan
        });
    if leaves_size || plan::leaves_time(&plan) && file.is_behind() {
        // Count the deferred size or mtime now, so that a concurrent sync or flush can wait for it.
        file.back.writes += 1;
    }
    commit::start_job(cx, ino, plan, Finish::WriteBack(upto));
    false
}

/// How the next write-back may use the file's tail (P17).
fn tail_use(file: &FileState, env: &Env, has_space: bool) -> TailUse {
    let back = &file.back;
    if file.lease.failed {
        TailUse::Avoid
    } else if back.exact > back.committed
        || file.lease.recall.is_some()
        || env.era.expects_hold(env.now.mono)
    {
        TailUse::Close
    } else if has_space && back.closed != Some(back.writes) {
        TailUse::Open
    } else {
        TailUse::Keep
    }
}
