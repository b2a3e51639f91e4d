//! Holds replies until the kernel is up to date, and records what they do to it.

use polyfs_schema::planted;
use polyfs_schema::time::Instant;

use super::{Context, Discard, Inode};
use crate::inode_lock::FILL_TIME;
use crate::port::{Access, Action, Caller, Content, Permit, Report};
use crate::purge::SLOT_TIME;
use crate::size::Hold;
use crate::waiter::{Lock, Needs, Then, Waiter};

/// A busy writer makes the kernel ignore each refresh, so a reply waits for this many at most.
pub(super) const REFRESHES_MAX: u8 = 16;

impl<T> Inode<T> {
    pub(super) fn report(
        &mut self,
        cx: &mut Context<'_, T>,
        caller: Caller,
        report: Report,
        token: T,
    ) {
        self.size.on_call(cx.now, caller);
        self.failed_writes.on_call_by(caller);
        self.appends.on_call_by(caller);
        if matches!(
            report,
            Report::Set(_) | Report::End(_) | Report::InodeLocked
        ) {
            self.on_inode_locked();
            self.failed_writes.clear();
        }
        let (mut needs, then) = match report {
            Report::Set(size) => {
                // If this reply extended the file, the kernel would zero pages that are read right after it.
                let needs = Needs {
                    size: self.lagging(),
                    // A rollback has a handle, and blocks write-back.
                    follows_growth: caller.handle.is_none(),
                    keeps_size: caller.handle.is_some(),
                    ..Needs::default()
                };
                (needs, Then::Set(size))
            }
            Report::Created(size) => {
                let size = self.content.map_or(size, |content| content.size);
                (Needs::default(), Then::Open(size))
            }
            Report::Refresh(size) => return self.answer_refresh(cx, size, token),
            Report::Stat(size) => (self.needs(self.size.visible()), Then::Report(size)),
            Report::Read(size) | Report::End(size) | Report::Entry(size) => {
                if caller.handle.is_some() {
                    self.pages.note_reader(caller.thread);
                }
                let low = self.size.low_for_attributes();
                (self.needs(low), Then::Report(size))
            }
            Report::Opened | Report::Locked => {
                if report == Report::Locked {
                    self.last_page.on_lock_granted();
                }
                (self.needs(self.size.settled().low), Then::Nothing)
            }
            Report::InodeLocked => {
                self.lock.on_locked();
                let needs = Needs {
                    size: self.lagging(),
                    ..Needs::default()
                };
                (needs, Then::Nothing)
            }
        };
        needs.lock = match report {
            Report::Set(_) | Report::End(_) | Report::InodeLocked => Lock::Held,
            Report::Read(_) => Lock::MaybeHeld,
            _ => Lock::NotHeld,
        };
        needs.awaits_copy =
            matches!(report, Report::Opened | Report::Created(_)) && self.can_dirty();
        // The mount's own call can come between a truncation and its check of privileges.
        if needs.lock == Lock::Held && report != Report::InodeLocked {
            self.on_other_call();
        }
        self.wait(caller, needs, then, token);
    }

    /// What brings the kernel up to date, if its size is at least `low`.
    fn needs(&self, low: u64) -> Needs {
        let Some(content) = self.content.filter(|_| self.is_open()) else {
            return Needs::default();
        };
        // `low` may count on a write that has yet to return. Another mount's bytes before it must be readable already.
        let low = match self.size.visible() {
            visible if visible < self.foreign_size.min(content.size) => visible,
            _ => low,
        };
        let mut needs = Needs {
            jobs: self.pages.repairs().collect(),
            size: Some(content.size).filter(|size| low < *size && !planted!("report_before_raise")),
            ..Needs::default()
        };
        // A notification makes the kernel ignore the waiting reply, with its permissions.
        let hides_permissions = !needs.are_met() && self.permissions != Some(content.permissions);
        if self.is_too_large() || self.size.is_refreshing() || hides_permissions {
            (needs.refreshes, needs.lacks_refresh) = (REFRESHES_MAX, true);
        }
        needs
    }

    pub(super) fn wait(&mut self, caller: Caller, needs: Needs, then: Then, token: T) {
        self.check_report_waits(&needs, then);
        self.waiters.push(Waiter {
            caller,
            needs,
            then,
            token,
        });
    }

    pub(super) fn resume_waiters(&mut self, cx: &mut Context<'_, T>) {
        let mut index = 0;
        while index < self.waiters.len() {
            self.forgo_raise(cx.now, index);
            if !self.is_ready(index) || self.awaits_lowering(cx, index) {
                index += 1;
                continue;
            }
            let mut waiter = self.waiters.remove(index);
            // A larger size would make the kernel zero the cached bytes that it adds.
            let kernel = self.size.settled();
            if waiter.needs.keeps_size && kernel.low == kernel.high && self.lagging().is_some() {
                (waiter.then, self.is_unannounced) = (Then::Keep(kernel.low), true);
            }
            let permit = self.proceed(cx.now, waiter.caller, waiter.then);
            if waiter.needs.truncates && self.size.is_being_set() {
                self.size.note_truncation();
            }
            if waiter.needs.truncates {
                // A short read that it has overtaken may be ready now.
                index = 0;
            }
            if waiter.needs.lock == Lock::Held {
                self.appends.forget_ends();
            }
            if let Some(end) = waiter.needs.append_end {
                self.appends.note_end(end);
            }
            self.check_report(waiter.then, &permit);
            cx.out.push(Action::Resume(waiter.token, permit));
        }
    }

