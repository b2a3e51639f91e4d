//! Handles responses, refusals and failed deliveries, and reports to the caller what other parts must do.

use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::place::Ino;
use polyfs_schema::request::{self, Answer, DataReply, MetaOp, Refusal, RequestBody, Space};
use polyfs_schema::time::Instant;

use super::context::RequestContext;
use super::pending::{Flight, Follower, Owner, wants_lease};
use super::{admission, transfers};
use crate::ids::RequestId;
use crate::metadata::views::ViewKey;
use crate::port::MessageId;
use crate::routing::Route;
use crate::timers::Wake;

/// A request refused for lack of space fails after this long, even if an earlier copy is in flight.
const NO_SPACE_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of redirects that a request follows without backoff.
const REDIRECTS_MAX: u32 = 8;

/// What a response from a region means for the other parts.
#[derive(Debug)]
pub(crate) enum RequestEvent {
    Completed {
        id: RequestId,
        answer: Answer,
        route: Route,
        views: Option<request::Views>,
        /// The region's leaders may wait for this mount from now on.
        may_lease: bool,
    },
    /// The request must fail because disks are full.
    NoSpace(RequestId),
    /// The mount that holds this file's lease is making progress.
    HolderProgress(Ino),
    NotLeader(GroupId, NodeId),
    Split,
    SessionEnded,
}

/// A request that has ended.
#[derive(Debug)]
pub(crate) struct Retired {
    pub(crate) owner: Owner,
    pub(crate) follower: Option<Follower>,
    /// The response may be to a copy with a follow-up that `body` no longer has.
    pub(crate) had_follower: bool,
    pub(crate) body: RequestBody,
    pub(crate) payload_len: usize,
    pub(crate) submitted: Instant,
    /// The views that it may have changed.
    pub(crate) affected: Vec<ViewKey>,
    /// No copy of it can take effect later.
    pub(crate) is_settled: bool,
}

pub(crate) fn on_undelivered(cx: &mut RequestContext<'_>, message: MessageId) {
    if transfers::probe_ended(cx, message, None) {
        return;
    }
    let Some(flight) = cx.requests.flights.remove(&message) else {
        return;
    };
    let id = flight.request;
    if cx
        .requests
        .end_local_read(cx.env.now.mono, id, message, false)
    {
        return;
    }
    cx.requests.probes.refute(flight.group, flight.node);
    if let Some(pending) = cx.requests.open.get_mut(&id)
        && pending.retry.messages.last() == Some(&message)
    {
        pending.retry.failed = Some(flight.node);
        // All known replicas may have moved.
        cx.session.on_routing_failure(cx.env);
        cx.requests.prepare_retry(id);
        cx.requests.back_off(cx.env, id);
    }
}

/// Handles a response. Most refusals only lead to a retry, and produce no event.
pub(crate) fn on_response(
    cx: &mut RequestContext<'_>,
    message: MessageId,
    answer: Answer,
    payload: Bytes,
) -> Option<RequestEvent> {
    if transfers::probe_ended(cx, message, Some((&answer, &payload))) {
        return None;
    }
    let flight = cx.requests.flights.remove(&message)?;
    let id = flight.request;
    if !cx.requests.open.contains_key(&id) {
        return None;
    }
    let (answer, views) = answer.and_its_views();
    let is_served = matches!(answer, Answer::Data(Ok(_)));
    if cx
        .requests
        .end_local_read(cx.env.now.mono, id, message, is_served)
    {
        return None;
    }
    let may_be_follower = matches!(answer, Answer::Data(Ok(DataReply::Done)))
        && cx.requests.open[&id].is_replica_read(cx.env.era.snapshot().is_some());
    if cx.requests.open[&id].space == Space::Data && !may_be_follower {
        let replica = (flight.group, flight.node);
        cx.requests
            .learn_leader(cx.env.now.mono, replica, Some(&answer));
    }
    if let Answer::Refused(refusal) = answer {
        let progressed = cx.requests.note_holder_progress(cx.env, id, payload);
        let latest = cx.requests.open[&id].retry.messages.last() == Some(&message);
        return on_refusal(cx, id, message, flight, refusal, latest)
            .or(progressed.map(RequestEvent::HolderProgress));
    }
    let route = flight.route(message, payload);
    if !may_be_follower {
        cx.regions.served_by(flight.group, flight.node);
    }
    let body = &cx.requests.open[&id].body;
    // After a reservation the region asks this mount about its orphans (P9). An idle mount is reachable only where it sends
    // lease frames.
    let needs_route = cx.env.minimises_idle_traffic
        && matches!(body, RequestBody::MetaOp(MetaOp::Reserve { .. }));
    let may_lease = wants_lease(body) || needs_route;
    Some(RequestEvent::Completed {
        id,
        answer,
        route,
        views,
        may_lease,
    })
}

