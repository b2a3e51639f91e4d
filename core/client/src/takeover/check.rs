//! Notices an absence, and asks the regions whether another mount has taken over a program's files or locks meanwhile.
//!
//! It needs no master: the regions' responses count as contact too, so an outage of the master alone stops no program.

use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_collections::SortedMap;
use polyfs_schema::attr::Attr;
use polyfs_schema::error::FsError;
use polyfs_schema::limits::{LEASE_TERM, REQUEST_DEADLINE, SESSION_RENEWAL, SESSION_TERM};
use polyfs_schema::place::{Cookie, Ino, Place};
use polyfs_schema::planted;
use polyfs_schema::request::{Answer, MetaQuery, MetaReply, RequestBody};
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::{DirEntry, LockKind, LockOwner, LockRange};
use polyfs_schema::volume::Setting;

use super::fencing;
use crate::calls::{completion, dispatch, runner};
use crate::content::state::fenced_files;
use crate::parts::Parts;
use crate::programs::facts::nanos_of;
use crate::programs::state::{Check, Effect, Probe};
use crate::programs::{Fact, FenceCause};
use crate::requests::pending::Owner;
use crate::requests::send;
use crate::routing::Route;

/// Requests in flight, once anything has responded. Until then there is one.
const WINDOW: usize = 64;
/// Longer than a failover and the expiry of a lease take.
const STALL_MAX: Duration = Duration::from_secs(5);
const PAGE_ENTRIES: u32 = 256;
/// A directory with no other mount's entry in this many pages counts as unshared.
const PAGES_MAX: u32 = 64;

/// Starts a check if the mount has had no contact for a session term. It must precede each input.
pub(crate) fn notice_absence(parts: &mut Parts) {
    let programs = &parts.programs;
    if programs.is_enabled && !programs.is_absent && parts.env.now.mono >= programs.present_until {
        let silent = parts.env.now.mono.since(programs.present_until) + SESSION_TERM;
        start(parts, parts.env.now.wall.earlier_by(silent));
    }
}

/// The session has ended, so the responses so far may be out of date.
pub(crate) fn on_session_loss(parts: &mut Parts) {
    if parts.programs.is_enabled {
        let left = parts.programs.present_until.since(parts.env.now.mono);
        start(parts, (parts.env.now.wall + left).earlier_by(SESSION_TERM));
    }
}

/// Starts a check, or starts it over. The mount last had `contact` at that time.
pub(super) fn start(parts: &mut Parts, contact: Timestamp) {
    let programs = &mut parts.programs;
    programs.is_absent = true;
    let check = programs.check.get_or_insert_with(|| Check {
        absent_from: contact + SESSION_RENEWAL,
        ..Check::default()
    });
    check.since = parts.env.now.mono;
    // A change that was in flight may have taken effect, until the mount's leases ended.
    let latest = check.absent_from + LEASE_TERM + programs.skew.ahead;
    let running = programs.calls.values().filter(|it| it.since <= latest);
    let mut unsure = Vec::from_iter(running.filter_map(|it| it.effect.file()));
    unsure.retain(|ino| parts.requests.is_changing(*ino));
    for (ino, file) in programs.files.iter() {
        unsure.extend(fenced_files::has_job(&parts.files, ino).then_some(ino));
        check
            .waiting
            .extend((!file.writers.is_empty()).then_some(Probe::File(ino)));
    }
    let locked = programs
        .lockers
        .iter()
        .filter(|(_, it)| it.kind == LockKind::Exclusive);
    check
        .waiting
        .extend(locked.map(|((ino, _), _)| Probe::File(*ino)));
    check.waiting.extend(
        programs
            .unverified_locks
            .iter()
            .map(|(ino, _)| Probe::Lock(*ino)),
    );
    if parts.env.volume_settings.has(Setting::Exclusive) || planted!("return_unchecked") {
        // No other mount can write.
        check.waiting.clear();
    }
    for ino in unsure {
        programs.files.note_own(&programs.machine, ino, latest);
    }
    parts.env.awaits_takeover_check = true;
    forget_exited(parts);
}

/// A program that has exited matters only for the writes and calls that it has left behind.
fn forget_exited(parts: &mut Parts) {
    let programs = &mut parts.programs;
    let mut is_kept = SortedMap::new();
    for (ino, file) in programs.files.iter() {
        for (id, writer) in &file.writers {
            if fenced_files::has_unsaved(&parts.files, ino, writer.last_write) {
                is_kept.insert(*id, true);
            }
        }
    }
    let callers = programs.calls.values().filter_map(|it| it.program.as_ref());
    is_kept.extend(callers.map(|it| (it.id, true)));
    is_kept.extend(programs.deferring.keys().map(|id| (*id, true)));
    let machine = &programs.machine;
    let mut keeps = |id| *is_kept.entry(id).or_insert_with(|| machine.is_running(id));
    programs.files.retain_writers(machine, &mut keeps);
}

