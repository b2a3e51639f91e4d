//! Requests and returns content leases, and advances a recall until the lease can be returned (P8).

use bytes::Bytes;
use polyfs_collections::SortedMap;
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::request::{
    Claim, LeaseDone, LeaseKind, LeaseSerial, MetaQuery, RecallKind, RequestBody,
};

use super::lease_state::{Contention, Flush, RecallStage, Recalling};
use super::{pages, turns};
use crate::content::state::cache::ContentCache;
use crate::content::state::context::ContentContext;
use crate::content::state::inode::Reservation;
use crate::env::Env;
use crate::requests::pending::Owner;
use crate::requests::send;
use crate::timers::Wake;

/// Requests a lease. The leader responds once conflicting leases are returned.
pub(in crate::content) fn acquire(cx: &mut ContentContext<'_>, ino: Ino, kind: LeaseKind) {
    let now = cx.env.now.mono;
    let file = cx.files.file(ino);
    if file.lease.acquiring.is_some() || file.lease.mapping {
        return;
    }
    let held = file.lease.held.or(file.lease.lapsed);
    // Claiming a weaker lease than is held would let a new leader grant conflicting ones.
    let stronger = held.filter(|held| now < held.until || file.may_have_unsaved());
    let kind = stronger.map_or(kind, |held| kind.max(held.kind));
    let kind = if file.has_bytes() || file.tail.is_open() {
        LeaseKind::Exclusive
    } else {
        kind
    };
    file.lease.acquiring = Some(kind);
    let fence = file.content.attr.as_ref().map(|attr| attr.fence);
    let held = held
        .filter(|held| held.kind >= kind && (now < held.until || file.may_have_unsaved()))
        .map(|held| Claim {
            serial: held.serial,
            fence: fence.unwrap_or_default(),
            lasts: now < held.until,
        });
    let query = MetaQuery::Open {
        ino,
        lease: kind,
        patient: true,
        held,
    };
    send::submit(
        &mut cx.request_context(),
        Owner::Acquire(ino),
        RequestBody::MetaQuery(query),
        Bytes::new(),
    );
}

/// Requests the lease of an open file that is about to be used.
pub(crate) fn acquire_ahead(cx: &mut ContentContext<'_>, ino: Ino) {
    let now = cx.env.now.mono;
    if let Some(file) = cx.files.by_ino.get(&ino)
        && file.opens > 0
        && file.is_idle()
        && !file.allows(file.min_lease(), now)
    {
        acquire(cx, ino, file.min_lease());
    }
}

/// Requests a lease that was [passed on](pass_on) together with the next lock, which would otherwise wait for it afterwards.
/// Only the first attempt does: further ones would take the lease from the lock's holder.
pub(crate) fn acquire_with_lock(cx: &mut ContentContext<'_>, ino: Ino) {
    if let Some(file) = cx.files.by_ino.get_mut(&ino)
        && file.lease.contention == Contention::PassedOn
    {
        file.lease.contention = Contention::Recalled;
        acquire_ahead(cx, ino);
    }
}

/// Returns the exclusive lease of an idle file that mounts write in turn. That saves the next writer a recall.
pub(in crate::content) fn pass_on(cx: &mut ContentContext<'_>, ino: Ino) {
    let file = cx.files.file(ino);
    if matches!(file.lease.contention, Contention::TakingTurns(before) if before < file.back.writes)
        && let Some(held) = file
            .lease
            .held
            .filter(|held| held.kind == LeaseKind::Exclusive)
        && release_if_closed(cx, ino, held.serial)
    {
        // Only a new grant can make the content valid again.
        let file = cx.files.file(ino);
        (file.lease.contention, file.content.inline) = (Contention::PassedOn, None);
    }
}

/// Registers a new session with each region that holds an open file: a region keeps unlinked inodes only for sessions
/// that it knows (P9).
pub(crate) fn introduce_session(cx: &mut ContentContext<'_>) {
    let open = cx.files.by_ino.iter().filter(|(_, file)| file.opens > 0);
    let open = open.map(|(ino, file)| (cx.regions.meta_group(*ino), (*ino, file.min_lease())));
    let one_of_each: SortedMap<_, _> = open.collect();
    for (ino, min_lease) in one_of_each.into_values() {
        acquire(cx, ino, min_lease);
    }
}

/// Returns a lease. After a failed write it is abandoned, so that the leader raises the fence.
pub(in crate::content) fn send_return(cx: &mut ContentContext<'_>, ino: Ino, serial: LeaseSerial) {
    cx.files.drop_head(ino);
    // `failed` stays set until a higher fence arrives, because a failover may lose this report.
    let file = cx.files.by_ino.get(&ino);
    let needs_fence = file.is_some_and(|file| {
        file.lease.failed
            || file.lease.stranded.is_some()
            || file.content.reservation == Reservation::Unclaimed
    });
    send::report_lease(
        &mut cx.request_context(),
        if needs_fence {
            LeaseDone::Abandoned(ino, serial)
        } else {
            LeaseDone::Released(ino, serial)
        },
    );
}

pub(super) fn begin_stage(files: &mut ContentCache, env: &mut Env, ino: Ino, stage: RecallStage) {
    match stage {
        RecallStage::Invalidating => pages::invalidate(files, env, ino),
        RecallStage::Draining => pages::mark_stale(files, ino),
        RecallStage::Regaining => {}
    }
}

