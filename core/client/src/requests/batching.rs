//! Adds a call's operation to the last request of a write-back, so that both share a log entry.
//!
//! A request accepts a follow-up only before its first transmission. It stays the write-back's request, which never times
//! out. When the call does, retries omit the follow-up but keep the slot, so exactly one version is applied (P6).

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::attr::{FileKind, SetAttr};
use polyfs_schema::place::Ino;
use polyfs_schema::request::{FollowUp, LeaseKind, MetaOp, OpBatch, RequestBody};

use super::context::RequestContext;
use super::pending::{Follower, Owner};
use super::table::Requests;
use crate::env::Env;
use crate::ids::RequestId;
use crate::port::CallId;
use crate::routing::RegionMap;
use crate::timers::Wake;

/// The longest that a write-back started by close(2) waits for a follow-up.
const LINGER: Duration = Duration::from_millis(2);
/// The same in a split directory, where only some creates go to the file's region.
const LINGER_IF_SPLIT: Duration = Duration::from_millis(50);
/// Lingering requests occupy slots, so only this many may.
const LINGERING_MAX: usize = 8;

/// Lets the request that was just submitted for a file's write-back wait for a follow-up.
pub(crate) fn linger(requests: &mut Requests, env: &mut Env, ino: Ino, is_split: bool) {
    if let Some((id, pending)) = requests.open.iter_mut().next_back()
        && pending.owner == Owner::Job(ino, None)
        && requests.ready.pop_back_if(|last| last == id).is_some()
    {
        pending.retry.wake = env.now.mono + if is_split { LINGER_IF_SPLIT } else { LINGER };
        env.timers.set(pending.retry.wake, Wake::Request(*id));
        requests.lingering.insert(ino, *id);
    }
    if requests.lingering.len() > LINGERING_MAX
        && let Some((&oldest, _)) = requests.lingering.iter().min_by_key(|(_, id)| **id)
    {
        release(requests, env, oldest);
    }
}

/// Sends a file's lingering request, if it has one.
pub(crate) fn release(requests: &mut Requests, env: &mut Env, ino: Ino) -> Option<RequestId> {
    let id = requests.lingering.remove(&ino)?;
    env.timers
        .unset(requests.open.get(&id)?.retry.wake, Wake::Request(id));
    requests.ready.push_back(id);
    Some(id)
}

fn release_all(requests: &mut Requests, env: &mut Env) {
    while let Some(&ino) = requests.lingering.keys().next() {
        release(requests, env, ino);
    }
}

/// Adds a change of attributes to the file's lingering request. Returns whether it has one.
pub(crate) fn join_set_attr(
    cx: &mut RequestContext<'_>,
    ino: Ino,
    call: CallId,
    set: &SetAttr,
) -> bool {
    let follower = Follower::SetAttr(call, set.clone());
    // The leader refuses a token's whole batch if it sets a set-id bit.
    !set.is_privileged(FileKind::Regular) && join(cx, ino, FollowUp::SetAttr(set.clone()), follower)
}

/// Adds a call's create to a lingering request from the same directory, and returns whether it did. Any other mutation
/// releases all lingering requests, so that they stay ahead of it.
pub(super) fn join_create(cx: &mut RequestContext<'_>, owner: Owner, body: &RequestBody) -> bool {
    let (Owner::Task(task, Some(call)), RequestBody::MetaOp(op)) = (owner, body) else {
        return false;
    };
    if cx.requests.lingering.is_empty() {
        return false;
    }
    let Some(follow_up) = as_follow_up(op) else {
        release_all(cx.requests, cx.env);
        return false;
    };
    let mut lingering = cx.requests.lingering.keys().copied();
    let near = lingering.find(|ino| is_near(cx.regions, *ino, op));
    near.is_some_and(|ino| {
        join(
            cx,
            ino,
            follow_up,
            Follower::Create(task, call, Box::new(op.clone())),
        )
    })
}

/// Whether `op` is a create that could join a lingering request of this file.
pub(crate) fn can_follow(regions: &RegionMap, ino: Ino, op: &MetaOp) -> bool {
    as_follow_up(op).is_some() && is_near(regions, ino, op)
}

fn is_near(regions: &RegionMap, ino: Ino, op: &MetaOp) -> bool {
    let place = op.first_place();
    ino.bucket() == place.bucket() && regions.meta_group(ino) == regions.group_at(place)
}

fn as_follow_up(op: &MetaOp) -> Option<FollowUp> {
    let (MetaOp::Make {
        dir,
        salt,
        name,
        new,
        lease,
        ..
    }
    | MetaOp::MakeWithUmask {
        dir,
        salt,
        name,
        new,
        lease,
        ..
    }) = op
    else {
        return None;
    };
    let is_plain = new.kind == FileKind::Regular && !new.is_privileged();
    (is_plain && *lease == Some(LeaseKind::Exclusive)).then(|| FollowUp::Create {
        dir: *dir,
        salt: *salt,
        name: name.clone(),
        new: new.clone(),
        umask: if let MetaOp::MakeWithUmask { umask, .. } = op {
            *umask
        } else {
            0
        },
    })
}

fn join(cx: &mut RequestContext<'_>, ino: Ino, follow_up: FollowUp, follower: Follower) -> bool {
    let Some(id) = release(cx.requests, cx.env, ino) else {
        return false;
    };
    let pending = cx
        .requests
        .open
        .get_mut(&id)
        .expect("it was released just now");
    let RequestBody::MetaOp(op) = &mut pending.body else {
        return false;
    };
    if let MetaOp::TrackedContent {
        fence,
        change,
        effects,
        ..
    } = op
    {
        *op = MetaOp::Batch(Box::new(OpBatch {
            ino,
            fence: *fence,
            claims_chunk: false,
            change: change.clone(),
            effects: core::mem::take(effects),
            follow_up: None,
        }));
    }
    let MetaOp::Batch(batch) = op else {
        return false;
    };
    batch.follow_up = Some(follow_up);
    let mut added: Vec<_> = cx.metadata.affected_by(cx.regions, cx.env, op);
    added.retain(|key| !pending.aside.contains(key));
    cx.metadata.views.begin_mutation(&added);
    cx.metadata.views.forget_attr(ino);
    pending.aside.extend(added);
    let deadline = cx.env.deadlines.of(follower.call());
    let deadline = deadline.unwrap_or(cx.env.now.mono + cx.env.deadlines.timeout());
    cx.env.timers.set(deadline, Wake::Request(id));
    pending.retry.deadline = Some(deadline);
    pending.follower = Some(follower);
    true
}

/// Removes the follow-up of a call that is failing. The write-back continues under the same slot.
pub(crate) fn detach(cx: &mut RequestContext<'_>, id: RequestId) -> Option<Follower> {
    let pending = cx.requests.open.get_mut(&id)?;
    let follower = pending.follower.take()?;
    pending.had_follower = true;
    remove_follow_up(&mut pending.body);
    pending.retry.deadline = None;
    cx.env
        .timers
        .set(pending.retry.wake.max(cx.env.now.mono), Wake::Request(id));
    Some(follower)
}

pub(crate) fn remove_follow_up(body: &mut RequestBody) {
    if let RequestBody::MetaOp(MetaOp::Batch(batch)) = body {
        batch.follow_up = None;
    }
}
