//! Failover for reads and writes of file data: holds overdue requests while [`super::probes`] finds the leader.
//!
//! If the leader responds and a read does not end, its disk is slow, and the read is repeated at a follower.

use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_schema::codec;
use polyfs_schema::ids::{GroupId, NodeId, Renewal, SessionId};
use polyfs_schema::limits::CLIENT_RETRY;
use polyfs_schema::master_rpc::RegionLine;
use polyfs_schema::request::{Answer, Aside, DataQuery, Header, LogPosition, Request, RequestBody};

use super::context::RequestContext;
use super::pending::{PAUSE_MAX, PendingRequest};
use super::probes::Probe;
use super::table::Requests;
use super::window::BULK_BYTES_MIN;
use crate::env::Env;
use crate::ids::RequestId;
use crate::port::{MessageId, Output};
use crate::routing::RegionMap;
use crate::timers::Wake;

/// A request is repeated on a live connection only after this long without any progress: the node has dropped it.
const DROPPED_AFTER: Duration = Duration::from_secs(60);
/// A read is repeated at a follower after this time even if other data arrives, so that it may only be queued. That is longer
/// than flow control lets it wait.
const QUEUED_MAX: Duration = Duration::from_secs(5);

/// The node to send a data request to, unless it has to be held.
pub(super) fn transfer_target(
    requests: &Requests,
    regions: &RegionMap,
    env: &Env,
    id: RequestId,
    line: &RegionLine,
) -> Option<NodeId> {
    let (now, leader) = (env.now.mono, line.leader?);
    let pending = &requests.open[&id];
    let messages = &pending.retry.messages;
    let mut flights = messages.iter().filter_map(|it| requests.flights.get(it));
    let is_pending = flights.any(|flight| {
        (flight.group, flight.node) == (line.group, leader)
            && now.since(
                flight
                    .sent
                    .max(requests.last_progress(regions, env, pending)),
            ) < DROPPED_AFTER
    });
    if is_pending {
        return None;
    }
    let is_cheap = messages.is_empty() && pending.payload.len() < BULK_BYTES_MIN;
    (is_cheap || requests.probes.leads(now, line.group, leader)).then_some(leader)
}

/// The follower at which to repeat a read that its leader is slow to serve.
pub(super) fn hedge_target(
    requests: &Requests,
    env: &Env,
    id: RequestId,
    line: &RegionLine,
) -> Option<NodeId> {
    let (now, pending) = (env.now.mono, &requests.open[&id]);
    let flights = pending.retry.messages.iter();
    let flights = Vec::from_iter(flights.filter_map(|it| requests.flights.get(it)));
    let original = flights.iter().find(|it| Some(it.node) == line.leader)?;
    let overdue = env.links.timeout(original.node, CLIENT_RETRY);
    let is_link_idle = now.since(env.links.last_transfer(original.node)) >= overdue / 2;
    let is_slow = now.since(original.sent) >= if is_link_idle { overdue } else { QUEUED_MAX };
    if !is_slow || !pending.is_replica_read(env.era.snapshot().is_some()) {
        return None;
    }
    let willing = requests
        .local_replicas
        .willing(now, line, pending.body.read_position());
    let untried = Vec::from_iter(willing.filter(|node| flights.iter().all(|it| it.node != *node)));
    untried
        .get(pending.retry.attempt as usize % untried.len().max(1))
        .copied()
}

/// Holds a request until there is news of its region's leader.
pub(super) fn hold(cx: &mut RequestContext<'_>, id: RequestId, line: &RegionLine) {
    if let Some(pending) = cx.requests.open.get_mut(&id) {
        cx.env.timers.unset(pending.retry.wake, Wake::Request(id));
        pending.retry.held = Some(line.group);
        pending.retry.wake = cx.env.now.mono + CLIENT_RETRY;
        cx.env.timers.set(pending.retry.wake, Wake::Request(id));
        // It may have coincided with the wake-up that was just removed.
        if let Some(deadline) = pending.retry.deadline {
            cx.env.timers.set(deadline, Wake::Request(id));
        }
    }
    if !cx.requests.probes.is_probing(line.group) {
        send_probes(cx, line);
    }
}