/// Advances a recall that waits for the kernel. Returns whether that wait is over.
fn drive_stage(cx: &mut ContentContext<'_>, ino: Ino, recall: Recalling) -> bool {
    let now = cx.env.now.mono;
    let file = cx.files.file(ino);
    // After expiry, a kernel call may wait for the next lease with its pages locked.
    let stage = file.recall_stage(now, recall.counted);
    if stage != recall.stage {
        file.lease.recall = Some(Recalling { stage, ..recall });
        begin_stage(cx.files, cx.env, ino, stage);
    }
    match (stage, cx.files.file(ino).lease.held) {
        (RecallStage::Invalidating, Some(held)) => {
            cx.env.timers.set(held.until, Wake::File(ino));
        }
        // A grant cannot be used while a job runs.
        (RecallStage::Regaining, _) if cx.files.file(ino).job.is_none() => {
            acquire(cx, ino, LeaseKind::Exclusive);
        }
        (RecallStage::Invalidating | RecallStage::Regaining | RecallStage::Draining, _) => {}
    }
    stage == RecallStage::Draining
}

/// Acknowledges a recall once its conditions are met.
pub(in crate::content) fn drive_recall(cx: &mut ContentContext<'_>, ino: Ino) {
    let file = cx.files.file(ino);
    let Some(recall) = file.lease.recall else {
        return;
    };
    if recall.stage != RecallStage::Draining && !drive_stage(cx, ino, recall) {
        return;
    }
    let file = cx.files.file(ino);
    if file.lease.held.is_none() && file.job.is_none() && file.reads == 0 {
        // The lease was lost and nothing is in flight. Dirty data needs a new one.
        file.lease.recall = None;
        file.lease.lapsed = None;
        file.lease.revoked = file.lease.revoked.max(recall.serial);
        if file.is_dirty() {
            // The chunks may be ahead of the inode. A new fence invalidates other mounts' caches.
            cx.files.drop_head(ino);
            return send::report_lease(
                &mut cx.request_context(),
                LeaseDone::Abandoned(ino, recall.serial),
            );
        }
        return send_return(cx, ino, recall.serial);
    }
    let done = match recall.want {
        RecallKind::View
        | RecallKind::Locks
        | RecallKind::Directory
        | RecallKind::LockFreed
        | RecallKind::News
        | RecallKind::Writers => {
            panic!("no content lease is concerned when a view or locks are recalled")
        }
        RecallKind::Flush => {
            let Flush { round, target } = recall.flush;
            file.back.wanted = file.back.wanted.max(target);
            file.back.exact = file.back.exact.max(target);
            if file.tail.is_open() {
                // Even if a write-back has failed, the inode needs the size of the earlier appends.
                return file.back.want_all();
            }
            if file.back.committed < target {
                return;
            }
            // The recalling mount is about to observe this mtime.
            let told = file.content.latest().map(|attr| attr.mtime);
            file.content.seen = file.content.seen.max(told.unwrap_or_default());
            LeaseDone::Flushed(ino, recall.serial, round)
        }
        RecallKind::Share | RecallKind::Release => {
            file.back.want_all();
            let drained = !file.is_dirty() && file.job.is_none();
            let planted = planted!("lease_returned_undrained");
            let reading = recall.want == RecallKind::Release && file.reads > 0;
            if (!drained || reading) && !planted {
                return;
            }
            turns::on_ended(file);
            if recall.want == RecallKind::Share {
                if let Some(held) = &mut file.lease.held {
                    held.kind = LeaseKind::Shared;
                }
                LeaseDone::Downgraded(ino, recall.serial)
            } else {
                file.lease.held = None;
                file.lease.lapsed = None;
                file.lease.revoked = file.lease.revoked.max(recall.serial);
                file.lease.recall = None;
                return send_return(cx, ino, recall.serial);
            }
        }
    };
    let next = recall
        .next_flush
        .filter(|_| recall.want == RecallKind::Flush);
    file.lease.recall = next.map(|flush| Recalling {
        flush,
        next_flush: None,
        ..recall
    });
    if recall.want == RecallKind::Flush && release_if_closed(cx, ino, recall.serial) {
        return;
    }
    send::report_lease(&mut cx.request_context(), done);
    if next.is_some() {
        drive_recall(cx, ino);
    }
}

/// Returns the lease if the file is no longer in use, and returns whether it did. That also acknowledges a flush: otherwise each
/// lookup and stat of the other mount would recall it again. The kernel's pages stay: the next open validates them.
fn release_if_closed(cx: &mut ContentContext<'_>, ino: Ino, serial: LeaseSerial) -> bool {
    let now = cx.env.now.mono;
    let is_used = cx.files.is_open(cx.tasks, ino) || cx.files.deferred.contains(&ino);
    let file = cx.files.file(ino);
    if is_used || file.lease.held.is_none_or(|held| held.serial != serial) {
        return false;
    }
    // An earlier grant may still be in flight.
    file.lease.revoked = file.lease.revoked.max(serial);
    file.lease.lapsed = None;
    file.idle_since = now;
    release(cx, ino);
    true
}

/// Returns a file's lease without a recall.
pub(crate) fn release(cx: &mut ContentContext<'_>, ino: Ino) {
    if let Some(held) = cx.files.file(ino).lease.held.take() {
        send_return(cx, ino, held.serial);
    }
}
