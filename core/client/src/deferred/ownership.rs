//! Takes over directories and inodes, queues their changes, and gives them back to the ordinary layers.
//!
//! The layer never owns an inode while an ordinary call may change it.

use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_schema::attr::{Attr, FileKind};
use polyfs_schema::deferred::{AcquiredDir, Change, DeferredOp, DirLease, TimedChange};
use polyfs_schema::inline::InlineEdit;
use polyfs_schema::limits::SMALL_INLINE_BYTES_MAX;
use polyfs_schema::place::{Bucket, Ino, Places};
use polyfs_schema::request::{ContentEffects, ContentOp, MetaOp, RequestBody, Space};
use polyfs_schema::time::{Instant, Timestamp};

use super::inodes::Inode;
use super::leases::{Acquiring, LeasedDir};
use super::queue::inodes_of;
use super::state::{Deferral, Miss};
use crate::content::state::context::ContentContext;
use crate::content::state::deferred_files;
use crate::content::write_back::inline;
use crate::metadata::cache::keeps_xattrs;
use crate::metadata::views::ViewKey;
use crate::port::CallId;
use crate::requests::pending::Owner;
use crate::requests::send;

/// How long a directory takes the ordinary path after its lease was unavailable or of little use.
pub(super) const BACKOFF: Duration = Duration::from_secs(2);
/// How long a call waits for ordinary mutations to end, so that it can request a lease.
const MUTATION_WAIT: Duration = Duration::from_millis(50);
/// Spare leases are requested this many at a time, when a quarter as many remain.
const SPARES: usize = 32;

pub(super) fn submit(cx: &mut ContentContext<'_>, op: DeferredOp) {
    let body = RequestBody::MetaOp(MetaOp::Deferred(op));
    send::submit(
        &mut cx.request_context(),
        Owner::Deferred(0),
        body,
        Bytes::new(),
    );
}

/// Request IDs keep rising through a handover, as grant numbers must.
pub(super) const fn next_grant(layer: &mut Deferral, cx: &mut ContentContext<'_>) -> u64 {
    layer.leases.last_grant = cx.env.next_request().0;
    layer.leases.last_grant
}

/// The attributes of a leased directory. Requests the lease if necessary.
pub(super) fn lease(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    id: CallId,
    dir: Ino,
) -> Result<Attr, Miss> {
    let now = cx.env.now.mono;
    if layer.leases.covers(dir) {
        return layer
            .leases
            .dir(dir)
            .and(layer.attr(dir))
            .cloned()
            .ok_or(Miss::Ordinary);
    }
    if layer.leases.is_backing_off(dir, now) {
        return Err(Miss::Ordinary);
    }
    if layer.leases.acquiring.contains_key(&dir) || layer.leases.is_returning(dir) {
        return Err(Miss::Retry);
    }
    if layer.calls.may_change(dir) {
        if cx
            .interrupts
            .pending(id)
            .is_some_and(|call| now < call.since + MUTATION_WAIT)
        {
            return Err(Miss::Retry);
        }
        layer.leases.back_off(dir, now + BACKOFF);
        return Err(Miss::Ordinary);
    }
    let grant = next_grant(layer, cx);
    layer.leases.acquiring.insert(
        dir,
        Acquiring {
            grant,
            is_cancelled: false,
        },
    );
    submit(cx, DeferredOp::Acquire { dir, grant });
    if cx.metadata.hints.walk_predictor.has_entered(now, dir) {
        layer.credits.on_miss(now);
    }
    Err(Miss::Retry)
}

/// Starts to use a granted lease, or returns it if its request was cancelled. Returns whether it is used.
pub(super) fn install(
    layer: &mut Deferral,
    now: Instant,
    AcquiredDir { lease, attr, names }: AcquiredDir,
) -> bool {
    let request = layer.leases.acquiring.remove(&lease.dir);
    if request.is_none_or(|it| it.is_cancelled) {
        layer.leases.give_back_unused(lease);
        return false;
    }
    layer
        .leases
        .held
        .insert(lease.dir.bucket(), LeasedDir::new(lease, names, now));
    layer.inodes.insert(Inode::existing(attr));
    true
}

/// A leased directory that this region already has. A request for spares names one to prove its volume.
fn stored_dir(layer: &Deferral, places: Places) -> Option<Ino> {
    let mut dirs = layer.leases.held.values().map(|dir| dir.lease.dir);
    dirs.find(|dir| {
        places.contains(dir.place()) && layer.inodes.get(*dir).is_some_and(Inode::is_stored)
    })
}

/// The lease for a new subdirectory, in its parent's region.
pub(super) fn take_spare(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    dir: Ino,
) -> Result<DirLease, Miss> {
    let now = cx.env.now.mono;
    let places = cx
        .regions
        .find(Space::Meta, dir.place())
        .ok_or(Miss::Ordinary)?
        .places;
    let is_near = |spare: &DirLease| places.contains(spare.dir.place());
    let whole = places.whole_buckets();
    let may_reserve =
        now >= layer.leases.reserve_after && cx.regions.has_spare_buckets(dir.place());
    layer.leases.spares_used = now;
    if layer.leases.spares.iter().filter(|it| is_near(it)).count() <= SPARES / 4
        && layer.leases.reserving.is_none()
        && may_reserve
        && let Some(dir) = stored_dir(layer, places)
    {
        let offsets = (0..SPARES).map(|_| cx.env.rng.below(u64::from(whole.end - whole.start)));
        let buckets = offsets
            .map(|it| Bucket(whole.start + u32::try_from(it).expect("below a u32")))
            .collect();
        let grant = next_grant(layer, cx);
        layer.leases.reserving = Some(grant);
        submit(
            cx,
            DeferredOp::Reserve {
                dir,
                grant,
                buckets,
            },
        );
    }
    match layer.leases.spares.iter().position(is_near) {
        Some(at) => Ok(layer.leases.spares.swap_remove(at)),
        None if may_reserve => Err(Miss::Retry),
        None => Err(Miss::Ordinary),
    }
}

