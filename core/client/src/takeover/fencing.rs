//! Stops a program: fails its calls, discards its unsaved changes and releases its locks.

use alloc::sync::Arc;
use alloc::vec::Vec;

use polyfs_collections::SortedSet;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::request::Answer;
use polyfs_schema::vfs::LockKind;
use polyfs_schema::volume::Setting;

use super::tracking;
use crate::calls::{completion, locking, runner};
use crate::content::calls::{replies, withdraw};
use crate::content::state::fenced_files;
use crate::deferred::driver;
use crate::diagnosis::IoCause;
use crate::notices::LossCause;
use crate::parts::Parts;
use crate::port::CallId;
use crate::programs::state::{Effect, Probe};
use crate::programs::{Fact, FenceCause, Program, ProgramId};

/// The fences of exited programs are dropped once there are this many, and twice as many as after the last time.
const FENCED_MIN: usize = 256;

/// Fences a program and its descendants. If it has exited, only its own unsaved changes and calls are dropped.
pub(crate) fn fence(parts: &mut Parts, id: ProgramId, cause: FenceCause) {
    tracking::enable(parts);
    if parts.programs.fenced.contains(&id) {
        return;
    }
    tracking::record_pending_replies(parts);
    let programs = &mut parts.programs;
    let is_running = programs.machine.is_running(id);
    // A replaced container that has stopped may still have left writes.
    let has_descendants = is_running || id.is_container();
    let covers = move |it: &Program| it.id == id || (has_descendants && it.belongs_to(id));
    if has_descendants {
        prune(parts);
        let programs = &mut parts.programs;
        programs.machine.save(Fact::Fenced(id), 1);
        programs.fenced.insert(id);
        // They lose their ancestors when those exit.
        let mut descendants = programs.machine.descendants(id);
        descendants.extend(programs.known().filter(|it| covers(it)).map(|it| it.id));
        for descendant in descendants {
            if programs.fenced.insert(descendant) {
                programs.machine.save(Fact::Fenced(descendant), 0);
            }
        }
    }
    if is_running {
        parts.programs.machine.report(id, &cause);
    }
    stop(parts, &covers);
}

/// Lifts the fence of a container's later runs.
pub(crate) fn unfence(parts: &mut Parts, id: ProgramId) {
    if parts.programs.fenced.remove(&id) {
        parts.programs.machine.forget(Fact::Fenced(id));
    }
}

fn prune(parts: &mut Parts) {
    let programs = &mut parts.programs;
    if programs.fenced.len() > FENCED_MIN.max(2 * programs.fenced_after_pruning) {
        let machine = &programs.machine;
        programs.fenced.retain(|id| {
            let is_running = machine.is_running(*id);
            if !is_running {
                machine.forget(Fact::Fenced(*id));
            }
            is_running
        });
        programs.fenced_after_pruning = programs.fenced.len();
    }
}

/// Undoes all that the selected programs have under way.
pub(super) fn stop(parts: &mut Parts, covers: &dyn Fn(&Program) -> bool) {
    let programs = &mut parts.programs;
    let (mut calls, mut files) = (Vec::new(), SortedSet::new());
    for (id, call) in &mut programs.calls {
        if call.program.as_deref().is_some_and(covers) && !matches!(call.effect, Effect::Unlock(..))
        {
            call.is_fenced = true;
            calls.push(*id);
            // A synchronous write is buffered before its reply.
            files.extend(
                call.effect
                    .file()
                    .filter(|_| fenced_files::is_awaiting_sync(&parts.files, *id)),
            );
        }
    }
    for (ino, file) in programs.files.iter() {
        let mut writers = file.writers.values().filter(|it| covers(&it.program));
        if writers.any(|it| fenced_files::has_unsaved(&parts.files, ino, it.last_write)) {
            files.insert(ino);
        }
    }
    for (handle, program) in &programs.handles {
        // Other processes may go on with the descriptors of one that has exited.
        if covers(program)
            && programs.is_fenced(Some(program))
            && let Some(ino) = fenced_files::revoke(&mut parts.files, *handle)
        {
            parts.env.causes.set_for_file(ino, IoCause::Fenced);
        }
    }
    let has_deferred = programs.deferring.values().any(|it| covers(it));
    for id in calls {
        fail_call(parts, id);
    }
    if has_deferred && parts.deferral.has_backlog() {
        let (layer, mut cx) = parts.deferred_context();
        driver::discard(layer, &mut cx, LossCause::Fenced);
        for id in parts.requests.of_deferral() {
            completion::finish(parts, id, Answer::Meta(Err(FsError::Io)), None);
        }
    }
    for ino in files {
        fenced_files::discard(&mut parts.content_context(), ino);
        completion::give_up_job(parts, ino);
        fenced_files::resume(&mut parts.content_context(), ino);
    }
    release_locks(parts, covers);
    runner::run_deferred(parts);
}

