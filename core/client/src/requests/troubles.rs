//! Finds the requests that are stuck on the cluster and the calls that it serves too slowly, and remembers those that it has failed.
//!
//! These are not the cluster's fault, and do not count:
//!
//! * the time before this process was paused, and that in which it heard from no node and lost its session, if the request
//!   then completes soon
//! * waits for another mount's lease or lock, and for free space
//! * a request's wait in the mount's own queues, where the requests ahead count instead
//! * requests that no call depends on

use alloc::vec::Vec;
use core::cmp::Reverse;
use core::time::Duration;

use polyfs_collections::{CompactSort as _, SortedMap, SortedSet};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::GroupId;
use polyfs_schema::limits::SESSION_TERM;
use polyfs_schema::mount_health::{STUCK_AFTER, TROUBLES_MAX, Trouble};
use polyfs_schema::request::{Answer, MetaOp, MetaQuery, RequestBody, Space};
use polyfs_schema::time::Instant;

use super::context::RequestContext;
use super::pending::{Owner, PendingRequest};
use super::waits;
use crate::diagnosis::{RequestState, Resource, Wait};
use crate::ids::RequestId;
use crate::port::CallId;

/// While requests are open, the driver ticks every second. A gap this long is a pause of the process.
const PAUSE_MIN: Duration = Duration::from_secs(3);
/// After a lapse of the session, the requests that it has held up are answered within this time.
const RESUMPTION_TIME: Duration = Duration::from_secs(3);
/// A failure is reported for this long, unless its region serves such a request again.
const FAILURE_LIFE: Duration = Duration::from_secs(10);
/// An unresponsive mount has lost everything that it held by then.
const HOLDER_WAIT_MAX: Duration = SESSION_TERM.saturating_mul(2);

/// A call is reported this long after it was first seen, even if it makes progress. Status then shows it within 10 s of its start.
const SLOW_AFTER: Duration = Duration::from_secs(7);

/// A region, and whether the requests only read.
type Key = (GroupId, bool);

/// A series of failures.
#[derive(Debug)]
struct Failures {
    /// When the first of the requests last made progress.
    since: Instant,
    last: Instant,
    count: u32,
    is_data_lost: bool,
}

/// The history that the open requests do not show.
#[derive(Debug, Default)]
pub(crate) struct Troubles {
    failures: SortedMap<Key, Failures>,
    /// The first and the last of each region's latest series of responses that came too late for a lease.
    late: SortedMap<GroupId, (Instant, Instant)>,
    /// Since when each running call has waited for nothing but the cluster.
    calls: SortedMap<CallId, Instant>,
    last_input: Instant,
    /// The first and the last of the latest series of responses from nodes.
    contact: (Instant, Instant),
    /// No wait began before this.
    resumed: Instant,
    /// When the process last continued after a pause.
    unpaused: Instant,
}

impl Troubles {
    pub(crate) fn note_input(&mut self, now: Instant) {
        if now.since(self.last_input) >= PAUSE_MIN {
            (self.resumed, self.unpaused) = (now, now);
        }
        self.last_input = now;
    }

    /// A node has responded, if only with a refusal.
    pub(crate) fn note_contact(&mut self, now: Instant) {
        self.contact = (self.contact_since(now), now);
    }

    fn contact_since(&self, now: Instant) -> Instant {
        match now.since(self.contact.1) < PAUSE_MIN {
            true => self.contact.0,
            false => now,
        }
    }

    /// The master is reachable again. This machine may have been at fault, except while nodes responded.
    pub(crate) fn note_session(&mut self, now: Instant) {
        self.resumed = self.resumed.max(self.contact_since(now));
        self.failures.retain(|_, it| it.is_data_lost);
    }

    /// A call must start over, because the lease that it needs has expired while the region was responding.
    pub(crate) fn note_late(&mut self, now: Instant, region: GroupId) {
        self.late
            .retain(|_, (_, last)| now.since(*last) < FAILURE_LIFE);
        self.late.entry(region).or_insert((now, now)).1 = now;
    }

    /// Updates the running calls, and returns those that were also running at the previous check.
    pub(crate) fn old_calls(
        &mut self,
        now: Instant,
        running: impl Iterator<Item = CallId>,
    ) -> Vec<CallId> {
        let earlier = core::mem::take(&mut self.calls);
        (self.calls).extend(running.map(|id| (id, earlier.get(&id).copied().unwrap_or(now))));
        let old = self.calls.keys().filter(|id| earlier.contains_key(id));
        old.copied().collect()
    }