/// An inode that the layer owns or can take over. A view of a file proves that no other mount is writing it.
pub(super) fn own<'a>(
    layer: &'a mut Deferral,
    cx: &ContentContext<'_>,
    ino: Ino,
) -> Result<&'a mut Inode, Miss> {
    if layer.inodes.get(ino).is_none()
        && layer.leases.covers(ino)
        && layer.queue.last_of(ino) == 0
        && !layer.calls.may_change(ino)
        && !cx.files.is_open(cx.tasks, ino)
        && let Some(attr) = cx.metadata.views.attr(ino, cx.env.now.mono)
        && attr.kind != FileKind::Directory
        && attr.nlink > 0
    {
        layer.inodes.insert(Inode::existing(attr.clone()));
    }
    layer.inodes.get_mut(ino).ok_or(Miss::Ordinary)
}

pub(super) fn enqueue(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    time: Timestamp,
    change: Change,
) {
    let now = cx.env.now.mono;
    let mut views = cx.metadata.affected_by(cx.regions, cx.env, &change.to_op());
    for ino in inodes_of(&change) {
        views.push(ViewKey::Attr(ino));
        deferred_files::set_unsaved(cx.files, ino, true);
        if let Some(dir) = layer.leases.held.get_mut(&ino.bucket()) {
            if dir.changes == 0 {
                layer.credits.on_first_use(now, dir.lease.dir);
            }
            dir.last_change = now;
            dir.changes += 1;
        }
    }
    views.sort_unstable();
    views.dedup();
    cx.metadata.views.begin_mutation(&views);
    if !keeps_xattrs(&RequestBody::MetaOp(change.to_op())) {
        cx.metadata.views.forget_xattrs(&views);
    }
    let region = cx.regions.group_at(change.place());
    layer.queue.push(TimedChange { time, change }, views, now);
    layer.turns.note(region, layer.queue.last(), now);
}

/// Moves a new file's buffered content into the queue. Later writes take the ordinary path.
pub(super) fn seal(layer: &mut Deferral, cx: &mut ContentContext<'_>, ino: Ino) {
    let Some(inline_max) = layer.attr(ino).map(|it| inline::bytes_max(cx, it, 0)) else {
        return;
    };
    let Some((content, mtime)) = layer.inodes.take_buffer(ino, inline_max) else {
        return;
    };
    let size = content.len() as u64;
    let mut push = |change, filled: &[(u64, u64)]| {
        // The file had no set-id bits when it was written, but a later chmod may commit first.
        let effects = ContentEffects {
            filled: filled.into(),
            punched: None,
            keeps_set_id: true,
        };
        enqueue(
            layer,
            cx,
            mtime,
            Change::Content {
                ino,
                fence: None,
                change,
                effects,
            },
        );
    };
    if content.len() <= SMALL_INLINE_BYTES_MAX {
        return push(ContentOp::WriteInline { content, mtime }, &[]);
    }
    if content.len() <= inline_max {
        let edit = InlineEdit::replacing(content, mtime);
        return push(ContentOp::EditInline(edit), &[]);
    }
    push(
        ContentOp::Allocate {
            first: 0,
            count: 1,
            size: None,
        },
        &[],
    );
    push(
        ContentOp::Commit {
            written: [(0, 1)].into(),
            size,
            mtime,
        },
        &[(0, size)],
    );
    layer.queue.attach_chunk(ino, content);
}

/// Stops answering for an inode. Ordinary calls on it must still wait for its queued changes.
pub(super) fn disown(layer: &mut Deferral, cx: &mut ContentContext<'_>, ino: Ino) {
    seal(layer, cx, ino);
    let Some(inode) = layer.inodes.remove(ino) else {
        return;
    };
    cx.metadata.views.invalidate_kernel_attr(ino);
    if inode.is_new && cx.files.has_open(ino) {
        layer
            .inodes
            .leaving
            .insert(ino, (layer.queue.last_of(ino), inode));
    }
}

/// Passes disowned open files whose changes have committed to the content cache.
pub(super) fn pass_open_files(layer: &mut Deferral, cx: &mut ContentContext<'_>) {
    let (committed, inodes) = (layer.queue.committed(), &mut layer.inodes);
    for (ino, (_, inode)) in inodes
        .leaving
        .remove_if(.., |_, (after, _)| *after <= committed)
    {
        deferred_files::take_over(cx, inode.attr, inode.content_number);
        inodes.awaiting_lease.insert(ino);
    }
    inodes
        .awaiting_lease
        .retain(|ino| deferred_files::is_acquiring(cx.files, *ino));
}

/// Stops using a lease, which is returned once the changes so far have committed.
pub(super) fn close(layer: &mut Deferral, cx: &mut ContentContext<'_>, bucket: Bucket) {
    let Some(dir) = layer.leases.held.remove(&bucket) else {
        return;
    };
    for ino in layer.inodes.in_bucket(bucket) {
        disown(layer, cx, ino);
    }
    let after = layer.queue.last();
    layer.queue.hurry(after);
    layer
        .leases
        .give_back((dir.lease.dir, dir.lease.grant), Some(dir.next), after);
}

pub(super) fn close_all(layer: &mut Deferral, cx: &mut ContentContext<'_>) {
    for bucket in layer.leases.held.keys().copied().collect::<Vec<_>>() {
        close(layer, cx, bucket);
    }
    layer.leases.give_back_spares();
}
