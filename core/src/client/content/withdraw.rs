//! Takes an interrupted call out of its file's queues. Dirty data stays, and is written back as usual.

use super::file::SyncWaiter;
use crate::client::Client;
use crate::client::port::CallId;
use crate::error::FsError;
use crate::place::Ino;

impl Client {
    /// Ends a call with `Interrupted` if it is an fsync or has not started; returns whether it did.
    pub(in super::super) fn withdraw_content_call(&mut self, id: CallId) -> bool {
        let queued = self.files.by_ino.iter_mut().find_map(|(ino, file)| {
            let at = file.queue.iter().position(|call| call.id() == id);
            let at = at.filter(|_| file.half_done != Some(id))?;
            Some((*ino, file.queue.remove(at)?))
        });
        if let Some((ino, call)) = queued {
            self.fail_waiting(&call, FsError::Interrupted);
            self.pump(ino);
            return true;
        }
        // Left waiting, it would consume a write-back error that the next fsync must report.
        let fsync =
            self.take_waiter(|waiter| waiter.id == id && waiter.of_all && waiter.closes.is_none());
        if fsync.is_some() {
            self.reply(id, Err(FsError::Interrupted));
        }
        fsync.is_some()
    }

    /// Ends the wait of an abandoned close or synchronous write.
    pub(in super::super) fn stop_awaiting_write_back(&mut self, id: CallId) {
        if let Some((ino, waiter)) = self.take_waiter(|waiter| waiter.id == id) {
            // Now rather than after write-back, when the owner may have new locks.
            self.free_locks(id, ino, waiter.closes, Err(FsError::Io));
            self.changed_behind_kernel(ino);
        }
    }

    /// A call that the kernel saw fail may have changed the file.
    pub(in super::super) fn changed_behind_kernel(&mut self, ino: Ino) {
        if self.files.by_ino.contains_key(&ino) {
            self.pages_outdated(ino);
            self.pump(ino);
        }
    }

    fn take_waiter(&mut self, matches: impl Fn(&SyncWaiter) -> bool) -> Option<(Ino, SyncWaiter)> {
        self.files.by_ino.iter_mut().find_map(|(ino, file)| {
            let at = file.back.syncs.iter().position(&matches)?;
            Some((*ino, file.back.syncs.remove(at)))
        })
    }
}
