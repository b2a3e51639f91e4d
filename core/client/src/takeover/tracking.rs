//! Follows calls and their replies, to record each program's files and locks.

use alloc::sync::Arc;

use polyfs_schema::error::FsError;
use polyfs_schema::limits::SESSION_TERM;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Handle, Outcome, Reply};

use crate::calls::sharing;
use crate::content::calls::replies;
use crate::content::state::fenced_files;
use crate::diagnosis::IoCause;
use crate::parts::Parts;
use crate::port::{CallId, Output, syncs_mount};
use crate::programs::own_files::Writer;
use crate::programs::state::{Effect, RunningCall};
use crate::programs::{Fact, Program};

/// `None` for a call that changes nothing.
fn effect_of(call: &Call) -> Option<Effect> {
    Some(match *call {
        Call::Write { ino, .. } => Effect::Write(ino),
        Call::Allocate { ino, .. }
        | Call::SetAttr {
            ino, size: Some(_), ..
        } => Effect::Resize(ino),
        Call::SetAttr { ino, .. } => Effect::SetAttr(ino),
        Call::Open { ino, flags } if flags.write || flags.truncate => {
            Effect::Open(ino, flags.truncate)
        }
        Call::Create { dir, flags, .. } => Effect::Create(dir, flags.write),
        Call::Make { dir, .. } => Effect::Create(dir, false),
        Call::SetLock { ino, owner, .. } => Effect::Lock(ino, owner),
        Call::Unlock { ino, owner, .. }
        | Call::Flush { ino, owner, .. }
        | Call::Release {
            ino,
            owner: Some(owner),
            ..
        } => Effect::Unlock(ino, owner),
        Call::Sync { .. } if syncs_mount(call) => return None,
        Call::Sync { .. }
        | Call::Unlink { .. }
        | Call::RemoveDir { .. }
        | Call::Rename { .. }
        | Call::Link { .. }
        | Call::SetXattr { .. }
        | Call::RemoveXattr { .. } => Effect::Other,
        Call::Lookup { .. }
        | Call::GetAttr { .. }
        | Call::Revalidate { .. }
        | Call::ReadLink { .. }
        | Call::Open { .. }
        | Call::Read { .. }
        | Call::Release { .. }
        | Call::OpenDir { .. }
        | Call::ReadDir { .. }
        | Call::ReleaseDir { .. }
        | Call::StatFs
        | Call::GetXattr { .. }
        | Call::ListXattr { .. }
        | Call::TestLock { .. }
        | Call::Seek { .. } => return None,
    })
}

/// Whether the client needs to know the program behind a call.
#[must_use]
pub fn needs_program(call: &Call) -> bool {
    let is_mapped = matches!(call, Call::Write { mapped: true, .. });
    !is_mapped && effect_of(call).is_some_and(|it| !matches!(it, Effect::Unlock(..)))
}

pub(crate) fn enable(parts: &mut Parts) {
    let (programs, now) = (&mut parts.programs, parts.env.now);
    if !core::mem::replace(&mut programs.is_enabled, true) {
        programs.present_until = now.mono + SESSION_TERM;
        programs.files.raise_horizon(&programs.machine, now.wall);
    }
}

/// Records a call. Returns false if it has failed, because its program is fenced.
pub(crate) fn admit(parts: &mut Parts, id: CallId, call: &Call) -> bool {
    let named = parts.programs.next.take().filter(|(of, _)| *of == id);
    if named.is_some() {
        enable(parts);
    }
    let programs = &mut parts.programs;
    if let Call::Release { handle, .. } = call
        && programs.handles.remove(handle).is_some()
    {
        programs.machine.forget(Fact::Handle(*handle));
    }
    let Some(effect) = effect_of(call).filter(|_| programs.is_enabled) else {
        return true;
    };
    let mut program = named.map(|(_, program)| program);
    if let Call::Write {
        handle,
        mapped: true,
        ..
    } = call
    {
        // The kernel sends it on behalf of the mapping.
        program = programs.handles.get(handle).cloned();
    }
    if !matches!(effect, Effect::Unlock(..)) && programs.is_fenced(program.as_deref()) {
        parts.env.causes.set(id, IoCause::Fenced);
        if let Effect::Write(ino) = effect {
            fenced_files::reject_write(&mut parts.files, ino);
        }
        replies::send(&mut parts.content_context(), id, Err(FsError::Io));
        return false;
    }
    if let Some(ino) = effect.file() {
        add_file(parts, ino, program.as_deref());
        let is_append = matches!(call, Call::Write { offset: None, .. });
        if is_append {
            parts.programs.files.mark_log(ino);
        }
        if let Some(attr) = parts.files.cached_attr(ino).cloned() {
            sharing::observe(parts, &attr);
        }
    }
    let (programs, since) = (&mut parts.programs, parts.env.now.wall);
    if let Some(ino) = effect.file().filter(|_| programs.check.is_none()) {
        programs.files.expect_own(&programs.machine, ino, since);
    }
    let is_fenced = false;
    programs.calls.insert(
        id,
        RunningCall {
            program,
            effect,
            since,
            is_fenced,
        },
    );
    true
}