/// Ends a call wherever it waits. A request that it sends later fails too.
fn fail_call(parts: &mut Parts, id: CallId) {
    runner::stop_lock_wait(parts, id, FsError::Io);
    if parts.interrupts.withdraw(id) || parts.deferral.withdraw(id) {
        return replies::send(&mut parts.content_context(), id, Err(FsError::Io));
    }
    if locking::cancel_waiting_lock(parts, id)
        || withdraw::interrupt(&mut parts.content_context(), id)
    {
        return;
    }
    for request in parts.requests.of_call(id) {
        completion::fail(parts, request);
    }
    runner::cancel(parts, id);
}

/// The successor may need them.
fn release_locks(parts: &mut Parts, covers: &dyn Fn(&Program) -> bool) {
    let programs = &parts.programs;
    let is_fenced = |program| covers(program) && programs.is_fenced(Some(program));
    let lockers = programs
        .lockers
        .iter()
        .filter(|(_, it)| is_fenced(&it.program));
    for (ino, owner) in Vec::from_iter(lockers.map(|(key, _)| *key)) {
        parts.programs.set_lock((ino, owner), None, None);
        if parts.locks.strongest(ino, owner).is_some() && parts.locks.remove_owner(ino, owner) {
            locking::unlock_all(parts, None, ino, owner);
        }
    }
}

/// The programs that relied on locks that are lost.
#[derive(Debug, Default)]
pub(crate) struct LockLosers {
    /// Each with its file, and whether its lock was exclusive.
    holders: Vec<(Ino, Arc<Program>, bool)>,
    /// Some lock's holder is unknown, so it may have been any program.
    is_unknown: bool,
}

impl LockLosers {
    /// Takes the selected files' locks off the records.
    pub(crate) fn take(parts: &mut Parts, selects: &dyn Fn(Ino) -> bool) -> Self {
        tracking::record_pending_replies(parts);
        let programs = &mut parts.programs;
        let mut held = parts.locks.held().filter(|(ino, ..)| selects(*ino));
        let mut losers = Self {
            holders: Vec::new(),
            is_unknown: held.any(|(ino, owner, _)| !programs.lockers.contains_key(&(ino, owner))),
        };
        let lost = programs.lockers.keys().filter(|(ino, _)| selects(*ino));
        for key @ (ino, _) in Vec::from_iter(lost.copied()) {
            let locker = &programs.lockers[&key];
            let mut holders = Vec::from([Arc::clone(&locker.program)]);
            if !programs.machine.is_running(locker.program.id) {
                // flock(1) locks a descriptor of its parent, and exits.
                let is_of_file = |handle| fenced_files::file_of(&parts.files, handle) == Some(ino);
                let openers = programs
                    .handles
                    .iter()
                    .filter(|(handle, _)| is_of_file(**handle));
                holders.extend(openers.map(|(_, it)| Arc::clone(it)));
                losers.is_unknown |= holders.len() == 1;
            }
            let is_exclusive = locker.kind == LockKind::Exclusive;
            losers
                .holders
                .extend(holders.into_iter().map(|it| (ino, it, is_exclusive)));
            programs.set_lock(key, None, None);
        }
        losers.is_unknown |= losers.holders.is_empty();
        losers
    }

    fn includes(&self, program: Option<&Program>) -> bool {
        let mut holders = self.holders.iter();
        self.is_unknown
            || program.is_none_or(|it| holders.any(|(_, holder, _)| it.belongs_to(holder.id)))
    }

    /// The files whose unsaved writes those locks may have guarded.
    pub(crate) fn files(&self, parts: &Parts) -> SortedSet<Ino> {
        let is_guarded = |ino: &Ino| {
            let writers = parts.programs.files.get(*ino).map(|it| &it.writers);
            let writers = writers.filter(|it| !it.is_empty());
            writers.is_none_or(|it| it.values().any(|it| self.includes(Some(&it.program))))
        };
        parts
            .files
            .used_files()
            .into_iter()
            .filter(is_guarded)
            .collect()
    }

    /// Whether they may have guarded a call.
    pub(crate) fn includes_call(&self, parts: &Parts, id: Option<CallId>) -> bool {
        let call = id.and_then(|id| parts.programs.calls.get(&id));
        self.includes(call.and_then(|it| it.program.as_deref()))
    }

    /// Fences the holders of the exclusive locks that another mount has taken.
    pub(crate) fn fence(self, parts: &mut Parts, is_taken: &dyn Fn(Ino) -> bool) {
        for (ino, program, is_exclusive) in self.holders {
            if is_exclusive && is_taken(ino) {
                let path = parts.metadata.hints.paths.of(ino);
                fence(parts, program.id, FenceCause::LockTaken(path));
            }
        }
    }

    /// Leaves it to the running check to find out whether another mount holds the exclusive locks.
    pub(crate) fn verify_later(self, parts: &mut Parts) {
        let is_due = !parts.env.volume_settings.has(Setting::Exclusive);
        let programs = &mut parts.programs;
        for (ino, program, is_exclusive) in self.holders {
            if let Some(check) = programs.check.as_mut().filter(|_| is_exclusive && is_due) {
                check.waiting.insert(Probe::Lock(ino));
                programs.unverified_locks.push((ino, program));
            }
        }
    }
}
