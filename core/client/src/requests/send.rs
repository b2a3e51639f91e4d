//! Submits requests, routes them to a replica, and resends them.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_collections::SortedMap;
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::{CALL_DEADLINE, CLIENT_RETRY, REQUEST_DEADLINE};
use polyfs_schema::master_rpc::RegionLine;
use polyfs_schema::place::Place;
use polyfs_schema::request::{
    Aside, Header, LeaseDone, MetaOp, Request, RequestBody, SlotUse, Space,
};
use polyfs_schema::time::Instant;

use super::context::RequestContext;
use super::local_replicas::LocalRead;
use super::pending::{
    FAILOVER_PAUSE, Flight, Owner, PendingRequest, RetryState, is_patient, is_unfenced,
};
use super::target::target;
use super::{admission, batching, transfers};
use crate::env::Env;
use crate::ids::RequestId;
use crate::metadata::cache::{MetadataCache, keeps_xattrs};
use crate::port::{MessageId, Output};
use crate::routing::RegionMap;
use crate::timers::Wake;

/// Limits the requests in flight to one region, so that an unavailable one cannot exhaust the mount (P11).
const IN_FLIGHT_PER_REGION: u32 = 128;
/// A request that is retried through a long outage forgets its finished messages beyond this many.
const MESSAGES_KEPT: usize = 64;

/// Submits a request. Its response is delivered to `owner` exactly once, and never during this call.
pub(crate) fn submit(cx: &mut RequestContext<'_>, owner: Owner, body: RequestBody, payload: Bytes) {
    let (_, place) = target(&body);
    submit_at(cx, owner, place, body, payload);
}

/// Submits a request to the region that holds `place`.
pub(crate) fn submit_at(
    cx: &mut RequestContext<'_>,
    owner: Owner,
    place: Place,
    body: RequestBody,
    payload: Bytes,
) {
    if batching::join_create(cx, owner, &body) {
        return;
    }
    let id = open(cx, owner, place, body, payload);
    let pending = &cx.requests.open[&id];
    match (pending.bulk_bytes(), pending.slotted) {
        (Some(bytes), slotted) => cx.requests.window(slotted).enqueue(id, bytes),
        (None, _) => admission::on_admitted(cx, id),
    }
}

/// Submits an operation under the slot that it has had.
pub(super) fn submit_again(cx: &mut RequestContext<'_>, owner: Owner, op: MetaOp, slot: SlotUse) {
    let id = open(
        cx,
        owner,
        op.first_place(),
        RequestBody::MetaOp(op),
        Bytes::new(),
    );
    let pending = cx.requests.open.get_mut(&id).expect("opened above");
    (pending.slot, pending.retry.awaits_window) = (Some(slot), false);
    cx.requests.ready.push_back(id);
}

/// Adds a request to the table.
fn open(
    cx: &mut RequestContext<'_>,
    owner: Owner,
    place: Place,
    body: RequestBody,
    payload: Bytes,
) -> RequestId {
    let (space, _) = target(&body);
    let id = cx.env.next_request();
    // A data operation has a slot too: a late copy of one must not undo what was written after it.
    let slotted = match body {
        RequestBody::MetaOp(_) | RequestBody::DataOp(_) => true,
        RequestBody::MetaQuery(_)
        | RequestBody::DataQuery(_)
        | RequestBody::LeaseDone(_)
        | RequestBody::InEra(..)
        | RequestBody::AtSnapshot(..)
        | RequestBody::Txn(_) => false,
    };
    let aside = match &body {
        RequestBody::MetaOp(op) => cx.metadata.affected_by(cx.regions, cx.env, op),
        RequestBody::MetaQuery(_)
        | RequestBody::DataQuery(_)
        | RequestBody::DataOp(_)
        | RequestBody::LeaseDone(_)
        | RequestBody::InEra(..)
        | RequestBody::AtSnapshot(..)
        | RequestBody::Txn(_) => Vec::new(),
    };
    if let (Owner::Job(ino, None), RequestBody::MetaOp(_)) = (owner, &body) {
        cx.metadata.views.begin_write_back(ino, &aside);
    } else {
        cx.metadata.views.begin_mutation(&aside);
    }
    if !keeps_xattrs(&body) {
        cx.metadata.views.forget_xattrs(&aside);
    }
    let deadline = request_deadline(cx.env, owner);
    if let Some(deadline) = deadline {
        cx.env.timers.set(deadline, Wake::Request(id));
    }
    let pending = PendingRequest {
        owner,
        follower: None,
        had_follower: false,
        submitted: cx.env.now.mono,
        space,
        place,
        body,
        payload,
        slotted,
        slot: None,
        aside,
        follows: None,
        retry: RetryState {
            deadline,
            awaits_window: true,
            ..RetryState::default()
        },
    };
    cx.requests.open.insert(id, pending);
    id
}

