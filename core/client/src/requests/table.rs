//! All open requests: their queues, retry timers and progress.
//!
//! A timeout counts from the last progress. An operation with an unknown outcome is retried only under the same slot
//! and sequence number (P6).

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::deferred::DeferredOp;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Epoch, GroupId, NodeId, Renewal};
use polyfs_schema::limits::SHORT_BYTES_MAX;
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::planted;
use polyfs_schema::request::{Answer, ContentOp, MetaOp, Refusal, RequestBody, SlotUse, Space};
use polyfs_schema::time::Instant;

use super::local_replicas::LocalReplicas;
use super::pending::{
    FAILOVER_PAUSE, FAILOVER_PERIOD, Flight, Owner, PAUSE_MAX, PAUSE_MIN, PendingRequest,
};
use super::probes::Probes;
use super::slot_queue::SlotQueue;
use super::slots::Slots;
use super::troubles::Troubles;
use super::uncommitted::Uncommitted;
use super::window::Window;
use crate::env::Env;
use crate::ids::RequestId;
use crate::port::{CallId, MessageId};
use crate::programs::state::Probe;
use crate::routing::RegionMap;
use crate::session::Session;
use crate::timers::Wake;

/// All open requests.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    pub(super) open: SortedMap<RequestId, PendingRequest>,
    pub(super) flights: SortedMap<MessageId, Flight>,
    pub(super) in_flight: SortedMap<GroupId, u32>,
    pub(super) throttled: SortedMap<GroupId, VecDeque<RequestId>>,
    pub(super) slot_queue: SlotQueue,
    pub(super) reads: Window,
    pub(super) writes: Window,
    pub(super) probes: Probes,
    pub(crate) local_replicas: LocalReplicas,
    /// The driver reports every lost message.
    pub(crate) is_reliable: bool,
    pub(super) parked: SortedSet<RequestId>,
    pub(super) ready: VecDeque<RequestId>,
    /// Unsent write-back requests that wait for a follow-up, by file.
    pub(super) lingering: SortedMap<Ino, RequestId>,
    pub(super) slots: Slots,
    pub(crate) uncommitted: Uncommitted,
    pub(crate) troubles: Troubles,
}

impl Requests {
    /// Resumes the requests that wait for a valid session or a region map.
    pub(crate) fn unpark(&mut self) {
        for id in core::mem::take(&mut self.parked) {
            let awaits_slot = self.open.get(&id).is_some_and(PendingRequest::awaits_slot);
            if awaits_slot {
                self.slot_queue.push(id);
            } else {
                self.ready.push_back(id);
            }
        }
        self.slot_queue.map_changed();
    }

