//! Continues the records of the client before a reload or a crash.

use alloc::sync::Arc;
use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::limits::SESSION_TERM;
use polyfs_schema::vfs::LockKind;

use super::{check, tracking};
use crate::content::state::fenced_files;
use crate::parts::Parts;
use crate::programs::facts::{nanos_of, time_of};
use crate::programs::{Fact, FenceCause, Host, ProgramId};

/// Starts to use `host`, with the facts that it has stored. No call may precede this.
pub(crate) fn restore(parts: &mut Parts, host: Arc<dyn Host>, facts: Vec<(Fact, u64)>) {
    let mut facts = SortedMap::from_iter(facts);
    let (programs, now) = (&mut parts.programs, parts.env.now);
    programs.machine.0 = Some(host);
    // The master names replaced containers as soon as the session opens.
    for &id in &programs.fenced {
        programs.machine.save(Fact::Fenced(id), 1);
        if programs.machine.is_running(id) {
            programs.machine.report(id, &FenceCause::Replaced);
        }
    }
    let contact = facts.get(&Fact::Contact).copied().map(time_of);
    if contact.is_none() {
        // Nobody has kept the facts up to date, and only a fence stays true.
        for (fact, _) in facts.remove_if(.., |it, _| !matches!(it, Fact::Fenced(_))) {
            programs.machine.forget(fact);
        }
        tracking::enable(parts);
    }
    let (programs, contact) = (&mut parts.programs, contact.unwrap_or(now.wall));
    let left = nanos_of(contact + SESSION_TERM).saturating_sub(nanos_of(now.wall));
    programs.is_enabled = true;
    programs.present_until = now.mono + SESSION_TERM.min(core::time::Duration::from_nanos(left));
    let mut found = SortedMap::new();
    for (fact, value) in facts {
        let machine = &programs.machine;
        let mut find = |id| found.entry(id).or_insert_with(|| machine.find(id)).clone();
        let is_kept = match fact {
            Fact::Contact => true,
            Fact::Horizon | Fact::File(..) | Fact::Shared(_) | Fact::Lent(_) => {
                programs.files.restore(fact, value, None)
            }
            Fact::Writer(_, id) => programs.files.restore(fact, value, find(id)),
            Fact::Handle(handle) => {
                let is_open = fenced_files::file_of(&parts.files, handle).is_some();
                let program = find(ProgramId(value)).filter(|_| is_open);
                programs.handles.extend(program.map(|it| (handle, it)));
                programs.handles.contains_key(&handle)
            }
            Fact::SharedLock(ino, owner) | Fact::ExclusiveLock(ino, owner) => {
                let (kind, program) = (parts.locks.strongest(ino, owner), find(ProgramId(value)));
                let was_exclusive = matches!(fact, Fact::ExclusiveLock(..));
                if kind.is_none() && was_exclusive && left == 0 {
                    programs
                        .unverified_locks
                        .extend(program.clone().map(|it| (ino, it)));
                }
                programs.set_lock((ino, owner), kind, program);
                let locker = programs.lockers.get(&(ino, owner));
                locker.is_some_and(|it| (it.kind == LockKind::Exclusive) == was_exclusive)
            }
            Fact::Fenced(id) => {
                let is_running = find(id).is_some();
                if is_running && value == 1 {
                    machine.report(id, &FenceCause::Inherited);
                }
                programs.fenced.extend(is_running.then_some(id));
                is_running
            }
        };
        if !is_kept {
            programs.machine.forget(fact);
        }
    }
    if left == 0 {
        check::start(parts, contact);
    }
}
