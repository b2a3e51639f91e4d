//! Calls that wait until earlier writes to a set of files are durable: rename, and a sync of the whole mount.
//!
//! A rename is durable when it returns. Without a barrier, a crash would leave the new name on a file whose content never
//! arrived. A barrier ignores later writes, so a busy writer cannot starve it.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::client::Client;
use crate::client::ops::{Got, TaskId};
use crate::client::timers::Wake;
use crate::error::FsError;
use crate::place::Ino;
use crate::request::MetaReply;
use crate::time::Instant;

/// Files with lost writes that are remembered for rename.
const INCOMPLETE_MAX: usize = 1 << 16;

#[derive(Debug, Default)]
struct Barrier {
    /// Files whose dirty pages the kernel is still writing out.
    mapped: Vec<Ino>,
    /// How many writes of each file must be committed.
    targets: Vec<(Ino, u64)>,
    /// The barrier fails if one of these has lost writes.
    must_be_complete: Vec<Ino>,
    /// When its timer fires.
    wake: Instant,
}

/// Waiting barriers, and the losses that they report.
#[derive(Debug, Default)]
pub(super) struct Barriers {
    waiting: BTreeMap<TaskId, Barrier>,
    /// Files with lost writes that neither fsync nor rename has reported.
    incomplete: BTreeSet<Ino>,
    losses: u64,
}

impl Barriers {
    pub(super) fn record_loss(&mut self, ino: Ino) {
        if self.incomplete.len() >= INCOMPLETE_MAX {
            self.incomplete.pop_first();
        }
        self.incomplete.insert(ino);
        self.losses += 1;
    }

    /// Whether the file had an unreported loss.
    pub(super) fn take_loss(&mut self, ino: Ino) -> bool {
        self.incomplete.remove(&ino)
    }
}

impl Client {
    /// How often this mount has had to discard buffered writes.
    #[must_use]
    pub const fn write_losses(&self) -> u64 {
        self.files.barriers.losses
    }

    /// Starts write-back of `files`; the task resumes when that has ended.
    pub(in super::super) fn start_barrier(
        &mut self,
        task: TaskId,
        files: Vec<Ino>,
        fail_on_loss: bool,
    ) {
        let mut barrier = Barrier::default();
        for &ino in &files {
            if self
                .files
                .by_ino
                .get(&ino)
                .is_some_and(|file| file.pages.mapped)
            {
                // The kernel writes dirty pages out before it drops them.
                self.drop_pages(ino);
                barrier.mapped.push(ino);
            } else {
                barrier.targets.extend(self.start_saving(ino));
            }
        }
        if fail_on_loss {
            barrier.must_be_complete = files;
        }
        self.drive_barrier(task, barrier);
    }

    fn start_saving(&mut self, ino: Ino) -> Option<(Ino, u64)> {
        let file = self
            .files
            .by_ino
            .get(&ino)
            .filter(|file| file.has_bytes())?;
        let target = file.back.brought;
        self.sync(ino, None, false);
        Some((ino, target))
    }

    /// Locks were lost. A rename that they guarded must not go ahead later and replace the next holder's file.
    pub(in super::super) fn fail_barriers(&mut self) {
        for task in core::mem::take(&mut self.files.barriers.waiting).into_keys() {
            self.step_task(task, Got::Meta(Err(FsError::Io)), None);
        }
    }

    /// Resumes the tasks whose barriers have completed or timed out.
    pub(in super::super) fn drive_barriers(&mut self) {
        for (task, barrier) in core::mem::take(&mut self.files.barriers.waiting) {
            self.drive_barrier(task, barrier);
        }
    }

    fn drive_barrier(&mut self, task: TaskId, mut barrier: Barrier) {
        let Some(call) = self.tasks.call(task) else {
            return;
        };
        while let Some(ino) = barrier.mapped.pop_if(|ino| !self.is_dropping_pages(*ino)) {
            barrier.targets.extend(self.start_saving(ino));
        }
        let is_saved = |(ino, target): &mut (Ino, u64)| {
            let file = self.files.by_ino.get(ino);
            file.is_none_or(|file| !file.has_bytes() || file.back.committed >= *target)
        };
        while barrier.targets.pop_if(is_saved).is_some() {}
        if self.deadlines.of(call) <= Some(self.now.mono) {
            // Only its own files count: write-back to an unavailable region never ends.
            self.refresh_progress();
            let awaited = barrier
                .targets
                .iter()
                .map(|(ino, _)| ino)
                .chain(&barrier.mapped);
            let awaited = awaited.filter(|ino| self.files.by_ino.contains_key(ino));
            let progress = awaited.map(|ino| self.last_saved(*ino)).max();
            self.deadlines.goes_on(progress.unwrap_or_default(), call);
        }
        let (now, deadline) = (self.now.mono, self.deadlines.of(call));
        let failed = if barrier.mapped.is_empty() && barrier.targets.is_empty() {
            self.deadlines.goes_on(self.files.saved, call);
            let mut files = barrier.must_be_complete.into_iter();
            files.any(|ino| self.files.barriers.take_loss(ino))
        } else if let Some(deadline) = deadline.filter(|deadline| now < *deadline) {
            if barrier.wake <= now {
                barrier.wake = deadline;
                self.timers.set(deadline, Wake::Session);
            }
            self.files.barriers.waiting.insert(task, barrier);
            return;
        } else {
            true
        };
        let result = if failed {
            Err(FsError::Io)
        } else {
            Ok(MetaReply::Done)
        };
        self.step_task(task, Got::Meta(result), None);
    }
}
