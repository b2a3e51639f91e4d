//! Starts and finishes the reads, writes and truncations of a file.

use alloc::vec::Vec;
use core::ops::Range;

use polyfs_schema::planted;

use super::{Context, Discard, Inode, rules};
use crate::accesses::Entry;
use crate::mask::Mask;
use crate::pages::Job;
use crate::port::{Access, Action, Caller, Outcome, Permit, RequestId};
use crate::purge::SLOT_TIME;
use crate::size::Hold;
use crate::stale::stale_bytes;
use crate::waiter::{Lock, Needs, Then, Waiter};

impl<T> Inode<T> {
    pub(super) fn begin(
        &mut self,
        cx: &Context<'_, T>,
        id: RequestId,
        caller: Caller,
        access: Access,
        token: T,
    ) {
        if let Access::Fill(range) = &access {
            self.pages.on_fill_requested(range);
            self.pages.note_reader(caller.thread);
        } else if let Access::WriteBack(range) = &access
            && cx.write_back_zeroes
        {
            self.on_zeroing_write_back(range);
        } else if access.is_change() {
            self.failed_writes.on_change(caller, &access);
            self.size.on_change(caller);
        }
        let is_at_end = match &access {
            Access::Write {
                range,
                is_append,
                is_direct,
            } => {
                if !is_direct {
                    self.pages.on_overwritten(range);
                }
                self.privileges_checked = None;
                *is_append || self.may_append_at(range.start)
            }
            Access::Allocate { .. } | Access::Truncate(_) => {
                self.on_other_call();
                false
            }
            Access::Fill(_) | Access::DirectRead(_) | Access::WriteBack(_) => false,
        };
        let entry = Entry {
            id,
            caller,
            access,
            arrived: cx.now,
            size: self.file_size(),
            repair: None,
            is_at_end,
            is_padded: false,
        };
        self.accesses.enqueue(entry, token);
    }

    pub(super) fn start_accesses(&mut self, cx: &mut Context<'_, T>) {
        loop {
            let (now, is_filling) = (cx.now, self.accesses.is_filling());
            // Without a lease, another mount may have truncated the file.
            let size = if self.is_leased() {
                self.file_size()
            } else {
                0
            };
            let kernel = self.size.settled();
            // The append that a purge waits for may itself wait for any page.
            let (is_paused, accepts_writes) = (self.is_inside_append(now), self.accepts_writes());
            let holds =
                |locked: &Range<u64>| !is_paused && self.purge.holds(now, locked, is_filling);
            let awaits_lock = self.purge_awaits_lock(cx);
            let is_held = |entry: &Entry| match &entry.access {
                // The lock's holder may be waiting for its pages.
                Access::Fill(_) if awaits_lock && now >= entry.arrived + SLOT_TIME => false,
                Access::Fill(range) => holds(range),
                Access::Write {
                    range,
                    is_direct: false,
                    ..
                } => holds(&self.pages.tail(range)),
                Access::Write { .. } if entry.is_at_end && accepts_writes && holds(&(0..0)) => true,
                // Their completion would make the kernel ignore the refresh.
                Access::DirectRead(_) | Access::Write { .. } => {
                    self.size.is_refreshing() && now < entry.arrived + SLOT_TIME
                }
                Access::WriteBack(_) | Access::Allocate { .. } | Access::Truncate(_) => false,
            };
            let Some((entry, token)) = self.accesses.next(now, size, kernel, is_held) else {
                return;
            };
            self.start(cx, entry, token);
        }
    }

    fn start(&mut self, cx: &mut Context<'_, T>, mut entry: Entry, token: T) {
        let mut permit = Permit::default();
        match &entry.access {
            Access::DirectRead(range)
                if !cx.config.flushes_before_direct_io
                    && cx.may_delay_write
                    && self.may_be_dirty(range) =>
            {
                let job = Job {
                    ranges: self.pages.cached(&self.pages.covering(range)),
                    drains: true,
                    ..Job::default()
                };
                let needs = Needs {
                    jobs: Vec::from_iter(self.start_repair(cx, job)),
                    written: range.clone(),
                    ..Needs::default()
                };
                self.wait(entry.caller, needs, Then::Nothing, token);
                return self.accesses.start(entry);
            }
            Access::Fill(_) | Access::DirectRead(_) => {}
            Access::WriteBack(range) => {
                permit.masks = self.pages.masks(range);
                // The kernel's size may be too large, and a mapping never extends a file.
                let end = self
                    .is_leased()
                    .then(|| Mask::always(self.file_size()..u64::MAX));
                permit.masks.extend(end);
                self.check_write_back(range, &permit);
                self.drop_zeroed_page(cx, range.end);
            }
            change @ (Access::Write { .. } | Access::Allocate { .. } | Access::Truncate(_)) => {
                let size = self.file_size();
                let mut stale = stale_bytes(&mut self.pages, size, entry.caller, change);
                permit.exposed = self.add_zeroed_bytes(cx, change, &mut stale);
                permit.may_append = entry.is_at_end && !planted!("append_flag_unsuspected");
                if let Access::Allocate {
                    range,
                    overwrites: true,
                    extends: true,
                } = change
                    && !self.can_dirty()
                    && self.discards_others(range)
                {
                    self.discard = Discard::Running;
                }
                entry.repair = self.repair(cx, change, stale);
            }
        }
        self.accesses.start(entry);
        cx.out.push(Action::Resume(token, permit));
    }

