//! What a mount's keeper holds for its worker.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use polyfs_client::{QueueUpdate, Unconfirmed};
use polyfs_driver::CrashJournal;
use polyfs_schema::place::Ino;

#[derive(Default)]
pub(super) struct Keeper {
    queue: Mutex<Vec<QueueUpdate>>,
    unsaved: Mutex<BTreeSet<Ino>>,
    unconfirmed: Mutex<Vec<Unconfirmed>>,
}

impl Keeper {
    pub(super) fn records(&self) -> Vec<Vec<u8>> {
        let queue = self.queue.lock();
        queue.iter().map(|it| it.record.clone()).collect()
    }

    pub(super) fn unconfirmed(&self) -> Vec<Unconfirmed> {
        self.unconfirmed.lock().clone()
    }

    pub(super) fn is_unsaved(&self, ino: Ino) -> bool {
        self.unsaved.lock().contains(&ino)
    }
}

impl CrashJournal for Keeper {
    fn set_unsaved(&self, ino: Ino, is_unsaved: bool) {
        match is_unsaved {
            true => self.unsaved.lock().insert(ino),
            false => self.unsaved.lock().remove(&ino),
        };
    }

    fn update_queue(&self, update: QueueUpdate) {
        let (mut queue, committed) = (self.queue.lock(), update.committed);
        queue.push(update);
        queue.retain(|it| it.last > committed);
    }

    fn set_unconfirmed(&self, all: &[Unconfirmed]) {
        *self.unconfirmed.lock() = all.to_vec();
    }
}
