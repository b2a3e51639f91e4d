//! Starts the recall of a content lease (P8).

use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::CALL_DEADLINE;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{LeaseDone, LeaseKind, Recall, RecallKind};

use super::lease_state::{Contention, Flush, Held, RecallStage, Recalling};
use super::{lease, pages};
use crate::content::calls::{queue, timeouts};
use crate::content::state::context::ContentContext;
use crate::requests::send;
use crate::timers::Wake;

/// Handles a recall from a leader.
pub(crate) fn on_recall(cx: &mut ContentContext<'_>, node: NodeId, recall: Recall) {
    let (ino, serial) = (recall.ino, recall.serial);
    let now = cx.env.now.mono;

    // The new leader learns of the lease and recalls it again.
    if cx.files.leaders.is_deposed_at(ino.place(), serial.term) {
        return;
    }
    let file = cx.files.by_ino.get(&ino);
    let held = file
        .and_then(|file| file.lease.held)
        .filter(|held| held.serial <= serial);
    // The leader still counts the lease as held, so dirty data can be written back under it.
    let counted = file.is_some_and(|file| {
        let lapsed = file.lease.lapsed.is_some() && file.may_have_unsaved();
        file.lease.held.is_none() && file.lease.stranded.is_none() && (file.is_dirty() || lapsed)
    });
    let held = held.or(counted.then_some(Held {
        kind: LeaseKind::Exclusive,
        serial,
        node,
        since: now,
        until: now,
    }));
    let Some(held) = held else {
        return on_unheld_recall(cx, recall);
    };
    timeouts::report_recall_progress(cx, ino, serial);
    let file = cx.files.file(ino);
    file.tail.on_recall();
    if recall.want != RecallKind::Flush {
        file.lease.contention = file.lease.contention.max(Contention::Recalled);
    }
    // The recall may name a later grant, from a retried request, and then covers ours too. A flush does not revoke that
    // grant: its own recall may still arrive first.
    if recall.want == RecallKind::Flush {
        file.lease.held = Some(held);
    } else {
        if held.serial < serial {
            file.lease.revoked = file.lease.revoked.max(serial);
        }
        file.lease.held = Some(Held { serial, ..held });
    }
    if recall.want == RecallKind::Share && held.kind == LeaseKind::Shared {
        return send::report_lease(
            &mut cx.request_context(),
            LeaseDone::Downgraded(ino, serial),
        );
    }
    // A file open for writing cannot use a shared lease, and a failed write must be fenced before any read.
    let all = file.min_lease() == LeaseKind::Exclusive || file.lease.failed;
    let want = if recall.want == RecallKind::Share && all {
        RecallKind::Release
    } else {
        recall.want
    };
    let flush = Flush {
        round: recall.round,
        target: file.back.writes,
    };
    // An equal or stronger recall is in progress. Its acknowledgement must name the latest grant, or the leader would
    // ignore it.
    if let Some(before) = &mut file.lease.recall
        && before.want >= want
        && before.want != RecallKind::Flush
    {
        if before.serial <= serial {
            (before.serial, before.counted) = (serial, recall.counted);
        }
        return queue::advance(cx, ino);
    }
    // Rounds are numbered per grant.
    if let Some(before) = &mut file.lease.recall
        && (before.want, before.serial) == (want, serial)
    {
        if before.flush.round < flush.round {
            before.next_flush = Some(flush);
        }
        return;
    }
    let stage = if want == RecallKind::Flush {
        RecallStage::Draining
    } else {
        file.recall_stage(now, recall.counted)
    };
    file.lease.recall = Some(Recalling {
        want,
        serial,
        counted: recall.counted,
        stage,
        flush,
        next_flush: None,
    });
    if want != RecallKind::Flush {
        lease::begin_stage(cx.files, cx.env, ino, stage);
    }
    queue::advance(cx, ino);
}

/// Handles the recall of a lease that is not held. Requests in flight must end before it is acknowledged.
fn on_unheld_recall(cx: &mut ContentContext<'_>, recall: Recall) {
    let (ino, serial) = (recall.ino, recall.serial);
    // The grant may still be in flight, even for an unknown file.
    let now = cx.env.now.mono;
    let file = cx.files.file(ino);
    file.lease.revoked = file.lease.revoked.max(serial);
    file.idle_since = file.idle_since.max(now);
    if file.lease.held.is_none() && (file.job.is_some() || file.reads > 0) {
        file.lease.recall = Some(Recalling {
            want: RecallKind::Release,
            serial,
            counted: recall.counted,
            stage: RecallStage::Draining,
            flush: Flush::default(),
            next_flush: None,
        });
        return;
    }
    // Drop a lapsed lease too, or a later grant would be taken for its continuation.
    file.lease.lapsed = file.lease.lapsed.filter(|lapsed| lapsed.serial > serial);
    cx.env.timers.set(now + CALL_DEADLINE, Wake::File(ino));
    if cx.files.file(ino).lease.held.is_some() {
        // This is an earlier grant. Failures are reported when the current one is returned.
        return send::report_lease(&mut cx.request_context(), LeaseDone::Released(ino, serial));
    }
    lease::send_return(cx, ino, serial);
}

/// Tells another mount, through the leader, if this one has finished writing a file. That mount repeats its question.
pub(crate) fn on_writers_query(cx: &mut ContentContext<'_>, recall: Recall) {
    let closed = LeaseDone::Closed(recall.ino, recall.serial, recall.round);
    match cx.files.by_ino.get_mut(&recall.ino) {
        Some(file) if file.is_being_written() => file.close_report = Some(closed),
        _ => send::report_lease(&mut cx.request_context(), closed),
    }
}

/// The kernel has dropped its pages of a file.
pub(crate) fn on_invalidated(cx: &mut ContentContext<'_>, ino: Ino) {
    if !pages::on_dropped(cx.files, cx.env, ino) {
        return;
    }
    if let Some(recall) = &mut cx.files.file(ino).lease.recall
        && recall.stage == RecallStage::Invalidating
    {
        recall.stage = RecallStage::Draining;
    }
    queue::advance(cx, ino);
}