    /// Resumes parked requests, if there are any.
    pub(crate) fn try_parked(&mut self) {
        if !self.parked.is_empty() {
            self.unpark();
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.open.is_empty()
    }

    pub(crate) fn is_lingering(&self, ino: Ino) -> bool {
        self.lingering.contains_key(&ino)
    }

    pub(super) fn uncount(&mut self, id: RequestId) {
        let Some(group) = self
            .open
            .get_mut(&id)
            .and_then(|pending| pending.retry.counted.take())
        else {
            return;
        };
        let count = self
            .in_flight
            .get_mut(&group)
            .expect("a counted question's region has a count");
        *count -= 1;
        if let Some(next) = self.throttled.get_mut(&group).and_then(VecDeque::pop_front) {
            self.ready.push_back(next);
        }
    }

    pub(crate) const fn use_reliable_transport(&mut self) {
        self.is_reliable = true;
    }

    pub(crate) fn next_ready(&mut self) -> Option<RequestId> {
        self.ready.pop_front()
    }

    fn matching(&self, matches: impl Fn(&PendingRequest) -> bool) -> Vec<RequestId> {
        let found = self.open.iter().filter(|(_, pending)| matches(pending));
        found.map(|(id, _)| *id).collect()
    }

    /// The open requests of a file's job.
    pub(crate) fn of_job(&self, ino: Ino) -> Vec<RequestId> {
        self.matching(|it| matches!(it.owner, Owner::Job(of, _) | Owner::Batch(of, _) if of == ino))
    }

    /// The open requests of the deferred layer.
    pub(crate) fn of_deferral(&self) -> Vec<RequestId> {
        self.matching(|it| matches!(it.owner, Owner::Deferred(_)))
    }

    /// The slot of the request with the deferred queue's changes, and whether that is a batch.
    pub(crate) fn slot_of_queue(&self) -> Option<(SlotUse, bool)> {
        self.open.values().find_map(|it| {
            let (Owner::Deferred(_), RequestBody::MetaOp(op)) = (it.owner, &it.body) else {
                return None;
            };
            let is_batch = matches!(op, MetaOp::Deferred(DeferredOp::Apply { .. }));
            let has_changes = is_batch || !matches!(op, MetaOp::Deferred(_));
            Some((it.slot.filter(|_| has_changes)?, is_batch))
        })
    }

    /// When a request of the deferred layer last advanced.
    pub(crate) fn deferred_progress(&self, regions: &RegionMap, env: &Env) -> Instant {
        let open = self.of_deferral().into_iter();
        open.map(|id| self.last_progress(regions, env, &self.open[&id]))
            .max()
            .unwrap_or_default()
    }

    /// The open requests that reclaim locks.
    pub(crate) fn of_reclaim(&self) -> Vec<RequestId> {
        self.matching(|it| matches!(it.owner, Owner::Reclaim(_)))
    }

    /// The open requests of the check after an absence.
    /// Each comes with the time of its submission, or of the last progress of the lease holder that it waits for.
    pub(crate) fn of_check(&self) -> Vec<(RequestId, Probe, Instant)> {
        let of_request = |(id, it): (&RequestId, &PendingRequest)| {
            let Owner::Check(probe) = it.owner else {
                return None;
            };
            Some((*id, probe, it.submitted.max(it.retry.progress)))
        };
        self.open.iter().filter_map(of_request).collect()
    }

    /// The open requests that a call owns or shares.
    pub(crate) fn of_call(&self, call: CallId) -> Vec<RequestId> {
        self.matching(|it| {
            it.owner.call() == Some(call)
                || it.follower.as_ref().is_some_and(|it| it.call() == call)
        })
    }

    /// The call that owns a request.
    pub(crate) fn call_of(&self, id: RequestId) -> Option<CallId> {
        self.open.get(&id)?.owner.call()
    }

    /// Whether an open request may change the inode.
    pub(crate) fn is_changing(&self, ino: Ino) -> bool {
        self.open.values().any(|it| {
            matches!(&it.body, RequestBody::MetaOp(op) if op.footprint().recalls().any(|of| of == ino))
        })
    }

    /// Whether a request waits for the session or a check, apart from the check's own.
    pub(crate) fn has_parked(&self) -> bool {
        let mut parked = self.parked.iter().filter_map(|id| self.open.get(id));
        parked.any(|it| !matches!(it.owner, Owner::Check(_)))
    }

    /// The open requests that take or release a lock.
    pub(crate) fn lock_changes(&self) -> Vec<RequestId> {
        self.matching(|it| {
            matches!(
                it.body,
                RequestBody::MetaOp(MetaOp::SetLock { .. } | MetaOp::Unlock { .. })
            )
        })
    }

    /// The read-only requests of a call's task.
    pub(crate) fn queries_of(&self, call: CallId) -> Vec<RequestId> {
        self.matching(|it| {
            !it.slotted && matches!(it.owner, Owner::Task(_, Some(of)) if of == call)
        })
    }

    pub(super) const fn window(&mut self, is_write: bool) -> &mut Window {
        if is_write {
            &mut self.writes
        } else {
            &mut self.reads
        }
    }

    /// The limit on dirty bytes that follows from the measured commit rate.
    pub(crate) fn buffer_limit(&self) -> usize {
        self.writes.buffer_limit()
    }

    /// The inline content that open write-backs carry.
    pub(crate) fn inline_bytes(&self) -> usize {
        let edits = self.open.values().filter_map(|it| {
            let RequestBody::MetaOp(op) = &it.body else {
                return None;
            };
            op.content_change()
        });
        edits.map(ContentOp::inline_bytes).sum()
    }

    /// Whether writes are waiting for the window.
    pub(crate) fn is_congested(&self) -> bool {
        self.writes.is_full()
    }

    /// Whether reads are waiting for the window.
    pub(crate) fn has_queued_reads(&self) -> bool {
        self.reads.is_full()
    }

    /// Ends a read's attempt at a local follower, if `message` was that. Returns whether it is now repeated at the leader.
    pub(super) fn end_local_read(
        &mut self,
        now: Instant,
        id: RequestId,
        message: MessageId,
        is_served: bool,
    ) -> bool {
        let Some(pending) = self.open.get_mut(&id) else {
            return false;
        };
        let Some(read) = pending.retry.local.take_if(|it| it.message == message) else {
            return false;
        };
        if is_served {
            self.local_replicas.served(now, read);
        } else {
            self.local_replicas.refused(now, read);
            pending.retry.messages.retain(|sent| *sent != message);
            pending.retry.attempt += 1;
            self.ready.push_back(id);
        }
        !is_served
    }

    /// The renewal number to send. A short request overtakes longer writes, and a newer number in it would make the leader
    /// refuse those as too old (P8).
    pub(super) fn renewal_for(&self, id: RequestId, group: GroupId, current: Renewal) -> Renewal {
        let pending = &self.open[&id];
        let overtakes = pending.space == Space::Data && pending.payload.len() <= SHORT_BYTES_MAX;
        if !overtakes || pending.retry.attempt > 0 {
            return current;
        }
        let writes = self.writes.admitted().filter_map(|id| self.open.get(&id));
        writes
            .filter(|other| other.payload.len() > pending.payload.len())
            .filter_map(|other| self.flights.get(other.retry.messages.last()?))
            .filter(|flight| flight.group == group)
            .fold(current, |oldest, flight| oldest.min(flight.renewal))
    }

    /// Learns who leads from a replica's response; `None` if the connection failed. Returns the leader, if one is named.
    pub(super) fn learn_leader(
        &mut self,
        now: Instant,
        (group, node): (GroupId, NodeId),
        answer: Option<&Answer>,
    ) -> Option<NodeId> {
        match answer {
            Some(Answer::Refused(Refusal::NotLeader { leader })) => {
                self.probes.refute(group, node);
                let leader = leader.map(|(leader, _)| leader);
                leader.filter(|leader| self.probes.hint(now, group, *leader))
            }
            None | Some(Answer::Refused(Refusal::NoRegion | Refusal::Unavailable(_))) => {
                self.probes.refute(group, node);
                None
            }
            Some(_) => {
                self.probes.confirm(now, group, node);
                Some(node)
            }
        }
    }

    /// Tries again after a pause that grows, with jitter.
    pub(super) fn back_off(&mut self, env: &mut Env, id: RequestId) {
        let spread = env.rng.below(1000);
        self.uncount(id);
        let Some(pending) = self.open.get_mut(&id) else {
            return;
        };
        let is_failover = pending.retry.failed.is_some()
            && env.now.mono.since(pending.submitted) < FAILOVER_PERIOD;
        let limit = if is_failover {
            FAILOVER_PAUSE
        } else {
            PAUSE_MAX
        };
        let longest = (PAUSE_MIN * (1 << pending.retry.attempt.min(6))).min(limit);
        pending.retry.attempt += 1;
        let half = longest / 2;
        let pause = half + half * u32::try_from(spread).expect("below 1000") / 1000;
        pending.retry.wake = env.now.mono + pause;
        env.timers.set(pending.retry.wake, Wake::Request(id));
    }

    /// A retry keeps its slot and sequence number (P6).
    pub(super) fn prepare_retry(&mut self, id: RequestId) {
        if planted!("slot_reused_early")
            && let Some(pending) = self.open.get_mut(&id)
            && let Some(slot) = pending.slot
        {
            pending.slot = Some(self.slots.advance(slot.slot));
        }
    }

    /// The session has ended: late responses are ignored, and queries are repeated under the next session. Returns the
    /// operations in slots, whose outcomes can no longer be learnt.
    pub(crate) fn end_session(&mut self) -> Vec<RequestId> {
        self.flights.clear();
        let submitted = self.open.iter();
        let submitted = submitted.filter(|(_, pending)| pending.retry.counted.is_some());
        self.ready.extend(submitted.map(|(id, _)| *id));
        self.matching(|pending| pending.slot.is_some())
    }

    /// The response that stands for a request that is given up.
    pub(crate) fn failure(&self, id: RequestId) -> Option<Answer> {
        let pending = self.open.get(&id)?;
        let error = if pending.retry.no_space_since.is_some() {
            FsError::NoSpace
        } else {
            FsError::Io
        };
        let answer = match pending.space {
            Space::Meta => Answer::Meta(Err(error)),
            Space::Data => Answer::Data(Err(error)),
        };
        Some(answer)
    }

    /// The request's data region, if all nodes with its replicas were removed from the cluster.
    pub(crate) fn lost_region(&self, regions: &RegionMap, id: RequestId) -> Option<GroupId> {
        let pending = self.open.get(&id).filter(|it| it.space == Space::Data)?;
        let line = regions.find(pending.space, pending.place)?;
        (line.replicas.is_empty() && line.leader.is_none()).then_some(line.group)
    }

    /// When the request, or the traffic that it is queued behind, last advanced.
    pub(super) fn last_progress(
        &self,
        regions: &RegionMap,
        env: &Env,
        pending: &PendingRequest,
    ) -> Instant {
        let mut last = pending.retry.progress;
        let Some(line) = regions.find(pending.space, pending.place) else {
            return last;
        };
        if pending.retry.awaits_window {
            let window = if pending.slotted {
                &self.writes
            } else {
                &self.reads
            };
            let ahead = window.admitted().filter_map(|id| self.open.get(&id));
            let ahead = ahead.map(|ahead| self.last_progress(regions, env, ahead));
            return ahead.fold(window.last_completion(), Instant::max);
        }
        if pending.awaits_slot() || (pending.slotted && pending.space == Space::Data) {
            last = last.max(self.slot_queue.last_commit(line.group));
        }
        if pending.space == Space::Data {
            let messages = pending.retry.messages.iter();
            for flight in messages.filter_map(|message| self.flights.get(message)) {
                // A leader without a quorum receives bytes too.
                let confirmed = self.probes.last_confirmed(flight.group);
                // A read does not queue behind uploads, so those must not hide that it is stuck.
                let moved = match pending.slotted || !pending.payload.is_empty() {
                    true => env.links.last_transfer(flight.node),
                    false => env.links.last_download(flight.node),
                };
                last = last.max(confirmed.min(moved));
            }
        }
        last
    }

    /// The last progress of each file that has open requests.
    pub(crate) fn progress_by_file(
        &self,
        regions: &RegionMap,
        env: &Env,
    ) -> SortedMap<Ino, Instant> {
        let mut files = SortedMap::new();
        for pending in self.open.values() {
            let ino = match pending.owner {
                Owner::Job(ino, _) | Owner::Batch(ino, _) | Owner::Acquire(ino) => Some(ino),
                Owner::Read { ino, .. } => Some(ino),
                Owner::Task(..)
                | Owner::Part(..)
                | Owner::Map(_)
                | Owner::Bases(_)
                | Owner::Prefetch(_)
                | Owner::Deferred(_)
                | Owner::Reclaim(_)
                | Owner::Check(_)
                | Owner::Uncommitted(_)
                | Owner::Detached => None,
            };
            if let Some(ino) = ino {
                let last: &mut Instant = files.entry(ino).or_default();
                *last = self.last_progress(regions, env, pending).max(*last);
            }
        }
        files
    }

    /// Whether the request's deadline has passed without progress. If there was progress, the deadline is extended.
    pub(crate) fn has_expired(
        &mut self,
        regions: &RegionMap,
        env: &mut Env,
        id: RequestId,
    ) -> bool {
        let now = env.now.mono;
        let pending = self.open.get(&id);
        let Some(pending) = pending.filter(|it| it.retry.deadline.is_some_and(|at| at <= now))
        else {
            return false;
        };
        let progress = self.last_progress(regions, env, pending);
        let deadline = env.deadlines.after(progress);
        if deadline <= now || matches!(pending.owner, Owner::Detached | Owner::Prefetch(_)) {
            return true;
        }
        if let Some(call) = pending.owner.call() {
            env.deadlines.extend(progress, call);
        }
        if let Some(pending) = self.open.get_mut(&id) {
            pending.retry.deadline = Some(deadline);
        }
        env.timers.set(deadline, Wake::Request(id));
        false
    }

    /// The mount was paused for `span`.
    pub(crate) fn postpone_deadlines(&mut self, env: &mut Env, span: Duration) {
        for (id, pending) in &mut self.open {
            if let Some(deadline) = &mut pending.retry.deadline {
                env.timers.unset(*deadline, Wake::Request(*id));
                *deadline = *deadline + span;
                env.timers.set(*deadline, Wake::Request(*id));
            }
        }
    }

    /// A `Busy` refusal carried a marker, which changes while the mount that holds the file's lease makes progress.
    pub(super) fn note_holder_progress(
        &mut self,
        env: &mut Env,
        id: RequestId,
        marker: Bytes,
    ) -> Option<Ino> {
        let now = env.now.mono;
        if let Some(pending) = self.open.get_mut(&id)
            && !marker.is_empty()
            && marker != pending.retry.holder_marker
        {
            (pending.retry.holder_marker, pending.retry.progress) = (marker, now);
            let owner = pending.owner;
            if let Owner::Acquire(ino) = owner {
                return Some(ino);
            }
            if let Some(call) = owner.call() {
                env.deadlines.extend(now, call);
            }
        }
        None
    }

    /// Resends a region's waiting requests to its new leader.
    pub(crate) fn redirect_to(&mut self, regions: &RegionMap, group: GroupId, node: NodeId) {
        let mut hurried = Vec::new();
        for (id, pending) in &mut self.open {
            let line = regions.find(pending.space, pending.place);
            let last = pending.retry.messages.last();
            let flight = last.and_then(|message| self.flights.get(message));
            let elsewhere = flight.is_none_or(|flight| flight.node != node);
            if line.is_some_and(|line| line.group == group)
                && (pending.retry.attempt > 0 || pending.retry.counted.is_some())
                && elsewhere
            {
                pending.retry.failed = None;
                hurried.push(*id);
            }
        }
        for id in hurried {
            self.retry_now(id);
        }
    }

    fn retry_now(&mut self, id: RequestId) {
        let waits = self.parked.contains(&id)
            || self.ready.contains(&id)
            || self.throttled.values().any(|queue| queue.contains(&id));
        if !waits {
            self.prepare_retry(id);
            self.ready.push_back(id);
        }
    }

    /// Ignores responses to metadata requests sent to these places in an earlier epoch. They could carry a grant that the
    /// reassertion to the new leader omits (P8).
    pub(crate) fn discard_stale_epoch(&mut self, epoch: Epoch, places: Places) {
        let open = &self.open;
        let is_outlived = |flight: &Flight| {
            let pending = open.get(&flight.request);
            flight.epoch < epoch
                && flight.places.overlap(places).is_some()
                && pending.is_some_and(|pending| pending.space == Space::Meta)
        };
        let flights = self.flights.remove_if(.., |_, flight| is_outlived(flight));
        let awaited = flights.filter(|(message, flight)| {
            let retry = &open[&flight.request].retry;
            retry.counted.is_some() && retry.messages.last() == Some(message)
        });
        let awaited: Vec<RequestId> = awaited.map(|(_, flight)| flight.request).collect();
        for id in awaited {
            self.retry_now(id);
        }
    }

    /// Whether the session has lapsed, or some request has made no progress for `span`.
    pub(crate) fn is_in_outage(
        &self,
        regions: &RegionMap,
        session: &Session,
        env: &Env,
        span: Duration,
    ) -> bool {
        let now = env.now.mono;
        let is_stalled = |request: &PendingRequest| {
            now.since(
                request
                    .submitted
                    .max(self.last_progress(regions, env, request)),
            ) >= span
        };
        !session.is_valid(now) || self.open.values().any(is_stalled)
    }

    pub(crate) fn export_slots(&self) -> SortedMap<u8, u64> {
        self.slots.sequences().clone()
    }

    /// Regions would take a reused sequence number for a retry, and not apply the operation (P6).
    pub(crate) fn import_slots(&mut self, sequences: SortedMap<u8, u64>) {
        self.slots = Slots::after(sequences);
    }

    /// Continues a crashed client's session. The next operation repeats the one that it had sent under `repeated`.
    pub(crate) fn continue_slots(&mut self, floor: u64, repeated: Option<SlotUse>) {
        self.slots = Slots::continued(floor, repeated);
    }

    pub(crate) fn oldest(&self) -> Option<RequestId> {
        self.open.keys().next().copied()
    }
}