pub(crate) fn transmit(cx: &mut RequestContext<'_>, id: RequestId) {
    withdraw(cx, id);
    let now = cx.env.now.mono;
    let must_wait = must_wait(cx, id);
    let Some(pending) = cx.requests.open.get_mut(&id) else {
        return;
    };
    pending.retry.held = None;
    let Some(live) = cx.session.live().filter(|_| !must_wait) else {
        cx.requests.parked.insert(id);
        return;
    };
    let line = cx.regions.find(pending.space, pending.place).cloned();
    let (failed, detours) = (pending.retry.failed, &mut pending.retry.detours);
    let next = |line| RegionMap::next_node(line, failed, detours);
    let node = line.as_ref().and_then(next);
    let (Some(line), Some(mut node)) = (line, node) else {
        cx.session.on_routing_failure(cx.env);
        return cx.requests.back_off(cx.env, id);
    };
    if pending.may_be_coming(&cx.requests.flights, node, now) {
        pending.retry.failed = Some(node);
        return cx.requests.back_off(cx.env, id);
    }
    let position = pending.body.read_position();
    let is_probed = cx.requests.is_reliable && pending.space == Space::Data;
    let (session, renewal) = (live.id, live.renewal);
    let local = follower_for(cx, id, &line, is_probed);
    if let Some(follower) = local {
        node = follower;
    } else if is_probed {
        match transfers::transfer_target(cx.requests, cx.regions, cx.env, id, &line) {
            Some(leader) => node = leader,
            None => return transfers::hold(cx, id, &line),
        }
    }
    let renewal = cx.requests.renewal_for(id, line.group, renewal);
    let pending = cx.requests.open.get_mut(&id).expect("found above");
    let count = cx.requests.in_flight.entry(line.group).or_insert(0);
    // Returns of leases and locks bypass the limit, to avoid deadlock between mounts.
    if *count >= IN_FLIGHT_PER_REGION && !pending.body.gives_back() {
        let queue = cx.requests.throttled.entry(line.group).or_default();
        queue.push_back(id);
        return;
    }
    *count += 1;
    let message = cx.env.next_message();
    let timeout = cx.env.links.timeout(node, CLIENT_RETRY);
    let wait = if is_patient(&pending.body) {
        REQUEST_DEADLINE
    } else if is_probed && local.is_none() && cx.requests.probes.is_overdue(now, node, timeout / 2)
    {
        // Followers name a failed leader until they have elected another, so the probes go on.
        FAILOVER_PAUSE
    } else {
        timeout
    };
    forget_finished(&mut pending.retry.messages, &cx.requests.flights);
    pending.retry.local = local.map(|node| LocalRead {
        message,
        group: line.group,
        node,
        position,
    });
    pending.retry.counted = Some(line.group);
    pending.retry.messages.push(message);
    pending.retry.wake = now + wait;
    cx.env.timers.set(now + wait, Wake::Request(id));
    cx.requests.slots.check_sent(pending.slot, pending.slotted);
    let header = Header {
        group: line.group,
        epoch: line.epoch,
        session,
        renewal,
        slot: pending.slot,
        seen: cx.metadata.hints.latest_time(),
        aside: aside(cx.metadata, cx.regions, cx.env, pending),
    };
    let request = Request {
        header,
        body: cx.env.era.wrap(pending.body.clone()),
    };
    let flight = Flight {
        request: id,
        node,
        group: line.group,
        epoch: line.epoch,
        places: line.places,
        sent: now,
        renewal,
    };
    cx.requests.flights.insert(message, flight);
    let payload = match pending.space {
        Space::Meta => (cx.requests.uncommitted.sequencing(cx.env, pending)).to_payload(),
        Space::Data => pending.payload.clone(),
    };
    cx.env.out.push_back(Output::Send {
        message,
        node,
        request,
        payload,
    });
}

/// Whether a request may not be sent yet, even with a session.
fn must_wait(cx: &mut RequestContext<'_>, id: RequestId) -> bool {
    let doubts_locks = cx.locks.may_be_lost(cx.session, cx.env);
    cx.requests.open.get_mut(&id).is_some_and(|pending| {
        // A resent change has returned while its locks were held.
        let is_new = !matches!(pending.owner, Owner::Uncommitted(_));
        cx.requests.uncommitted.delays(pending)
            || cx.env.era.withholds(&pending.body)
            || pending.awaits_reclaim(cx.locks)
            || !cx.session.is_attended(cx.env)
            || pending.awaits_check(cx.env)
            || doubts_locks && is_new && is_unfenced(&pending.body)
    })
}

