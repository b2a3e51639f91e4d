//! File locks and their conflicts in the reference filesystem. Waiting for a lock is not modelled.
//!
//! A history records flock and fcntl locks as the disjoint ranges of [`polyfs_client::lock_layout`], which makes them
//! independent here.

use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, LockKind, LockOwner, LockRange};

use super::Tree;
use super::expected::Expected;
use crate::history::ClientId;

impl Tree {
    pub(super) fn lock_in_the_way(
        &self,
        client: ClientId,
        ino: Ino,
        owner: LockOwner,
        lock: LockRange,
    ) -> Result<Option<LockRange>, FsError> {
        let held = self.node(ino)?.locks.iter().find(|(whose, who, held)| {
            (*whose, *who) != (client, owner)
                && held.start <= lock.end
                && lock.start <= held.end
                && (held.kind == LockKind::Exclusive || lock.kind == LockKind::Exclusive)
        });
        Ok(held.map(|(_, _, held)| *held))
    }

    pub(super) fn set_lock(
        &mut self,
        client: ClientId,
        ino: Ino,
        owner: LockOwner,
        lock: LockRange,
    ) -> Result<Expected, FsError> {
        if self.lock_in_the_way(client, ino, owner, lock)?.is_some() {
            return Err(FsError::WouldBlock);
        }
        self.unlock(client, ino, owner, lock.start, lock.end);
        self.node_mut(ino)?.locks.insert((client, owner, lock));
        Ok(Expected::Done)
    }

    pub(super) fn unlock(
        &mut self,
        client: ClientId,
        ino: Ino,
        owner: LockOwner,
        start: u64,
        end: u64,
    ) {
        let Ok(node) = self.node_mut(ino) else { return };
        for (whose, who, held) in std::mem::take(&mut node.locks) {
            let hit = (whose, who) == (client, owner) && held.start <= end && start <= held.end;
            if !hit {
                node.locks.insert((whose, who, held));
                continue;
            }
            if held.start < start {
                node.locks.insert((
                    whose,
                    who,
                    LockRange {
                        end: start - 1,
                        ..held
                    },
                ));
            }
            if held.end > end {
                node.locks.insert((
                    whose,
                    who,
                    LockRange {
                        start: end + 1,
                        ..held
                    },
                ));
            }
        }
    }

    pub(super) fn free_locks(&mut self, client: ClientId, call: &Call) {
        match call {
            Call::Flush { ino, owner, .. }
            | Call::Release {
                ino,
                owner: Some(owner),
                ..
            } => {
                self.unlock(client, *ino, *owner, 0, u64::MAX);
            }
            _ => {}
        }
    }
}
