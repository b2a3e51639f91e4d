//! Raises and lowers the kernel's size to the file's.

use polyfs_schema::planted;

use super::{Context, Inode};
use crate::pages::Job;
use crate::port::{Action, Caller, Permit};
use crate::waiter::Waiter;

impl<T> Inode<T> {
    /// Starts the notifications that waiters need, or that announce another mount's change.
    pub(super) fn update_size(&mut self, cx: &mut Context<'_, T>) {
        let announces = self.is_unannounced && self.is_open() && !planted!("growth_not_pushed");
        let mut needs = self.waiters.iter().map(|waiter| &waiter.needs);
        let wants_refresh = needs.clone().any(|it| it.refreshes > 0 || it.lowering);
        let wants_raise = needs.any(|it| it.size.is_some());
        let is_free = !self.size.is_raising() && self.may_raise();
        self.is_unannounced &= !is_free || self.size.is_refreshing();
        if is_free && (wants_raise || (announces && self.lagging().is_some())) {
            self.accesses.on_raise(self.size.settled().low);
            self.size.start_raise(self.file_size());
            cx.out.push(Action::RaiseSize(self.file_size()));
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

    /// The file's size, if the kernel's may stay below it.
    pub(super) fn lagging(&self) -> Option<u64> {
        Some(self.file_size()).filter(|size| self.is_open() && self.size.settled().low < *size)
    }

    /// The same if pages are being read: when it extends a file, the kernel zeroes them from its old size on.
    pub(super) fn lagging_behind_reads(&self) -> Option<u64> {
        self.lagging()
            .filter(|_| self.accesses.locked_pages().next().is_some())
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

    pub(super) fn answer_refresh(
        &mut self,
        cx: &mut Context<'_, T>,
        caller: Caller,
        size: u64,
        token: T,
    ) {
        let size = self.content.map_or(size, |content| content.size);
        self.permissions = self.content.map(|content| content.permissions);
        let permit = Permit {
            size: Some(self.size.lower(size)),
            ..Permit::default()
        };
        cx.out.push(Action::Resume(token, permit));
        for waiter in self.waiters.iter_mut().filter(|it| it.needs.lowering) {
            let job = Job {
                threads: alloc::vec![caller.thread],
                ..Job::default()
            };
            waiter.needs.lowering = false;
            waiter
                .needs
                .jobs
                .push(self.pages.start(job, size, &mut cx.out));
        }
    }

    pub(super) fn on_refreshed(&mut self, found: Option<u64>) {
        self.size.finish_refresh(found);
        let has_succeeded = found.is_none_or(|found| found <= self.file_size());
        let is_current = !self.is_too_large();
        for Waiter { needs, .. } in &mut self.waiters {
            needs.lowering = false;
            needs.refreshes = match is_current || (has_succeeded && !needs.lacks_refresh) {
                true => 0,
                false => needs.refreshes.saturating_sub(1),
            };
        }
    }
}
