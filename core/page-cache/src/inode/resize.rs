//! Raises and lowers the kernel's size to the file's.

use core::time::Duration;

use polyfs_schema::planted;
use polyfs_schema::time::Instant;

use super::replies::REFRESHES_MAX;
use super::{Context, Discard, Inode};
use crate::inode_lock::{FILL_TIME, SEEK_TIME, WAIT_MAX};
use crate::port::{Access, Action, Permit};
use crate::waiter::{Lock, Then, Waiter};

impl<T> Inode<T> {
    /// Starts the notifications that waiters need, or that announce another mount's change.
    pub(super) fn update_size(&mut self, cx: &mut Context<'_, T>) {
        let ready = self.waiters.iter().filter(|it| it.needs.jobs.is_empty());
        if let Some(size) = ready.filter_map(|it| self.own_growth(it)).max()
            && !self.size.is_raising()
        {
            return self.raise(cx, size);
        }
        let announces = self.is_unannounced && self.is_open() && !planted!("growth_not_pushed");
        let mut needs = self.waiters.iter().map(|waiter| &waiter.needs);
        let wants_refresh = needs.clone().any(|it| it.refreshes > 0 || it.lowering);
        let wants_raise =
            needs.any(|it| it.size.is_some()) || (announces && self.lagging().is_some());
        let is_free = !self.size.is_raising() && self.may_raise();
        let lacks_lock = wants_raise && !self.may_grow(cx.now);
        if lacks_lock && is_free {
            self.lock.start_waiting(cx.now);
            // A local change may explain the growth, and would keep the lock until its reply anyway.
            if !self.accesses.running().any(Access::is_change) {
                self.lock.request();
            }
        } else if is_free || !wants_raise {
            self.lock.stop_waiting();
        }
        self.is_unannounced &= !is_free || lacks_lock || self.size.is_refreshing();
        if is_free && wants_raise && !lacks_lock {
            self.raise(cx, self.file_size());
        } else if is_free
            && !self.size.is_refreshing()
            && (wants_refresh || (announces && self.is_too_large()))
        {
            for waiter in &mut self.waiters {
                waiter.needs.lacks_refresh = false;
            }
            self.size.start_refresh();
            cx.out.push(Action::Refresh);
        }
    }

    /// Takes the inode's lock if only that can show that a reply has taken effect.
    pub(super) fn request_proof(&mut self) {
        let hides_lowering = self.size.may_rise_above(self.file_size())
            && self.is_too_large()
            && !self.size.is_refreshing();
        let delays_open =
            self.discard == Discard::Answered && self.waiters.iter().any(|it| it.needs.awaits_copy);
        if hides_lowering || delays_open {
            self.lock.request();
        }
    }

    pub(super) fn measure(&mut self, cx: &mut Context<'_, T>) {
        cx.out.extend(self.size.watch.start().map(Action::Measure));
    }

    fn raise(&mut self, cx: &mut Context<'_, T>, size: u64) {
        self.accesses.on_raise(self.size.settled().low);
        self.size.start_raise(size);
        cx.out.push(Action::RaiseSize(size));
    }

    /// The size that a fill needs, if that raise waits for neither the inode's lock nor an invalidation: a local write has
    /// caused the growth, and it covers no stale page.
    pub(super) fn own_growth(&self, waiter: &Waiter<T>) -> Option<u64> {
        let size = waiter.needs.size.filter(|_| waiter.needs.has_own_growth)?;
        let is_safe = size <= self.file_size() && !self.covers_stale_pages(size);
        is_safe.then_some(size)
    }

    pub(super) fn covers_stale_pages(&self, size: u64) -> bool {
        self.pages.is_repairing(&(self.size.visible()..size))
    }

    /// Whether a raise to `size` could be undone by a reply in flight, give a buffered write bytes of the file to zero, or
    /// make an append look like an overwrite.
    pub(crate) fn needs_lock(&self, size: u64) -> bool {
        (self.size.is_being_set() || !self.writers.is_empty()) && self.size.settled().low < size
    }

    pub(crate) fn poll_lock(&mut self) -> bool {
        self.lock.poll()
    }

