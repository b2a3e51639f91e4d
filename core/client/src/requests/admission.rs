//! Admits requests through flow control and assigns their slots.

use super::context::RequestContext;
use super::pending::is_unfenced;
use super::slots::{Full, LONG_WRITES_MAX};
use crate::ids::RequestId;

/// Flow control has admitted a request.
pub(super) fn on_admitted(cx: &mut RequestContext<'_>, id: RequestId) {
    let Some(pending) = cx.requests.open.get_mut(&id) else {
        return;
    };
    pending.retry.awaits_window = false;
    if pending.slotted {
        let gives_back = pending.body.gives_back();
        await_slot(cx, id, gives_back);
    } else {
        cx.requests.ready.push_back(id);
    }
}

/// Starts the transfers that fit their window.
pub(crate) fn admit_transfers(cx: &mut RequestContext<'_>) {
    for (is_write, long_max) in [(false, usize::MAX), (true, LONG_WRITES_MAX)] {
        while let Some(id) = cx.requests.window(is_write).admit(long_max) {
            let progress = cx.requests.window(is_write).last_completion();
            if let Some(pending) = cx.requests.open.get_mut(&id) {
                pending.retry.progress = progress;
            }
            on_admitted(cx, id);
        }
    }
}

/// Queues an operation for a slot.
fn await_slot(cx: &mut RequestContext<'_>, id: RequestId, gives_back: bool) {
    if gives_back {
        cx.requests.slot_queue.next.push_front(id);
    } else {
        cx.requests.slot_queue.next.push_back(id);
    }
    assign_slots(cx);
}

/// Assigns free slots in queue order.
pub(crate) fn assign_slots(cx: &mut RequestContext<'_>) {
    let doubts_locks = cx.locks.may_be_lost(cx.session, cx.env);
    while let Some(id) = cx.requests.slot_queue.next.pop_front() {
        let Some(pending) = cx.requests.open.get_mut(&id) else {
            continue;
        };
        let line = cx.regions.find(pending.space, pending.place);
        let group = line.map(|line| line.group);
        let is_unavailable = |group| cx.requests.probes.is_unavailable(cx.env.now.mono, group);
        if pending.awaits_reclaim(cx.locks)
            || !cx.session.is_attended(cx.env)
            || pending.awaits_check(cx.env)
            || (doubts_locks && is_unfenced(&pending.body))
            || group.is_some_and(is_unavailable)
        {
            // It would occupy a slot that it cannot use.
            cx.requests.parked.insert(id);
            continue;
        }
        match cx.requests.slots.take(group, pending.body.gives_back()) {
            Ok(slot) => {
                debug_assert!(
                    pending.slot.is_none(),
                    "an operation keeps its slot until it ends (P6)"
                );
                pending.slot = Some(slot);
                cx.requests.ready.push_back(id);
            }
            Err(Full::Share(group)) => {
                let waiting = cx.requests.slot_queue.by_region.entry(group);
                waiting.or_default().push_back(id);
            }
            Err(Full::All) => return cx.requests.slot_queue.next.push_front(id),
        }
    }
}

/// Passes a finished operation's slot to the next in line.
pub(super) fn release_slot(cx: &mut RequestContext<'_>, slot: u8, was_answered: bool) {
    if let Some(group) = cx.requests.slots.release(slot) {
        let slot_queue = &mut cx.requests.slot_queue;
        if was_answered {
            slot_queue.last_commits.insert(group, cx.env.now.mono);
        }
        let open = &cx.requests.open;
        let waiting = slot_queue.by_region.get_mut(&group).into_iter();
        let mut waiting = waiting.flat_map(|waiting| core::iter::from_fn(|| waiting.pop_front()));
        slot_queue
            .next
            .extend(waiting.find(|id| open.contains_key(id)));
    }
    assign_slots(cx);
}
