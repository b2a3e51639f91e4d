//! Decides whether a call is answered locally, held or passed on, and corrects the responses of ordinary queries.

use polyfs_collections::SortedSet;
use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::request::Seen;
use polyfs_schema::vfs::{Call, LockOwner, Outcome, RenameMode, Reply};

use super::calls::{Held, Mutation, Query};
use super::names::{self, Path};
use super::state::{Deferral, Miss, is_configured};
use super::{files, ownership};
use crate::content::calls::replies;
use crate::content::state::cache::DEFERRED_QUEUE;
use crate::content::state::context::ContentContext;
use crate::content::state::deferred_files;
use crate::diagnosis::IoCause;
use crate::interrupts::Abandoned;
use crate::port::{CallId, Output, is_internal, syncs_mount};
use crate::timers::Wake;

/// A lease that an ordinary call ends after fewer inode changes cost more log entries than it saved.
const USEFUL_CHANGES: u64 = 8;

/// Returns the call if it takes the ordinary path now.
pub(crate) fn admit(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    id: CallId,
    call: Call,
) -> Option<Call> {
    if !layer.is_active {
        if !is_configured(cx.env) && !deferred_files::has_queue_error(cx.files) {
            return Some(call);
        }
        layer.is_active = true;
        for running in cx.env.deadlines.running().filter(|running| *running != id) {
            layer.calls.mutations.insert(
                running,
                Mutation {
                    by_name: true,
                    ..Mutation::default()
                },
            );
        }
    }
    layer.calls.forget_finished(&cx.env.deadlines);
    let answer = if let Some(error) = take_loss(layer, cx, &call) {
        cx.env.causes.inherit(id, DEFERRED_QUEUE);
        Err(Miss::Error(error))
    } else if layer.leases.is_abandoning() && !matches!(call, Call::ReleaseDir { .. }) {
        Err(Miss::Retry)
    } else if layer.is_enabled(cx) {
        await_turn(layer, cx, &call).and_then(|()| answer(layer, cx, id, &call))
    } else {
        ownership::close_all(layer, cx);
        Err(Miss::Ordinary)
    };
    match answer {
        Ok(reply) => replies::send(cx, id, Ok(reply)),
        Err(Miss::Error(error)) => replies::send(cx, id, Err(error)),
        Err(Miss::Retry) => layer.calls.held.push(Held {
            id,
            call,
            after: None,
        }),
        Err(Miss::Ordinary) => {
            let after = prepare_ordinary(layer, cx, id, &call);
            ownership::pass_open_files(layer, cx);
            if after <= layer.queue.committed() {
                return Some(call);
            }
            hold(layer, id, call, after);
        }
    }
    None
}

fn hold(layer: &mut Deferral, id: CallId, call: Call, after: u64) {
    layer.queue.hurry(after);
    layer.calls.held.push(Held {
        id,
        call,
        after: Some(after),
    });
}

/// Whether the call promises that earlier changes are durable.
pub(crate) fn is_sync(cx: &ContentContext<'_>, call: &Call) -> bool {
    if let Call::Write {
        ino,
        handle,
        mapped: false,
        ..
    } = call
    {
        return deferred_files::flags(cx.files, *ino, *handle)
            .is_some_and(|it| it.sync || it.direct);
    }
    matches!(call, Call::Sync { .. })
}

/// The error with which a program's sync reports a discarded queue. Nothing else consumes that report.
fn take_loss(layer: &Deferral, cx: &mut ContentContext<'_>, call: &Call) -> Option<FsError> {
    let reports = is_sync(cx, call) && !is_internal(call);
    let error = reports.then(|| deferred_files::take_queue_error(cx.files))?;
    let Call::Sync { ino, handle, .. } = call else {
        return error;
    };
    let error = error.or(layer.lost.contains(ino).then_some(FsError::Io))?;
    deferred_files::mark_reported(cx.files, *ino, *handle);
    Some(error)
}