/// Removes what an earlier attempt has left: its count in flight, and its place among the waiting requests.
fn withdraw(cx: &mut RequestContext<'_>, id: RequestId) {
    cx.requests.uncount(id);
    cx.requests.parked.remove(&id);
    cx.requests.lingering.retain(|_, other| *other != id);
}

/// The follower that should serve a read: a local one at first, and any other once the leader is late.
fn follower_for(
    cx: &mut RequestContext<'_>,
    id: RequestId,
    line: &RegionLine,
    is_probed: bool,
) -> Option<NodeId> {
    let pending = cx.requests.open.get(&id)?;
    let is_first = pending.retry.attempt == 0 && pending.retry.messages.is_empty();
    let position = pending.body.read_position();
    match is_first && pending.is_replica_read(cx.env.era.snapshot().is_some()) {
        true => cx
            .requests
            .local_replicas
            .choose(cx.env.now.mono, line, position),
        false if is_probed => transfers::hedge_target(cx.requests, cx.env, id, line),
        false => None,
    }
}

/// The header's field for views. Its default requests none.
fn aside(
    metadata: &MetadataCache,
    regions: &RegionMap,
    env: &Env,
    pending: &PendingRequest,
) -> Aside {
    let is_passive = |call| env.context(call).is_passive;
    if matches!(pending.body, RequestBody::MetaQuery(_))
        && pending.owner.call().is_some_and(is_passive)
    {
        return Aside::passive();
    }
    if matches!(pending.owner, Owner::Task(..))
        && metadata.is_uncacheable_listing(regions, env.now.mono, &pending.body)
        || matches!(pending.owner, Owner::Check(_))
    {
        return Aside::default();
    }
    metadata.views.aside(&pending.aside)
}

fn forget_finished(messages: &mut Vec<MessageId>, flights: &SortedMap<MessageId, Flight>) {
    if messages.len() > MESSAGES_KEPT {
        let first = messages[0];
        messages.retain(|it| *it == first || flights.contains_key(it));
    }
}

/// Retries a request whose message has timed out or whose backoff has ended.
pub(crate) fn on_timer(cx: &mut RequestContext<'_>, id: RequestId) {
    let now = cx.env.now.mono;
    let Some(pending) = cx.requests.open.get_mut(&id) else {
        return;
    };
    let waits = pending.awaits_slot()
        || pending.retry.awaits_window
        || cx.requests.parked.contains(&id)
        || cx
            .requests
            .throttled
            .values()
            .any(|queue| queue.contains(&id));
    if now < pending.retry.wake || waits {
        return;
    }
    if let Some(read) = pending.retry.local.take() {
        cx.requests.local_replicas.timed_out(now, read);
    }
    let is_probed = cx.requests.is_reliable && pending.space == Space::Data;
    if pending.retry.counted.is_some() && !is_probed {
        let last = pending.retry.messages.last();
        let node = last.and_then(|message| cx.requests.flights.get(message));
        pending.retry.failed = node.map(|flight| flight.node);
        pending.retry.unresponsive = pending.retry.failed;
        pending.retry.attempt += 1;
        cx.session.on_routing_failure(cx.env);
        cx.requests.prepare_retry(id);
    }
    cx.requests.ready.push_back(id);
}

/// Reports a returned, downgraded or flushed lease to its leader.
pub(crate) fn report_lease(cx: &mut RequestContext<'_>, done: LeaseDone) {
    if cx.env.era.snapshot().is_some() {
        return;
    }
    submit(
        cx,
        Owner::Detached,
        RequestBody::LeaseDone(done),
        Bytes::new(),
    );
}

/// When a new request times out. Write-back never does: its data would be lost.
fn request_deadline(env: &Env, owner: Owner) -> Option<Instant> {
    let now = env.now.mono;
    match (owner.call(), owner) {
        (Some(call), _) => env
            .deadlines
            .of(call)
            .or(Some(now + env.deadlines.timeout())),
        (
            None,
            Owner::Job(..)
            | Owner::Batch(..)
            | Owner::Deferred(_)
            | Owner::Reclaim(_)
            | Owner::Check(_)
            | Owner::Uncommitted(_),
        ) => None,
        (None, Owner::Prefetch(_)) => Some(now + env.links.longest_timeout(REQUEST_DEADLINE)),
        (None, _) => Some(now + CALL_DEADLINE),
    }
}
