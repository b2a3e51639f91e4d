//! Failover for reads and writes of file data: holds overdue requests while [`super::probes`] finds the leader.

use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_schema::ids::{GroupId, NodeId, Renewal, SessionId};
use polyfs_schema::limits::CLIENT_RETRY;
use polyfs_schema::master_rpc::RegionLine;
use polyfs_schema::planted;
use polyfs_schema::request::{Answer, Aside, DataQuery, Header, Request, RequestBody};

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
    if is_pending && !planted!("payload_resent") {
        return None;
    }
    let is_cheap = messages.is_empty() && pending.payload.len() < BULK_BYTES_MIN;
    (is_cheap || requests.probes.leads(now, line.group, leader)).then_some(leader)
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
        cx.session.refresh_map(cx.env);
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

/// Handles the outcome of a message if it was a probe, and returns whether it was.
pub(super) fn probe_ended(
    cx: &mut RequestContext<'_>,
    message: MessageId,
    answer: Option<&Answer>,
) -> bool {
    let Some(Probe { group, node, .. }) = cx.requests.probes.take(message) else {
        return false;
    };
    if let Some(leader) = cx
        .requests
        .learn_leader(cx.env.now.mono, (group, node), answer)
    {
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