/// Holds a call that would queue a change while another region has the turn.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "other calls seldom queue a change"
)]
fn await_turn(layer: &mut Deferral, cx: &mut ContentContext<'_>, call: &Call) -> Result<(), Miss> {
    let ino = match call {
        Call::Make { dir: ino, .. }
        | Call::Create { dir: ino, .. }
        | Call::Unlink { dir: ino, .. }
        | Call::RemoveDir { dir: ino, .. }
        | Call::Rename { dir: ino, .. }
        | Call::Link { to_dir: ino, .. }
        | Call::SetAttr { ino, .. }
        | Call::SetXattr { ino, .. } => *ino,
        Call::Flush { ino, .. } if layer.inodes.has_buffer(*ino) => *ino,
        _ => return Ok(()),
    };
    let region = cx.regions.meta_group(ino);
    let Some(end) = layer.turns.wait_until(region, cx.env.now.mono) else {
        return Ok(());
    };
    cx.env.timers.set(end, Wake::Deferred);
    Err(Miss::Retry)
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "all other calls take the ordinary path"
)]
fn answer(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    id: CallId,
    call: &Call,
) -> Result<Reply, Miss> {
    match call {
        Call::Lookup { dir, name } => names::lookup(layer, cx, (*dir, name)),
        Call::Make { dir, name, new } => {
            names::make(layer, cx, id, (*dir, name), new).map(Reply::Attr)
        }
        Call::Create {
            dir,
            name,
            new,
            flags,
        } if new.kind == FileKind::Regular => match names::make(layer, cx, id, (*dir, name), new) {
            Ok(attr) => {
                let handle = deferred_files::open(cx, attr.ino, *flags);
                Ok(Reply::Created(attr, handle))
            }
            Err(Miss::Error(FsError::Exists)) if !flags.exclusive => Err(Miss::Ordinary),
            Err(miss) => Err(miss),
        },
        Call::Unlink { dir, name } => names::remove(layer, cx, id, (*dir, name), |seen| {
            seen.kind != FileKind::Directory
        }),
        Call::RemoveDir { dir, name, victim } => {
            names::remove(layer, cx, id, (*dir, name), |seen| {
                seen.kind == FileKind::Directory && victim.is_none_or(|victim| victim == seen.ino)
            })
        }
        Call::Rename {
            dir,
            name,
            to_dir,
            to_name,
            mode: mode @ (RenameMode::Replace | RenameMode::NoReplace),
            victim: None,
        } => names::rename(layer, cx, id, [(*dir, name), (*to_dir, to_name)], *mode),
        Call::Link {
            ino,
            to_dir,
            to_name,
        } => names::link(layer, cx, id, *ino, (*to_dir, to_name)),
        Call::GetAttr { ino }
        | Call::Revalidate { ino, .. }
        | Call::SetAttr { ino, .. }
        | Call::ReadLink { ino }
        | Call::Open { ino, .. }
        | Call::Read { ino, .. }
        | Call::Write { ino, .. }
        | Call::GetXattr { ino, .. }
        | Call::ListXattr { ino }
        | Call::SetXattr { ino, .. }
        | Call::RemoveXattr { ino, .. } => files::answer(layer, cx, id, *ino, call),
        _ => Err(Miss::Ordinary),
    }
}