    /// Adds what must happen before the kernel receives `bytes` of the pages in `range`.
    fn prepare_fill(
        &mut self,
        cx: &mut Context<'_, T>,
        range: &Range<u64>,
        bytes: u64,
        needs: &mut Needs,
    ) {
        let end = range.start + bytes;
        if bytes > 0 {
            // The kernel would zero the bytes beyond its size, or omit them from a write-back.
            needs.size = self.lagging().filter(|_| end > self.size.settled().low);
            self.guard_fill(cx, end, needs);
        }
        // The kernel ignores a short read that a notification has overtaken, and returns zeros for the rest.
        needs.is_short = end < range.end;
        needs.is_padded = needs.is_short && self.is_too_large();
        needs.lowering = needs.is_padded && !self.size.is_lowering();
    }

    /// Records what a write means for appends.
    fn note_write(
        &mut self,
        cx: &Context<'_, T>,
        entry: &Entry,
        outcome: Outcome,
        needs: &mut Needs,
    ) {
        let Access::Write {
            range,
            is_append,
            is_direct,
        } = &entry.access
        else {
            return;
        };
        // Otherwise its repetition, or its next request, would start at an outdated end too and look like an append.
        let low = self.size.settled().low;
        // An asynchronous direct write that does not extend the file has released the inode's lock, which a raise needs.
        let reaches_end = low < range.end || (low == range.end && !*is_direct);
        let is_outdated = low < self.foreign_size && (entry.is_at_end || reaches_end);
        needs.size = self.lagging().filter(|_| is_outdated);
        // The kernel's size lags for as long as its appends land elsewhere.
        self.is_unannounced |= *is_append && range.end != self.file_size();
        let is_done = matches!(outcome, Outcome::Done(_));
        needs.append_end = match outcome {
            Outcome::Postponed => entry.is_at_end.then_some(range.start),
            _ => (*is_append && is_done).then_some(range.end),
        };
        if entry.is_at_end && is_done {
            let (thread, request_bytes) = (entry.caller.thread, cx.config.request_bytes);
            (self.appends).on_written(cx.now, thread, range, *is_direct, request_bytes);
        }
    }

    pub(super) fn finish(
        &mut self,
        cx: &mut Context<'_, T>,
        id: RequestId,
        outcome: Outcome,
        token: T,
    ) {
        let mut entry = self.accesses.finish(id);
        let (mut caller, size) = (entry.caller, self.file_size());
        let bytes = match outcome {
            Outcome::Done(bytes) => Some(bytes),
            Outcome::Failed | Outcome::Postponed | Outcome::Opened(_) => None,
        };
        let repair = entry.repair;
        let mut needs = Needs {
            jobs: Vec::from_iter(repair),
            lock: Lock::of(&entry.access),
            ..Needs::default()
        };
        self.note_write(cx, &entry, outcome, &mut needs);
        let then = match &entry.access {
            Access::Fill(range) => {
                if let Some(bytes) = bytes {
                    self.prepare_fill(cx, range, bytes, &mut needs);
                }
                entry.is_padded = needs.is_padded;
                self.accesses.start(entry);
                Then::Fill(id, bytes)
            }
            Access::DirectRead(_) => Then::Nothing,
            Access::WriteBack(_) => {
                self.purge.on_written_back(cx.now);
                Then::Nothing
            }
            Access::Write {
                range,
                is_append,
                is_direct: false,
            } => {
                if bytes.is_none() || (*is_append && range.end != size) {
                    let stale = alloc::vec![Mask::always(range.clone())];
                    needs.jobs.extend(self.repair(cx, &entry.access, stale));
                }
                if bytes.is_none() && !entry.is_at_end {
                    self.pages.on_unapplied(range);
                }
                needs.tail = self.pages.tail(range);
                let end = bytes.map_or(0, |bytes| range.start + bytes);
                Then::Extend(Hold::Guarded, end)
            }
            Access::Write {
                range, is_append, ..
            } => {
                if bytes.is_none() {
                    self.accesses.restart_appends();
                }
                needs.jobs = self.pages.repairs().collect();
                // After this, the kernel's rollback differs from a program's.
                let is_failing = |it: &Waiter<T>| matches!(it.then, Then::Fail(_));
                let may_roll_back = bytes.is_none()
                    || self.failed_writes.contains(caller)
                    || self.waiters.iter().any(is_failing);
                let is_misplaced = *is_append && range.end < size;
                let must_raise = (may_roll_back || is_misplaced) && self.size.visible() < size;
                needs.size = needs.size.or(must_raise.then_some(size));
                if !cx.may_delay_write {
                    (needs.jobs, needs.size) = (Vec::new(), None);
                }
                bytes.map_or(Then::Fail(range.start), |bytes| match is_append {
                    true => Then::Extend(Hold::Exclusive, range.start + bytes),
                    false => Then::Extend(Hold::Shared, range.start + bytes),
                })
            }
            Access::Allocate { range, extends, .. } => {
                if self.discard == Discard::Running {
                    self.discard = Discard::Answered;
                }
                needs.size = self.lagging_behind_reads();
                let end = bytes.filter(|bytes| *extends && *bytes > 0);
                end.map_or(Then::Nothing, |bytes| {
                    Then::Extend(Hold::Guarded, range.start + bytes)
                })
            }
            Access::Truncate(new) => {
                // The kernel sends no write-back until it has the reply, so an invalidation may not end before.
                needs.jobs.clear();
                needs.truncates = bytes.is_some();
                needs.size = bytes.and(self.lagging_behind_reads());
                match outcome {
                    Outcome::Done(_) => Then::Set(*new),
                    Outcome::Opened(handle) => {
                        caller.handle = Some(handle);
                        Then::Open(0)
                    }
                    Outcome::Failed | Outcome::Postponed => Then::Nothing,
                }
            }
        };
        rules::check_write_waits(repair, &needs, then, cx.may_delay_write);
        self.wait(caller, needs, then, token);
    }
}