/// Sends the next requests of a check, and ends it. It follows each input.
pub(crate) fn drive(parts: &mut Parts) {
    if !parts.programs.is_enabled {
        return;
    }
    let (programs, now) = (&mut parts.programs, parts.env.now);
    programs.present_until = programs.present_until.max(parts.session.valid_until());
    programs.is_absent &= now.mono >= programs.present_until;
    if programs.check.is_some() {
        advance(parts);
        completion::send_ready(parts);
        dispatch::drive_deferral(parts);
        runner::drive_barriers(parts);
    }
    let programs = &mut parts.programs;
    if programs.check.is_none() && programs.saved_presence < programs.present_until {
        programs.saved_presence = programs.present_until;
        let until = now.wall + programs.present_until.since(now.mono);
        let contact = nanos_of(until.earlier_by(SESSION_TERM));
        programs.machine.save(Fact::Contact, contact);
    }
}

fn advance(parts: &mut Parts) {
    // An idle mount waits for the master, so that no request delays its unmount.
    let is_wanted = !parts.programs.is_absent || parts.requests.has_parked();
    if !is_wanted {
        for (id, ..) in parts.requests.of_check() {
            completion::finish(parts, id, Answer::Meta(Err(FsError::Io)), None);
        }
    }
    drop_stalled(parts);
    let responses = parts
        .programs
        .check
        .as_mut()
        .map(|it| core::mem::take(&mut it.responses));
    for (probe, answer, route) in responses.into_iter().flatten() {
        on_response(parts, probe, answer, route.as_ref());
    }
    fence_owners(parts);
    let programs = &mut parts.programs;
    let Some(check) = &mut programs.check else {
        return;
    };
    if parts.session.is_denied() || (check.waiting.is_empty() && check.in_flight.is_empty()) {
        return finish(parts);
    }
    let window = if programs.is_absent {
        usize::from(is_wanted)
    } else {
        WINDOW
    };
    let mut probes = Vec::new();
    while check.in_flight.len() < window
        && let Some(probe) = check.waiting.pop_first()
    {
        // An earlier request for it is repeated when its response arrives.
        probes.extend(check.in_flight.insert(probe).then_some(probe));
    }
    for probe in probes {
        submit(parts, probe);
    }
}

/// Stops waiting for a lease holder that makes no progress although its region responds. It may be waiting for this mount, in a
/// check of its own.
fn drop_stalled(parts: &mut Parts) {
    let now = parts.env.now.mono;
    for (id, probe, since) in parts.requests.of_check() {
        let (Probe::File(ino) | Probe::Directory(ino, ..), Some(check)) =
            (probe, &mut parts.programs.check)
        else {
            continue;
        };
        match check
            .reached
            .get(&ino)
            .filter(|at| **at >= since.max(check.since))
        {
            Some(at) if now.since(*at) >= STALL_MAX => {
                completion::finish(parts, id, Answer::Meta(Err(FsError::Io)), None);
                if let Some(check) = &mut parts.programs.check {
                    check.responses.retain(|it| it.0 != probe);
                    check.in_flight.remove(&probe);
                }
            }
            None if now.since(since) >= REQUEST_DEADLINE
                && check.in_flight.insert(Probe::Region(ino)) =>
            {
                submit(parts, Probe::Region(ino));
            }
            Some(_) | None => {}
        }
    }
}

fn submit(parts: &mut Parts, probe: Probe) {
    let (place, query) = match probe {
        Probe::File(ino) => (ino.place(), MetaQuery::GetAttr { ino }),
        Probe::Region(ino) => (ino.place(), MetaQuery::ListXattr { ino }),
        Probe::Lock(ino) => {
            let lock = LockRange {
                start: 0,
                end: u64::MAX,
                kind: LockKind::Shared,
                pid: 0,
            };
            let owner = LockOwner(0);
            (ino.place(), MetaQuery::TestLock { ino, owner, lock })
        }
        Probe::Directory(dir, cookie, place) => {
            let (limit, plus) = (PAGE_ENTRIES, true);
            (
                place,
                MetaQuery::ReadDir {
                    dir,
                    cookie,
                    limit,
                    plus,
                },
            )
        }
    };
    let (owner, body) = (Owner::Check(probe), RequestBody::MetaQuery(query));
    send::submit_at(
        &mut parts.request_context(),
        owner,
        place,
        body,
        Bytes::new(),
    );
}