/// Gives up what an ordinary call concerns. Returns the last queued change that it must wait for.
fn prepare_ordinary(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    id: CallId,
    call: &Call,
) -> u64 {
    match call {
        Call::OpenDir { .. } | Call::ReleaseDir { .. } | Call::StatFs => 0,
        Call::GetAttr { ino }
        | Call::ReadLink { ino }
        | Call::GetXattr { ino, .. }
        | Call::ListXattr { ino } => layer.queue.last_of(*ino),
        Call::Lookup { dir, name } => {
            watch(layer, id, *dir, call);
            match names::known(layer, cx, (*dir, name)) {
                Some(Some(seen)) => layer.queue.last_of(seen.ino),
                None if layer.leases.dir(*dir).is_some() => 0,
                Some(None) | None => layer.queue.last_of(*dir),
            }
        }
        Call::ReadDir { ino, .. } => {
            watch(layer, id, *ino, call);
            layer.credits.on_listing();
            layer.queue.last_of(*ino)
        }
        Call::Open { ino, flags } if flags.truncate => {
            prepare_mutation(layer, cx, id, &[*ino], &[])
        }
        Call::Open { ino, .. }
        | Call::Revalidate { ino, .. }
        | Call::Read { ino, .. }
        | Call::Write { ino, .. }
        | Call::Seek { ino, .. }
        | Call::TestLock { ino, .. } => {
            give_up(layer, cx, *ino);
            if is_sync(cx, call) {
                layer.queue.last()
            } else {
                layer.queue.last_of(*ino)
            }
        }
        // Converting a lock can release it too.
        Call::SetLock { ino, .. } | Call::Unlock { ino, .. } => {
            give_up(layer, cx, *ino);
            layer.queue.last()
        }
        Call::Flush { ino, handle, owner } => {
            let after = prepare_close(layer, cx, *ino, Some(*owner));
            let waits = deferred_files::syncs_on_close(cx, *ino, *handle);
            if waits { layer.queue.last() } else { after }
        }
        Call::Release { ino, owner, .. } => prepare_close(layer, cx, *ino, *owner),
        Call::Sync { ino, .. } => {
            if syncs_mount(call) {
                // Only the content cache can collect the pages of a mapping.
                for ino in cx.files.used_files() {
                    ownership::disown(layer, cx, ino);
                }
            }
            ownership::seal(layer, cx, *ino);
            layer.inodes.note_sync(*ino);
            if planted!("deferred_fsync_skips_queue") {
                0
            } else {
                layer.queue.last()
            }
        }
        Call::Allocate { ino, .. } => {
            let source = cx.env.context(id).copy_from.map_or(*ino, |from| from.ino);
            prepare_mutation(layer, cx, id, &[*ino, source], &[])
        }
        Call::SetAttr { ino, .. }
        | Call::SetXattr { ino, .. }
        | Call::RemoveXattr { ino, .. }
        | Call::Make { dir: ino, .. } => prepare_mutation(layer, cx, id, &[*ino], &[]),
        Call::Create { dir, flags, .. } if flags.exclusive || cx.env.context(id).temporary => {
            prepare_mutation(layer, cx, id, &[*dir], &[])
        }
        Call::Create { dir, name, .. }
        | Call::Unlink { dir, name }
        | Call::RemoveDir { dir, name, .. } => {
            prepare_mutation(layer, cx, id, &[*dir], &[(*dir, name)])
        }
        Call::Rename {
            dir,
            name,
            to_dir,
            to_name,
            ..
        } => prepare_mutation(
            layer,
            cx,
            id,
            &[*dir, *to_dir],
            &[(*dir, name), (*to_dir, to_name)],
        ),
        Call::Link { ino, to_dir, .. } => prepare_mutation(layer, cx, id, &[*ino, *to_dir], &[]),
    }
}

fn watch(layer: &mut Deferral, id: CallId, dir: Ino, call: &Call) {
    let grant = layer.leases.dir(dir).map(|dir| dir.lease.grant);
    layer.calls.queries.insert(
        id,
        Query {
            call: call.clone(),
            grant,
            committed: SortedSet::new(),
        },
    );
}

/// A close waits for the queue if it releases locks.
fn prepare_close(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    ino: Ino,
    owner: Option<LockOwner>,
) -> u64 {
    ownership::seal(layer, cx, ino);
    let unlocks = owner.is_some_and(|owner| cx.locks.strongest(ino, owner).is_some());
    if unlocks { layer.queue.last() } else { 0 }
}

/// Leaves an inode to the ordinary layers. For a directory, that ends its lease.
fn give_up(layer: &mut Deferral, cx: &mut ContentContext<'_>, ino: Ino) {
    let Some(dir) = layer.leases.dir(ino) else {
        return ownership::disown(layer, cx, ino);
    };
    if dir.changes < USEFUL_CHANGES {
        layer
            .leases
            .back_off(ino, cx.env.now.mono + ownership::BACKOFF);
    }
    ownership::close(layer, cx, ino.bucket());
}

