//! Explains the delay or failure of open requests.

use core::time::Duration;

use polyfs_schema::request::Space;

use super::context::RequestContext;
use super::pending::{Follower, Owner, PendingRequest};
use crate::diagnosis::{IoCause, RequestState, Resource, Wait};
use crate::ids::RequestId;
use crate::port::CallId;

/// A leader that makes a request wait for another mount refuses it at least this often.
const REFUSAL_INTERVAL_MAX: Duration = Duration::from_secs(3);

/// The wait for a call's own oldest request.
pub(crate) fn of_call(cx: &RequestContext<'_>, call: CallId) -> Option<Wait> {
    let mut open = cx.requests.open.iter();
    let (id, _) = open.find(|(_, pending)| call_of(pending) == Some(call))?;
    of_request(cx, *id)
}

/// A wait for `resource`, which the requests of the selected owners provide.
pub(crate) fn behind(
    cx: &RequestContext<'_>,
    resource: Resource,
    selects: &dyn Fn(Owner) -> bool,
) -> Wait {
    let oldest = cx.requests.open.iter().find(|(_, it)| selects(it.owner));
    let wait = oldest.and_then(|(id, _)| of_request(cx, *id));
    wait.map_or(resource.into(), |wait| Wait { resource, ..wait })
}

/// The wait of a call that the deferred layer holds.
pub(crate) fn behind_deferral(cx: &RequestContext<'_>) -> Wait {
    behind(cx, Resource::DeferredChanges, &|owner| {
        matches!(owner, Owner::Deferred(_))
    })
}

pub(crate) fn of_request(cx: &RequestContext<'_>, id: RequestId) -> Option<Wait> {
    let pending = cx.requests.open.get(&id)?;
    let retry = &pending.retry;
    let state = if cx.requests.parked.contains(&id) && !cx.session.is_valid(cx.env.now.mono) {
        RequestState::NoSession
    } else if retry.no_space_since.is_some() {
        RequestState::NoSpace
    } else if retry.failed.is_some() || retry.held.is_some() {
        RequestState::Unanswered
    } else if retry.counted.is_some() {
        RequestState::Sent
    } else if retry.messages.is_empty() {
        RequestState::Queued
    } else {
        RequestState::Busy
    };

    let is_recent = |at| cx.env.now.mono.since(at) < REFUSAL_INTERVAL_MAX;
    let line = cx.regions.find(pending.space, pending.place);
    let message = retry
        .messages
        .last()
        .filter(|_| state == RequestState::Sent);
    let flight = message.and_then(|it| cx.requests.flights.get(it));
    Some(Wait {
        resource: match pending.space {
            Space::Meta => Resource::Metadata,
            Space::Data => Resource::Data,
        },
        state: Some(state),
        region: line.map(|line| line.group),
        node: flight.map(|it| it.node).or_else(|| line?.leader),
        is_contended: pending.space == Space::Meta && retry.busy.is_some_and(is_recent),
    })
}

/// Records why a request is about to fail, for the calls that fail with it.
pub(crate) fn record_failure(cx: &mut RequestContext<'_>, id: RequestId, cause: IoCause) {
    let Some(pending) = cx.requests.open.get(&id) else {
        return;
    };
    if let Some(call) = call_of(pending) {
        cx.env.causes.set(call, cause);
    } else if let Owner::Acquire(ino) = pending.owner
        // After a timeout, the request is repeated.
        && matches!(cause, IoCause::Rejected(..))
    {
        cx.env.causes.set_for_file(ino, cause);
    }
}

fn call_of(pending: &PendingRequest) -> Option<CallId> {
    let follower = pending.follower.as_ref().map(Follower::call);
    follower.or(pending.owner.call())
}