/// Sends the next round of probes, if any request is still held.
pub(crate) fn drive_probes(cx: &mut RequestContext<'_>, group: GroupId) {
    let now = cx.env.now.mono;

    let line_of = |pending: &PendingRequest| {
        let line = cx.regions.find(pending.space, pending.place);
        line.filter(|line| line.group == group)
    };
    if cx.requests.probes.is_unavailable(now, group) {
        // Its requests move no bytes, and must not block those of other regions.
        for (id, _) in cx
            .requests
            .open
            .iter()
            .filter(|(_, it)| line_of(it).is_some())
        {
            cx.requests.reads.release(*id);
            cx.requests.writes.release(*id);
        }
    }
    let mut held = cx
        .requests
        .open
        .values()
        .filter(|it| it.retry.held == Some(group));
    let Some(line) = held.find_map(line_of).cloned() else {
        cx.requests.probes.stop(group);
        return cx.requests.try_parked();
    };
    if cx.requests.probes.unconfirmed_for(now, group) >= cx.env.links.longest_timeout(PAUSE_MAX) {
        // The replicas may have moved.
        cx.session.on_routing_failure(cx.env);
    }
    send_probes(cx, &line);
}

fn send_probes(cx: &mut RequestContext<'_>, line: &RegionLine) {
    let (sent, group) = (cx.env.now.mono, line.group);
    let next = cx.requests.probes.begin_round(sent, group);
    cx.env.timers.set(next, Wake::Probe(group));
    // Outside the mount's session: see `renewal_for`.
    let header = Header {
        group,
        epoch: line.epoch,
        session: SessionId::CLUSTER,
        renewal: Renewal(0),
        slot: None,
        seen: cx.metadata.hints.latest_time(),
        aside: Aside::default(),
    };
    let body = RequestBody::DataQuery(DataQuery::Verify { chunks: Vec::new() });
    let request = Request { header, body };
    for node in line.replicas.iter().map(|it| it.node).chain(line.leader) {
        let message = cx.env.next_message();
        if cx
            .requests
            .probes
            .try_send(message, Probe { group, node, sent })
        {
            cx.env.out.push_back(Output::Send {
                message,
                node,
                request: request.clone(),
                payload: Bytes::new(),
            });
        }
    }
}

/// The leader confirmed `confirmed` after the probe was sent, so it follows every write that an earlier read must see (P8).
fn set_read_positions(requests: &mut Requests, probe: Probe, confirmed: LogPosition) {
    for (_, pending) in &mut requests.open {
        if pending.retry.held == Some(probe.group)
            && pending.submitted < probe.sent
            && let RequestBody::DataQuery(DataQuery::ReadAt { position, .. }) = &mut pending.body
        {
            position.get_or_insert(confirmed);
        }
    }
}

/// Whether a node has answered neither an overdue request nor the probe that followed it.
fn is_silent(cx: &RequestContext<'_>, group: GroupId, node: NodeId) -> bool {
    let timeout = cx.env.links.timeout(node, CLIENT_RETRY);
    cx.requests.probes.awaits(group, node)
        && cx.requests.flights.values().any(|it| {
            (it.group, it.node) == (group, node) && cx.env.now.mono.since(it.sent) >= timeout
        })
}

/// Handles the outcome of a message if it was a probe, and returns whether it was.
pub(super) fn probe_ended(
    cx: &mut RequestContext<'_>,
    message: MessageId,
    response: Option<(&Answer, &Bytes)>,
) -> bool {
    let Some(probe) = cx.requests.probes.take(message) else {
        return false;
    };
    if let Some((Answer::Data(Ok(_)), payload)) = response
        && let Ok(position) = codec::decode("log position", payload)
    {
        set_read_positions(cx.requests, probe, position);
    }
    let (group, node, answer) = (probe.group, probe.node, response.map(|it| it.0));
    if let Some(leader) = cx
        .requests
        .learn_leader(cx.env.now.mono, (group, node), answer)
    {
        let old = cx.regions.leader(group).filter(|old| *old != leader);
        if let Some(old) = old.filter(|old| is_silent(cx, group, *old)) {
            cx.regions.avoid_node(old);
        }
        cx.regions.served_by(group, leader);
        let held = cx
            .requests
            .open
            .iter()
            .filter(|(_, it)| it.retry.held == Some(group));
        cx.requests.ready.extend(held.map(|(id, _)| *id));
        cx.requests.try_parked();
    }
    true
}
