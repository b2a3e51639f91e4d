//! Copies the queue to the mount's keeper, and rebuilds it from that copy after a crash of the worker.
//!
//! The queue is valid only under the crashed client's session, which holds the directory leases. A *rescuer* therefore
//! continues that session until the queue has committed. It repeats the request in flight under its slot, so that every
//! change applies once (P6). It knows nothing of the session's locks and content leases, and leaves them to expire.

use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::queue_log::{QueueEvent, QueueRecord, QueueSender};
use polyfs_schema::stored::Stored as _;

use super::driver;
use super::state::Deferral;
use crate::content::state::context::ContentContext;

/// Each rescuer's sequence numbers start this many bits up, above all that its predecessors can have used.
const SEQUENCE_BITS: u32 = 40;

/// A record for the keeper's copy of the deferred queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueUpdate {
    /// The record to append, whole or not at all.
    pub record: Vec<u8>,
    /// The number of the newest change. The record is needed until `committed` has reached it.
    pub last: u64,
    /// No change up to this one is still queued.
    pub committed: u64,
}

/// The next record, if the queue or its sender has changed.
pub(crate) fn poll(layer: &mut Deferral, cx: &ContentContext<'_>) -> Option<QueueUpdate> {
    let queue = &mut layer.queue;
    queue.log_flight(|| cx.requests.slot_of_queue());
    let events = queue.take_events();
    if events.is_empty() && queue.backlog() == 0 {
        return None;
    }
    let current = cx.session.export().map(|session| QueueSender {
        session,
        era: cx.env.era.current(),
        rescues: cx.env.rescues,
    });
    // The queue is discarded after its session has ended.
    let sender = current.or_else(|| layer.logged_sender.clone())?;
    let is_known = layer.logged_sender.replace(sender.clone()).as_ref() == Some(&sender);
    (!is_known || !events.is_empty()).then(|| QueueUpdate {
        record: QueueRecord { sender, events }.to_stored(),
        last: queue.last(),
        committed: queue.committed(),
    })
}

/// Fills the layer of a new client, and submits the requests that were in flight.
pub(crate) fn restore(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    records: Vec<QueueRecord>,
) {
    let (mut flight, mut chunks) = (None, SortedMap::new());
    for record in records {
        layer.logged_sender = Some(record.sender);
        for event in record.events {
            if let QueueEvent::Sent { is_batch, slot, .. } = event {
                flight = Some((is_batch, slot));
            } else if let QueueEvent::ChunkAllocated { chunk, fence } = event {
                chunks.insert(chunk.ino, (chunk, fence));
            }
            layer.queue.redo(event, cx.env.now.mono);
        }
    }
    layer.queue.start_log();
    layer.queue.hurry(layer.queue.last());
    layer.is_active = true;
    // The session acquires no more leases, so all of them count.
    layer.leases.last_grant = u64::MAX;

    let changes = layer.queue.in_flight();
    let flight = flight.filter(|_| !changes.is_empty());
    let slot = flight.map(|(_, slot)| slot);
    let floor = u64::from(cx.env.rescues) << SEQUENCE_BITS;
    cx.requests.continue_slots(floor, slot);
    match flight {
        Some((true, _)) => driver::send_batch(layer, cx, changes),
        Some((false, _)) => driver::send_single(cx, changes[0].change.to_op()),
        None => {}
    }
    // Writing the same bytes again is harmless. The end of the session fences a delayed copy.
    for (chunk, fence) in chunks.into_values() {
        driver::upload(layer, cx, chunk, fence);
    }
}