fn on_refusal(
    cx: &mut RequestContext<'_>,
    id: RequestId,
    message: MessageId,
    flight: Flight,
    refusal: Refusal,
    latest: bool,
) -> Option<RequestEvent> {
    let now = cx.env.now.mono;
    let pending = cx.requests.open.get_mut(&id).expect("the caller looked");
    match refusal {
        Refusal::Fenced | Refusal::NoLease | Refusal::Changed => {
            let route = flight.route(message, Bytes::new());
            return Some(RequestEvent::Completed {
                id,
                answer: Answer::Refused(refusal),
                route,
                views: None,
                may_lease: false,
            });
        }
        Refusal::SessionEnded if cx.session.live().is_some() => {
            return Some(RequestEvent::SessionEnded);
        }
        Refusal::SessionEnded => {
            cx.requests.ready.push_back(id);
            return None;
        }
        Refusal::OldSequence => return None,
        Refusal::NotLeader { leader } => {
            // Ignore a hint that names the node which just timed out.
            let leader = leader
                .map(|(node, _)| node)
                .filter(|node| pending.retry.unresponsive != Some(*node));
            // Replicas that name each other must not keep the request circling.
            let follows_hint = pending.retry.attempt < 3 || pending.retry.failed.is_some();
            pending.retry.failed = match leader {
                Some(node) if node != flight.node => None,
                _ => Some(flight.node),
            };
            let at_once = pending.retry.failed.is_none() && follows_hint;
            if latest && at_once {
                pending.retry.attempt += 1;
                cx.requests.ready.push_back(id);
            }
            cx.regions.update_leader(flight.group, leader);
            if latest && !at_once {
                cx.requests.back_off(cx.env, id);
            }
            return Some(RequestEvent::NotLeader(flight.group, flight.node));
        }
        Refusal::Epoch { epoch, places } => {
            cx.regions.update_epoch(flight.group, epoch, places);
            follow_redirect(cx, id, latest);
            return None;
        }
        Refusal::Split(split) => {
            cx.regions.apply_split(flight.group, flight.node, &split);
            follow_redirect(cx, id, latest);
            return Some(RequestEvent::Split);
        }
        Refusal::NoRegion => {
            pending.retry.failed = Some(flight.node);
            cx.session.on_routing_failure(cx.env);
        }
        Refusal::Renewal => cx.session.renew_soon(cx.env),
        Refusal::Busy if latest => pending.retry.busy = Some(now),
        // The leader has replaced it by a later copy.
        Refusal::Busy => {}
        Refusal::ReserveOnly => {
            pending.retry.messages.retain(|sent| *sent != message);
            let since = *pending.retry.no_space_since.get_or_insert(now);
            // With no other copy in flight, it can never be applied.
            let alone = pending.retry.messages.is_empty();
            if latest && (alone || now.since(since) >= NO_SPACE_TIMEOUT) {
                return Some(RequestEvent::NoSpace(id));
            }
        }
        Refusal::Unavailable(_) => pending.retry.failed = Some(flight.node),
    }
    if latest {
        cx.requests.back_off(cx.env, id);
    }
    None
}

/// Removes a request and frees its slot and window. `route` is `None` if it was given up.
pub(crate) fn retire(
    cx: &mut RequestContext<'_>,
    id: RequestId,
    answer: &Answer,
    route: Option<&Route>,
) -> Option<Retired> {
    cx.requests.uncount(id);
    let pending = cx.requests.open.remove(&id)?;
    if let Some(bytes) = pending.bulk_bytes() {
        let window = cx.requests.window(pending.slotted);
        window.release(id);
        if pending.retry.awaits_window {
            window.cancel(id);
        } else if let (Some(route), Answer::Data(Ok(_))) = (route, answer) {
            window.completed(cx.env.now.mono, route.sent, bytes);
        }
    }
    cx.env.timers.unset(pending.retry.wake, Wake::Request(id));
    if let Some(deadline) = pending.retry.deadline {
        cx.env.timers.unset(deadline, Wake::Request(id));
    }
    for message in &pending.retry.messages {
        cx.requests.flights.remove(message);
    }
    cx.requests.parked.remove(&id);
    cx.requests.lingering.retain(|_, other| *other != id);
    for queue in cx.requests.throttled.values_mut() {
        queue.retain(|other| *other != id);
    }
    let is_retained = matches!((answer, route), (Answer::Meta(Ok(reply)), Some(route))
        if cx.requests.uncommitted.retain(cx.env.now.mono, &pending, reply, route));
    if let Some(slot) = pending.slot.filter(|_| !is_retained) {
        admission::release_slot(cx, slot.slot, route.is_some());
    }
    // A refusal is not recorded in the slot, so another copy of the request may still be applied.
    let once = pending.retry.messages.len() <= 1;
    Some(Retired {
        is_settled: route.is_some() && (once || !matches!(answer, Answer::Refused(_))),
        owner: pending.owner,
        follower: pending.follower,
        had_follower: pending.had_follower,
        body: pending.body,
        payload_len: pending.payload.len(),
        submitted: pending.submitted,
        affected: pending.aside,
    })
}

/// Retries after a refusal has corrected the map. `latest` is false if the refusal was of an earlier copy.
fn follow_redirect(cx: &mut RequestContext<'_>, id: RequestId, latest: bool) {
    let pending = cx
        .requests
        .open
        .get_mut(&id)
        .expect("it was refused just now");
    if latest && pending.retry.attempt < REDIRECTS_MAX {
        pending.retry.attempt += 1;
        return cx.requests.ready.push_back(id);
    }
    cx.session.on_routing_failure(cx.env);
    if latest {
        cx.requests.back_off(cx.env, id);
    }
}