    fn add_failure(&mut self, now: Instant, key: Key, since: Instant, is_data_lost: bool) {
        self.failures
            .retain(|_, it| now.since(it.last) < FAILURE_LIFE);
        let failures = self.failures.entry(key).or_insert(Failures {
            since,
            last: now,
            count: 0,
            is_data_lost,
        });
        (failures.since, failures.last) = (failures.since.min(since), now);
        failures.count = failures.count.saturating_add(1);
        failures.is_data_lost &= is_data_lost;
    }
}

/// Records that a request is about to time out.
pub(crate) fn on_timeout(cx: &mut RequestContext<'_>, id: RequestId) {
    // After a pause, the deadline has passed without a chance to receive the response.
    if let Some((key, since)) = wait_for_cluster(cx, id)
        && since >= cx.requests.troubles.resumed
    {
        let now = cx.env.now.mono;
        cx.requests.troubles.add_failure(now, key, since, false);
    }
}

/// Records the final response to a request.
pub(crate) fn on_response(
    cx: &mut RequestContext<'_>,
    id: RequestId,
    region: GroupId,
    answer: &Answer,
) {
    let is_lost = matches!(
        answer,
        Answer::Meta(Err(FsError::Io)) | Answer::Data(Err(FsError::Io))
    );
    let troubles = &mut cx.requests.troubles;
    if !is_lost && troubles.failures.is_empty() {
        return;
    }
    let Some(pending) = cx.requests.open.get(&id).filter(|it| serves_call(it)) else {
        return;
    };
    let (now, key) = (cx.env.now.mono, (region, !pending.slotted));
    if is_lost {
        troubles.add_failure(now, key, now, true);
    } else if troubles
        .failures
        .get(&key)
        .is_some_and(|it| !it.is_data_lost)
    {
        troubles.failures.remove(&key);
    }
}

/// The regions and waits of those `calls` that have taken too long, in however many requests.
fn slow_calls(cx: &mut RequestContext<'_>, calls: &[(CallId, Wait)]) -> Vec<(GroupId, Duration)> {
    let (now, troubles) = (cx.env.now.mono, &mut cx.requests.troubles);
    let mut slow = Vec::new();
    for (id, wait) in calls {
        let since = troubles.calls.entry(*id).or_insert(now);
        if !is_for_cluster(wait) {
            *since = now;
        }
        let waited = now.since(troubles.resumed.max(*since));
        slow.extend(wait.region.zip((waited >= SLOW_AFTER).then_some(waited)));
    }
    slow
}

/// Whether the time of a wait counts against the cluster.
const fn is_for_cluster(wait: &Wait) -> bool {
    match (wait.resource, wait.state) {
        (Resource::Lock, _) | (_, Some(RequestState::NoSession | RequestState::NoSpace)) => false,
        (_, Some(_)) => !wait.is_contended,
        // Without a request of its own, a write-back waits for those of other files.
        (resource, None) => matches!(
            resource,
            Resource::WriteBack | Resource::Buffer | Resource::DeferredChanges
        ),
    }
}

/// The current troubles, the worst first. `calls` are the [old ones](Troubles::old_calls).
pub(crate) fn list(cx: &mut RequestContext<'_>, calls: &[(CallId, Wait)]) -> Vec<Trouble> {
    let (slow, cx) = (slow_calls(cx, calls), &*cx);
    let (now, troubles) = (cx.env.now.mono, &cx.requests.troubles);
    let mut found = SortedMap::new();
    for (key, failures) in &troubles.failures {
        if now.since(failures.last) < FAILURE_LIFE {
            let mut trouble = Trouble::new(key.0, key.1);
            trouble.waited = failures.last.since(failures.since);
            (trouble.failed, trouble.is_data_lost) = (failures.count, failures.is_data_lost);
            found.insert(*key, trouble);
        }
    }
    for (region, (first, last)) in &troubles.late {
        let waited = last.since(troubles.resumed.max(*first));
        if waited >= STUCK_AFTER && now.since(*last) < FAILURE_LIFE {
            // Some calls may still complete, so this does not count as an outage of reads.
            let trouble = (found.entry((*region, false))).or_insert(Trouble::new(*region, false));
            (trouble.waited, trouble.is_data_lost) = (trouble.waited.max(waited), false);
            trouble.stuck += 1;
        }
    }
    let open = cx.requests.open.iter();
    for (id, _) in open.filter(|(_, it)| now.since(it.submitted) >= STUCK_AFTER) {
        let Some((key, since)) = wait_for_cluster(cx, *id) else {
            continue;
        };
        // A request that outlasts the outage of the master has been stuck all along.
        let waited = now.since(match now.since(troubles.resumed) < RESUMPTION_TIME {
            true => since.max(troubles.resumed),
            false => since.max(troubles.unpaused),
        });
        if waited >= STUCK_AFTER {
            let trouble = found.entry(key).or_insert(Trouble::new(key.0, key.1));
            trouble.waited = trouble.waited.max(waited);
            trouble.stuck += 1;
            // A lost file must not hide that the region is stuck.
            trouble.is_data_lost = false;
        }
    }
    let stuck = found.values().filter(|it| it.stuck > 0);
    let stuck = SortedSet::from_iter(stuck.map(|it| it.region));
    for (region, waited) in slow.into_iter().filter(|it| !stuck.contains(&it.0)) {
        // They advance, so this is no outage of reads either.
        let trouble = (found.entry((region, false))).or_insert(Trouble::new(region, false));
        (trouble.waited, trouble.is_data_lost) = (trouble.waited.max(waited), false);
        trouble.stuck += 1;
    }

    let mut found = Vec::from_iter(found.into_values());
    found.compact_sort_by_key(|it| Reverse((it.is_read, it.waited)));
    found.truncate(TROUBLES_MAX);
    for trouble in &mut found {
        trouble.leader = cx.regions.leader(trouble.region);
    }
    found
}