fn on_response(parts: &mut Parts, probe: Probe, answer: Answer, route: Option<&Route>) {
    let (programs, now) = (&mut parts.programs, parts.env.now.mono);
    let Some(check) = &mut programs.check else {
        return;
    };
    check.in_flight.remove(&probe);
    let Some(route) = route.filter(|it| it.sent >= check.since && now < it.sent + SESSION_TERM)
    else {
        if !matches!(probe, Probe::Region(_)) {
            check.waiting.insert(probe);
        }
        return;
    };
    programs.present_until = programs.present_until.max(route.sent + SESSION_TERM);
    programs.is_absent = false;
    match (probe, answer) {
        (Probe::Region(ino), _) => {
            check.reached.insert(ino, now);
        }
        (Probe::File(_), Answer::Meta(Ok(MetaReply::Inode { attr, .. }))) => on_attr(parts, attr),
        (Probe::Lock(ino), Answer::Meta(Ok(MetaReply::Lock(Some(_))))) => {
            let taken = programs.unverified_locks.extract_if(.., |it| it.0 == ino);
            for (_, program) in Vec::from_iter(taken) {
                let path = parts.metadata.hints.paths.of(ino);
                fencing::fence(parts, program.id, FenceCause::LockTaken(path));
            }
        }
        (
            Probe::Directory(dir, cookie, place),
            Answer::Meta(Ok(MetaReply::Entries { entries, end })),
        ) => {
            let cookie = entries.last().map_or(cookie, |it| it.cookie);
            let next = match end {
                true => Place(route.places.end),
                false => place.max(cookie.place(dir)),
            };
            on_entries(parts, dir, &entries);
            if next.0 < dir.bucket().places().end {
                list(parts, dir, cookie, next);
            }
        }
        // The file was deleted.
        _ => {}
    }
}

fn on_attr(parts: &mut Parts, attr: Attr) {
    let (programs, ino) = (&mut parts.programs, attr.ino);
    let (Some(file), Some(check)) = (programs.files.get(ino), &mut programs.check) else {
        return;
    };
    if !file.is_written_elsewhere(&attr) {
        return programs.files.observe(&programs.machine, &attr, false);
    }
    // This mount may have moved it.
    let dir = parts.metadata.hints.paths.dir_of(ino);
    programs.files.set_dir(&programs.machine, ino, dir);
    check.written.insert(ino, attr);
    if let Some(dir) = programs.files.get(ino).and_then(|it| it.dir())
        && !check.listed.contains_key(&dir)
    {
        list(
            parts,
            dir,
            Cookie::DOT_DOT,
            Place(dir.bucket().places().start),
        );
    }
}

/// Requests a page of a directory, unless all of its written files are already known to be shared.
fn list(parts: &mut Parts, dir: Ino, cookie: Cookie, place: Place) {
    let (files, Some(check)) = (&parts.programs.files, &mut parts.programs.check) else {
        return;
    };
    let is_in_dir = |ino: &&Ino| files.get(**ino).is_some_and(|it| it.dir() == Some(dir));
    if check
        .written
        .keys()
        .filter(is_in_dir)
        .any(|ino| !files.owners(*ino).is_empty())
    {
        let pages = check.listed.entry(dir).or_default();
        *pages += 1;
        check
            .waiting
            .extend((*pages <= PAGES_MAX).then_some(Probe::Directory(dir, cookie, place)));
    }
}

/// Finds the entries that other mounts created before the absence. No recall announces those to a mount without a view.
fn on_entries(parts: &mut Parts, dir: Ino, entries: &[DirEntry]) {
    let programs = &mut parts.programs;
    let Some(check) = &programs.check else {
        return;
    };
    let creates = programs
        .calls
        .values()
        .filter(|it| matches!(it.effect, Effect::Create(of, _) if of == dir));
    let end = creates.map(|it| it.since).fold(check.absent_from, Ord::min);
    let (files, end) = (&mut programs.files, end.earlier_by(programs.skew.behind));
    let foreign = entries.iter().filter(|it| files.get(it.ino).is_none());
    let times = foreign.filter_map(|it| Some(it.attr.as_ref()?.btime));
    if let Some(latest) = times.filter(|it| files.horizon() < *it && *it < end).max() {
        files.share_dir(
            &programs.machine,
            dir,
            latest.earlier_by(programs.skew.ahead),
        );
    }
}

/// Decides on the written files whose directories have been listed.
fn fence_owners(parts: &mut Parts) {
    let (files, Some(check)) = (&parts.programs.files, &mut parts.programs.check) else {
        return;
    };
    let probes = check
        .waiting
        .iter()
        .rev()
        .take_while(|it| matches!(it, Probe::Directory(..)));
    let probes = Vec::from_iter(probes.chain(&check.in_flight).copied());
    let is_listed = |ino: Ino| {
        let dir = files.get(ino).and_then(|it| it.dir());
        !probes
            .iter()
            .any(|it| matches!(it, Probe::Directory(of, ..) if Some(*of) == dir))
    };
    let decided = Vec::from_iter(check.written.remove_if(.., |ino, _| is_listed(*ino)));
    for (ino, attr) in decided {
        for program in parts.programs.files.owners(ino) {
            let path = parts.metadata.hints.paths.of(ino);
            fencing::fence(parts, program.id, FenceCause::FileWritten(path));
        }
        let programs = &mut parts.programs;
        programs.files.observe(&programs.machine, &attr, false);
    }
}

fn finish(parts: &mut Parts) {
    let (programs, now) = (&mut parts.programs, parts.env.now.mono);
    programs.check = None;
    programs.unverified_locks.clear();
    if core::mem::take(&mut programs.is_absent) {
        // There was nothing to ask. What programs write from now on is checked after the next term.
        programs.present_until = now + SESSION_TERM;
    }
    parts.env.awaits_takeover_check = false;
    parts.requests.unpark();
}
