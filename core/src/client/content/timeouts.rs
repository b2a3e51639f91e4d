//! Timeouts of the calls that wait for a file: for its lease, for buffer space, or for write-back.
//!
//! A call fails when nothing that it waits for has made progress for the mount's timeout. No dirty data is discarded.

use core::time::Duration;

use super::file::ContentCall;
use crate::client::Client;
use crate::client::notices::LossCause;
use crate::client::port::CallId;
use crate::client::timers::Wake;
use crate::error::FsError;
use crate::limits::CALL_DEADLINE;
use crate::place::Ino;
use crate::request::{LeaseDone, LeaseSerial};
use crate::time::Instant;

/// Deadlines are rounded down to this fraction of the timeout, so that one wake-up serves many calls.
const GRID_STEPS: u32 = 30;
/// The open requests are scanned for progress at most this often.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);

impl Client {
    /// Ends the calls that have timed out, and returns whether there were any.
    pub(super) fn end_overdue(&mut self, ino: Ino) -> bool {
        let now = self.now.mono;
        let (mut any, mut is_refreshed) = (false, false);
        while let Some((until, id)) = self.first_deadline(ino) {
            if now < until {
                self.timers.set(until, Wake::File(ino));
                break;
            }
            if core::mem::replace(&mut is_refreshed, true) {
                self.time_out(ino, id);
                any = true;
            } else {
                self.refresh_progress();
            }
        }
        any
    }

    fn first_deadline(&self, ino: Ino) -> Option<(Instant, CallId)> {
        let file = self.files.by_ino.get(&ino)?;
        let queued = file
            .queue
            .iter()
            .map(|call| (call.id(), self.last_saved(ino)));
        let syncs = file.back.syncs.iter().map(|sync| (sync.id, file.saved));
        let timeout = self.deadlines.timeout();
        let deadline = |(id, progress): (CallId, Instant)| {
            (
                self.deadlines
                    .of(id)
                    .unwrap_or_default()
                    .max(progress + timeout),
                id,
            )
        };
        let (until, id) = queued.chain(syncs).map(deadline).min()?;
        // These wake-ups are never cancelled, so distant ones would pile up.
        let until = until.min(self.now.mono + CALL_DEADLINE);
        let grid = (timeout.min(CALL_DEADLINE) / GRID_STEPS).as_nanos().max(1);
        let grid = u64::try_from(grid).expect("at most a second");
        Some((Instant(until.0 / grid * grid), id))
    }

    fn time_out(&mut self, ino: Ino, id: CallId) {
        let file = self.file(ino);
        if let Some(index) = file.back.syncs.iter().position(|sync| sync.id == id) {
            let waiter = file.back.syncs.remove(index);
            if !waiter.of_all {
                // The kernel sees the write fail, but its data stays.
                self.pages_outdated(ino);
            }
            return self.fail_sync(ino, &waiter, FsError::Io);
        }
        let index = file.queue.iter().position(|call| call.id() == id);
        let call = index.and_then(|index| file.queue.remove(index));
        let call = call.expect("a waiting call is a sync or is queued");
        if file
            .half_done
            .take_if(|half_done| *half_done == id)
            .is_some()
        {
            self.report_loss(ino, LossCause::IncompleteCall);
        }
        if matches!(call, ContentCall::Write { mapped: true, .. }) {
            // The kernel would mark the pages clean and never offer them again.
            if self.buffer_without_lease(ino, &call) {
                return;
            }
            self.files.barriers.record_loss(ino);
            self.report_loss(ino, LossCause::Rejected(FsError::Io));
        }
        self.fail_waiting(&call, FsError::Io);
    }

    /// The last progress of what a file's queued calls wait for: its own requests, or whatever fills the buffer.
    pub(super) fn last_saved(&self, ino: Ino) -> Instant {
        let own = self.files.by_ino[&ino].saved;
        match self.files.stalled.contains(&ino) {
            true => own.max(self.files.saved),
            false => own,
        }
    }

    /// Credits every file with the progress of its unanswered requests.
    pub(in super::super) fn refresh_progress(&mut self) {
        if self.now.mono.since(self.files.refreshed) >= REFRESH_INTERVAL {
            self.files.refreshed = self.now.mono;
            for (ino, at) in self.progress_by_file() {
                self.files.note_progress(ino, at);
            }
        }
    }

    /// A recall has arrived. If it repeats one, reports progress to the leader, so that the waiting mounts do not time out.
    pub(super) fn report_recall_progress(&mut self, ino: Ino, serial: LeaseSerial) {
        let now = self.now.mono;
        let lease = &mut self.file(ino).lease;
        if lease.recall.is_none() {
            lease.progress_reported = now;
            return;
        }
        self.refresh_progress();
        let file = self.file(ino);
        if file.saved > file.lease.progress_reported + REFRESH_INTERVAL {
            file.lease.progress_reported = file.saved;
            self.lease_done(LeaseDone::Flushed(
                ino,
                serial,
                crate::limits::PROGRESS_ROUND,
            ));
        }
    }
}
