//! Keeps reads of file data off a group's task, which serves everybody and must not wait for a disk.
//!
//! A read with a log position or a snapshot bypasses that task if this replica can serve it (P8). Other reads are fetched first.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use polyfs_net::log_event::LogEvent;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_net::wire::{Refused, Reply};
use polyfs_raft::replica::Replica;
use polyfs_raft::state::ChunkPart;
use polyfs_replication::detector::DiskWork;
use polyfs_schema::request::{Answer, DataReply};

use super::{Event, Group, PendingRequest, refuse};

/// Reads of one group that wait for the disk at a time; more are refused.
const FETCHING_MAX: usize = 1024;
/// From this size, copying and checksumming cached data costs more than a change of threads.
const LANE_BYTES_MIN: u32 = 64 << 10;

/// Serves a request, or passes it to the group's task. Reads may overtake each other.
pub(super) fn dispatch<R: Runtime>(group: &Group<R>, pending: PendingRequest) {
    let slow_part = pending.request.body.chunk_read().and_then(|read| {
        let part = ChunkPart::new(read.chunk, read.offset, read.len)?;
        // `read_waits` does not look at old pages.
        let is_slow = read.len >= LANE_BYTES_MIN || pending.request.body.snapshot().is_some();
        (is_slow || group.replica().state().read_waits(&part)).then_some(part)
    });
    if slow_part.is_none() {
        return respond(group, pending, None);
    }
    if group.shared.fetching.fetch_add(1, Ordering::AcqRel) >= FETCHING_MAX {
        group.shared.fetching.fetch_sub(1, Ordering::AcqRel);
        return refuse(Event::Request(pending), Refused::Overloaded);
    }
    let (on_lane, timer) = (group.clone(), group.shared.detector.time(DiskWork::Read));
    drop(group.shared.runtime.blocking(Lane::Read, move || {
        respond(&on_lane, pending, slow_part);
        drop(timer);
        on_lane.shared.fetching.fetch_sub(1, Ordering::AcqRel);
    }));
}

fn respond<R: Runtime>(
    group: &Group<R>,
    mut pending: PendingRequest,
    slow_part: Option<ChunkPart>,
) {
    let replica = group.replica();
    let (shared, session) = (&group.shared, pending.request.header.session);
    if (pending.rights.is_none()
        || shared
            .gate
            .allows_token_read(shared.runtime.now().mono, session))
        && let Some((reply, bytes)) = read_directly(replica, &pending)
    {
        return (pending.answer)(Reply::Answer(Answer::Data(Ok(reply))), bytes);
    }
    // A follower is about to refuse it.
    let slow_part = slow_part.filter(|_| replica.is_leader());
    pending.fetched = slow_part.and_then(|part| replica.state().fetch(&part));
    group.send(Event::Request(pending));
}

fn read_directly<R: Runtime>(
    replica: &Replica<R>,
    pending: &PendingRequest,
) -> Option<(DataReply, Bytes)> {
    if !pending.request.body.is_replica_read() || !replica.is_trusted() {
        return None;
    }
    let found = replica
        .state()
        .serve_read(pending.rights, &pending.request)?;
    if !replica.is_leader() {
        polyfs_log::debug!(name: LogEvent::FollowerRead.name(), group = %replica.group(), "follower served a read");
    }
    Some(found)
}