/// An ordinary mutation of `inos` and the targets of `paths` is durable at once, so it follows the whole queue.
fn prepare_mutation(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    id: CallId,
    inos: &[Ino],
    paths: &[Path<'_>],
) -> u64 {
    let mut mutation = Mutation {
        inos: inos.into(),
        by_name: !paths.is_empty(),
    };
    for path in paths {
        match names::known(layer, cx, *path) {
            Some(seen) => mutation.inos.extend(seen.map(|seen| seen.ino)),
            None if cx.metadata.is_absent(cx.regions, cx.env, *path) => {}
            None => ownership::close_all(layer, cx),
        }
    }
    for ino in &mutation.inos {
        give_up(layer, cx, *ino);
    }
    for (dir, request) in &mut layer.leases.acquiring {
        request.is_cancelled |= mutation.by_name || mutation.inos.contains(dir);
    }
    layer.calls.mutations.insert(id, mutation);
    layer.queue.last()
}

/// Brings the outcome of an ordinary call up to date with deferred changes. `None` if the call is repeated instead.
pub(crate) fn review(layer: &mut Deferral, id: CallId, mut outcome: Outcome) -> Option<Outcome> {
    let Some(query) = layer.calls.queries.remove(&id) else {
        return Some(outcome);
    };
    if let (Call::Lookup { dir, name }, Some(grant)) = (&query.call, query.grant) {
        if let Ok(Reply::Attr(attr)) = &outcome {
            layer.leases.learn_name(
                (*dir, grant),
                name,
                Some(Seen {
                    ino: attr.ino,
                    kind: attr.kind,
                }),
            );
        } else if outcome == Err(FsError::NotFound) {
            layer.leases.learn_name((*dir, grant), name, None);
        }
    }
    let is_outdated = |ino| layer.queue.last_of(ino) > 0 || query.may_have_missed(ino);
    if let Ok(Reply::Entries(entries)) = &mut outcome {
        for entry in entries.iter_mut().filter(|entry| entry.attr.is_some()) {
            let listed = entry.attr.take().filter(|attr| !is_outdated(attr.ino));
            entry.attr = layer.attr(entry.ino).cloned().or(listed);
        }
    } else if let Ok(Reply::Attr(attr)) = &mut outcome {
        if let Some(own) = layer.attr(attr.ino) {
            *attr = own.clone();
        } else if is_outdated(attr.ino) {
            let after = layer.queue.last_of(attr.ino);
            hold(layer, id, query.call, after);
            return None;
        }
        // Its creation was in flight when the queue was discarded.
        layer.lost.remove(&attr.ino);
    }
    Some(outcome)
}

/// Continues the held calls that can proceed.
pub(super) fn resume(layer: &mut Deferral, cx: &mut ContentContext<'_>) {
    for held in core::mem::take(&mut layer.calls.held) {
        let id = held.id;
        match held.after {
            None => {
                let call = admit(layer, cx, id, held.call);
                layer.calls.ready.extend(call.map(|call| (id, call)));
            }
            Some(after) if after <= layer.queue.committed() => {
                cx.env.deadlines.extend(cx.env.now.mono, id);
                layer.calls.ready.push_back((id, held.call));
            }
            Some(_) => layer.calls.held.push(held),
        }
    }
}

/// Fails a held call.
pub(super) fn fail(layer: &mut Deferral, cx: &mut ContentContext<'_>, held: Held, error: FsError) {
    let id = held.id;
    if let Call::Write { ino, mapped, .. } = held.call {
        deferred_files::reject_write(cx.files, ino, mapped);
    }
    if !held.must_run() {
        return replies::send(cx, id, Err(error));
    }
    if !cx.interrupts.is_abandoned(id) {
        cx.interrupts.abandon(id, Abandoned::default());
        cx.env.out.push_back(Output::Reply {
            id,
            outcome: Err(error),
        });
    }
    layer.calls.held.push(held);
}

/// After a loss, queries and internal syncs start over. Other held calls fail, since they may rely on lost changes or locks.
pub(super) fn fail_all(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    error: FsError,
    cause: IoCause,
) {
    for held in core::mem::take(&mut layer.calls.held) {
        if matches!(
            held.call,
            Call::Lookup { .. } | Call::GetAttr { .. } | Call::ReadDir { .. }
        ) || is_internal(&held.call)
        {
            layer.calls.held.push(Held {
                after: None,
                ..held
            });
        } else {
            cx.env.causes.set(held.id, cause);
            take_loss(layer, cx, &held.call);
            fail(layer, cx, held, error);
        }
    }
}