    /// Whether a raise does not have to wait for the inode's lock.
    pub(super) fn may_grow(&self, now: Instant) -> bool {
        !self.needs_lock(self.file_size())
            || self.size.is_raising()
            || self.awaits_raise(Lock::Held)
            || self.grows_by_local_copy()
            || self.lock.has_failed()
            || self.lock.has_waited(now, self.lock_limit())
            || planted!("raise_without_inode_lock")
    }

    /// A copy holds the lock for up to 2 GiB, and no write can zero the bytes that it adds.
    fn grows_by_local_copy(&self) -> bool {
        let is_copy = |it: &Access| matches!(it, Access::Allocate { .. });
        self.foreign_size <= self.size.visible() && self.accesses.running().any(is_copy)
    }

    fn awaits_raise(&self, lock: Lock) -> bool {
        let mut needs = self.waiters.iter().map(|waiter| &waiter.needs);
        needs.any(|it| it.lock == lock && it.size.is_some())
    }

    fn lock_limit(&self) -> Duration {
        match self.awaits_raise(Lock::MaybeHeld) {
            true => SEEK_TIME,
            false => WAIT_MAX,
        }
    }

    /// When a fill or the raise stops waiting for the lock.
    pub(super) fn lock_deadline(&self, now: Instant) -> Option<Instant> {
        let fills = self
            .waiters
            .iter()
            .any(|it| matches!(it.then, Then::Fill(..)));
        let times = fills
            .then_some(FILL_TIME)
            .into_iter()
            .chain([self.lock_limit()]);
        times
            .filter_map(|time| self.lock.deadline(time))
            .find(|at| *at > now)
    }

    /// The file's size, if the kernel's may stay below it.
    pub(super) fn lagging(&self) -> Option<u64> {
        Some(self.file_size()).filter(|size| self.is_open() && self.size.settled().low < *size)
    }

    /// The same if the kernel may have or get bytes beyond its size: when it extends a file, it zeroes them.
    pub(super) fn lagging_behind_reads(&self) -> Option<u64> {
        let is_read =
            self.last_page.reaches_beyond_end() || self.accesses.locked_pages().next().is_some();
        let is_foreign = self.size.settled().low < self.foreign_size;
        self.lagging().filter(|_| is_read || is_foreign)
    }

    /// Whether only a refresh can lower the kernel's size to the file's.
    pub(super) fn is_too_large(&self) -> bool {
        self.size.settled().high > self.file_size() && !self.accesses.is_truncating()
    }

    fn may_raise(&self) -> bool {
        self.pages.repairs().next().is_none() || planted!("raise_over_stale_pages")
    }

    pub(super) fn on_raised(&mut self) {
        let size = self.file_size();
        let raised = self.size.finish_raise(size);
        for waiter in &mut self.waiters {
            waiter.needs.size.take_if(|own| size.min(*own) <= raised);
        }
    }

    pub(super) fn answer_refresh(&mut self, cx: &mut Context<'_, T>, size: u64, token: T) {
        let size = self.content.map_or(size, |content| content.size);
        self.permissions = self.content.map(|content| content.permissions);
        if self.size.settled().high > size {
            self.last_page.on_lowered(size..self.pages.round_up(size));
        }
        let permit = Permit {
            size: Some(self.size.lower(cx.now, size)),
            ..Permit::default()
        };
        cx.out.push(Action::Resume(token, permit));
        for waiter in &mut self.waiters {
            waiter.needs.lowering = false;
        }
    }

    pub(super) fn on_refreshed(&mut self, now: Instant, found: Option<u64>) {
        self.size.finish_refresh(now, found);
        let has_succeeded = found.is_none_or(|found| found <= self.file_size());
        let is_current = !self.is_too_large();
        for Waiter { needs, .. } in &mut self.waiters {
            needs.past_refreshes = needs.past_refreshes.saturating_add(1);
            needs.lowering = needs.is_padded
                && !(is_current || has_succeeded)
                && needs.past_refreshes < REFRESHES_MAX;
            needs.refreshes = match is_current || (has_succeeded && !needs.lacks_refresh) {
                true => 0,
                false => needs.refreshes.saturating_sub(1),
            };
        }
    }
}