    /// Lets a reply go without its raise, if the invalidation or the lock's holder that delays the raise may be waiting for it.
    fn forgo_raise(&mut self, now: Instant, index: usize) {
        let is_blocked = self.pages.is_dropping_stale() && !self.size.is_raising();
        let is_locked_out = self.lock.has_waited(now, FILL_TIME) && !self.may_grow(now);
        let waiter = &self.waiters[index];
        let must_go = match waiter.then {
            Then::Fill(..) => (is_blocked || is_locked_out) && self.own_growth(waiter).is_none(),
            Then::Extend(Hold::Guarded, _) => {
                is_blocked
                    && waiter.needs.jobs.is_empty()
                    && self.pages.may_wait_for(&waiter.needs.tail)
            }
            _ => is_blocked && waiter.sets() && !waiter.needs.follows_growth,
        };
        let forgoes = must_go || self.file_size() == 0;
        let waiter = &mut self.waiters[index];
        waiter.needs.lowering &= !is_blocked;
        self.is_unannounced |= forgoes && waiter.needs.size.take().is_some();
    }

    fn is_ready(&self, index: usize) -> bool {
        let waiter = &self.waiters[index];
        let written = &waiter.needs.written;
        waiter.needs.are_met()
            && (written.is_empty() || !self.accesses.is_writing_back(written))
            && !(waiter.needs.awaits_copy && self.discard != Discard::None)
            // A late raise would undo a truncation.
            && !(waiter.sets() && self.size.is_raising())
    }

    /// The kernel pads a short read with zeros until a truncation or a refresh has lowered its size.
    fn awaits_lowering(&mut self, cx: &mut Context<'_, T>, index: usize) -> bool {
        if !self.waiters[index].needs.is_short || planted!("fill_before_truncation") {
            return false;
        }
        if self.size.watch.awaits_lowering() {
            self.measure(cx);
            return true;
        }
        // A truncation may need the lease to be returned first, or be queued behind a request that waits for this one.
        let is_due = (self.accepts_writes() || !self.purge.is_requested())
            && (self.accesses.is_truncating()
                || self.accesses.has_new_truncation(cx.now, SLOT_TIME));
        (is_due && self.waiters[index].needs.is_padded)
            || self.waiters.iter().any(|it| it.needs.truncates)
    }

    /// Records what a reply does to the kernel.
    fn proceed(&mut self, now: Instant, caller: Caller, then: Then) -> Permit {
        let mut permit = Permit::default();
        let content = self.content.filter(|_| self.is_open());
        match (then, content) {
            (Then::Nothing, _) => {}
            (Then::Report(size) | Then::Set(size), None) => self.size.include(size),
            (Then::Report(size), Some(content)) => {
                permit.is_outdated = size != content.size;
                if !permit.is_outdated {
                    self.size.include(size);
                    self.permissions = Some(content.permissions);
                    // Beside a direct writer, every read(2) must announce its thread.
                    permit.is_cacheable = self.has_size(size)
                        && (self.pages.is_empty() && caller.handle.is_none()
                            || !self.handles.values().any(|mode| mode.writes_directly));
                }
            }
            (Then::Set(_), Some(Content { size, .. })) | (Then::Keep(size), _) => {
                self.size.set(now, caller.thread, size);
                permit.size = Some(size);
            }
            (Then::Open(size), _) => {
                self.size.open(now, caller, size);
                permit.size = Some(size);
            }
            (Then::Extend(hold, end), _) => {
                self.failed_writes
                    .on_succeeded(now, caller, self.size.visible());
                self.size.extend(caller.thread, hold, end);
                if hold == Hold::Guarded {
                    permit.was_end_zeroed = self.was_end_zeroed(now);
                    self.forget_zeroed_end();
                }
            }
            (Then::Fill(id, bytes), _) => {
                if let (Access::Fill(range), Some(bytes)) = (self.accesses.finish(id).access, bytes)
                {
                    if range.start + bytes < range.end {
                        // `fuse_short_read`
                        self.size.may_fall_to(range.start + bytes);
                    }
                    if bytes > 0 {
                        self.on_filled_to(now, range.start + bytes);
                    }
                    self.pages.on_filled(caller.thread, range);
                }
                self.purge.on_filled(now);
            }
            (Then::Fail(offset), _) => {
                self.failed_writes
                    .on_failed(now, caller, offset, self.size.visible());
            }
        }
        permit
    }
}