fn add_file(parts: &mut Parts, ino: Ino, program: Option<&Program>) {
    let programs = &mut parts.programs;
    let started = program.map(|it| it.started + programs.skew.ahead);
    let dir = parts.metadata.hints.paths.dir_of(ino);
    (programs.files).add(&programs.machine, ino, dir, started.unwrap_or_default());
}

/// Records the result of a call, before the driver receives it.
pub(crate) fn on_reply(parts: &mut Parts, id: CallId, outcome: &mut Outcome) {
    let Some(call) = parts.programs.calls.remove(&id) else {
        return;
    };
    if call.is_fenced && outcome.is_err() {
        parts.env.causes.set(id, IoCause::Fenced);
        *outcome = Err(FsError::Io);
    }
    if parts.interrupts.is_abandoned(id) {
        parts.programs.calls.insert(id, call);
        parts.programs.abandoned.insert(id);
        return;
    }
    let program = call.program.as_ref();
    match (call.effect, &*outcome) {
        (Effect::Lock(ino, owner) | Effect::Unlock(ino, owner), _) => {
            let is_granted = matches!(call.effect, Effect::Lock(..)) && outcome.is_ok();
            let (kind, holder) = (
                parts.locks.strongest(ino, owner),
                program.filter(|_| is_granted),
            );
            parts.programs.set_lock((ino, owner), kind, holder.cloned());
        }
        (_, Err(FsError::Io)) => on_unknown_outcome(parts, &call),
        (Effect::Write(ino) | Effect::Resize(ino), Ok(_)) => on_written(parts, ino, program),
        (Effect::SetAttr(_), Ok(Reply::Attr(attr))) => {
            let programs = &mut parts.programs;
            (programs.files).note_own(&programs.machine, attr.ino, attr.ctime);
        }
        (Effect::Open(ino, truncates), Ok(Reply::Opened(handle))) => {
            on_opened(parts, *handle, program);
            if truncates {
                on_written(parts, ino, program);
            }
        }
        (Effect::Create(dir, writes), Ok(Reply::Attr(attr) | Reply::Created(attr, _))) => {
            let programs = &mut parts.programs;
            (programs.files).add(&programs.machine, attr.ino, Some(dir), attr.btime);
            if let (true, Ok(Reply::Created(_, handle))) = (writes, &*outcome) {
                on_opened(parts, *handle, program);
            }
        }
        _ => {}
    }
}

/// Records the replies that the driver has yet to receive.
pub(super) fn record_pending_replies(parts: &mut Parts) {
    let mut out = core::mem::take(&mut parts.env.out);
    for output in &mut out {
        if let Output::Reply { id, outcome } = output {
            on_reply(parts, *id, outcome);
        }
    }
    parts.env.out = out;
}

fn on_opened(parts: &mut Parts, handle: Handle, program: Option<&Arc<Program>>) {
    if let Some(program) = program {
        let programs = &mut parts.programs;
        programs.machine.save(Fact::Handle(handle), program.id.0);
        programs.handles.insert(handle, Arc::clone(program));
    }
}

fn on_written(parts: &mut Parts, ino: Ino, program: Option<&Arc<Program>>) {
    // Pruning may have removed it meanwhile.
    add_file(parts, ino, program.map(Arc::as_ref));
    let (last_write, buffered) = fenced_files::last_write(&parts.files, ino);
    let time = buffered.max(parts.deferral.attr(ino).map(|it| it.ctime));
    let (machine, files) = (&parts.programs.machine, &mut parts.programs.files);
    files.note_own(machine, ino, time.unwrap_or_default());
    if let Some(program) = program.cloned() {
        files.add_writer(
            machine,
            ino,
            Writer {
                program,
                last_write,
            },
        );
    }
}

/// The change may have taken effect, at a time that only its region knows.
fn on_unknown_outcome(parts: &mut Parts, call: &RunningCall) {
    let programs = &mut parts.programs;
    let absent_from = programs.check.as_ref().map(|it| it.absent_from);
    let latest = absent_from.unwrap_or(parts.env.now.wall) + programs.skew.ahead;
    if call.since > latest {
        return;
    }
    if let Some(ino) = call.effect.file() {
        programs.files.note_own(&programs.machine, ino, latest);
    } else if let Effect::Create(..) = call.effect {
        programs.files.raise_horizon(&programs.machine, latest);
    }
}

/// Notes the programs whose calls the deferred layer may have answered, and drops the records that are no longer needed.
pub(crate) fn tidy(parts: &mut Parts) {
    let programs = &mut parts.programs;
    if parts.deferral.has_backlog() {
        let changing = (programs.calls.values()).filter_map(|it| it.program.as_ref());
        (programs.deferring).extend(changing.map(|it| (it.id, Arc::clone(it))));
    } else if !programs.deferring.is_empty() {
        programs.deferring.clear();
    }
    for id in core::mem::take(&mut programs.abandoned) {
        if parts.interrupts.is_abandoned(id) {
            parts.programs.abandoned.insert(id);
        } else {
            on_reply(parts, id, &mut Err(FsError::Io));
        }
    }
    let programs = &mut parts.programs;
    if programs.check.is_none() && programs.files.needs_pruning() {
        let is_unsaved = |ino| fenced_files::has_unsaved(&parts.files, ino, u64::MAX);
        programs.files.prune(&programs.machine, &is_unsaved);
    }
}