/// For how long a request that saves writes or deferred changes has made no progress, for any reason but a pause of the process.
pub(crate) fn write_back_stall(cx: &RequestContext<'_>) -> Duration {
    let open = cx.requests.open.iter().map(|(_, pending)| pending);
    let saving = open.filter(|it| {
        it.slotted
            && matches!(
                it.owner,
                Owner::Job(..) | Owner::Batch(..) | Owner::Deferred(_)
            )
    });
    let progress = saving.map(|it| {
        cx.requests
            .last_progress(cx.regions, cx.env, it)
            .max(it.submitted)
    });
    let since = progress
        .min()
        .map(|it| it.max(cx.requests.troubles.unpaused));
    since.map_or(Duration::ZERO, |it| cx.env.now.mono.since(it))
}

/// The region that a request waits for, and when it last made progress. `None` if the cluster is not to blame.
fn wait_for_cluster(cx: &RequestContext<'_>, id: RequestId) -> Option<(Key, Instant)> {
    let (now, pending) = (cx.env.now.mono, cx.requests.open.get(&id)?);
    let wait = waits::of_request(cx, id).filter(|_| serves_call(pending))?;
    match wait.state? {
        RequestState::Queued | RequestState::NoSession | RequestState::NoSpace => return None,
        RequestState::Sent | RequestState::Unanswered | RequestState::Busy => {}
    }
    let progress = cx.requests.last_progress(cx.regions, cx.env, pending);
    let mut since = progress.max(pending.submitted);
    let mut is_read = !pending.slotted;
    if let Some(refused) = pending.retry.busy.filter(|_| pending.space == Space::Meta) {
        if !wait.is_contended {
            since = since.max(refused);
        } else if is_lock(&pending.body) || now.since(since) < HOLDER_WAIT_MAX {
            return None;
        } else {
            // The leader serves other files.
            is_read = false;
        }
    }
    Some(((wait.region?, is_read), since))
}

const fn serves_call(pending: &PendingRequest) -> bool {
    !matches!(pending.owner, Owner::Detached | Owner::Prefetch(_))
}

const fn is_lock(body: &RequestBody) -> bool {
    matches!(
        body,
        RequestBody::MetaOp(MetaOp::SetLock { .. })
            | RequestBody::MetaQuery(MetaQuery::TestLock { .. })
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_own_request_or_a_local_cause_excuses_a_call() {
        let sent = |resource, is_contended| Wait {
            state: Some(RequestState::Sent),
            is_contended,
            ..Wait::from(resource)
        };
        assert!(is_for_cluster(&sent(Resource::Metadata, false)));
        assert!(is_for_cluster(&sent(Resource::EarlierCall, false)));
        assert!(is_for_cluster(&Resource::WriteBack.into()));
        assert!(!is_for_cluster(&sent(Resource::Lease, true)));
        assert!(!is_for_cluster(&sent(Resource::Lock, false)));
        for local in [Resource::EarlierCall, Resource::DiskCache, Resource::Lease] {
            assert!(!is_for_cluster(&local.into()), "{local:?}");
        }
    }
}
