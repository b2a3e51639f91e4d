//! Runs a mount's calls in `.snapshots` (docs/design/snapshots.md).

mod readers;
mod tree;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_client::port::{CallId, Signal};
use polyfs_client::snapshot_numbers::is_virtual;
use polyfs_collections::SortedMap;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::snapshot::Era;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{Call, Outcome};

use self::tree::Tree;
use crate::handle::{ClientHandle, Done};

/// Above the ID of any call of the mount's own client.
const FIRST_CALL: u64 = 1 << 63;
/// A signal that its receiver survives ends only a call that has taken this long.
const STUCK_AFTER: Duration = Duration::from_secs(3);

/// The `.snapshots` of one mount. Its inodes have [numbers of their own](polyfs_client::snapshot_numbers).
pub struct SnapshotDir {
    mount: ClientHandle,
    tree: Tree,
    running: Mutex<SortedMap<CallId, (Instant, Done)>>,
    next_call: AtomicU64,
}

impl SnapshotDir {
    /// Shows the directory `root` as each snapshot has it. Sends nothing yet.
    #[must_use]
    pub fn new(mount: &ClientHandle, root: Ino) -> Arc<Self> {
        Arc::new(Self {
            mount: mount.clone(),
            tree: Tree::new(mount.clone(), root),
            running: Mutex::default(),
            next_call: AtomicU64::new(FIRST_CALL),
        })
    }

    /// The inode in `.snapshots` that a call names, if any. Such a call must not reach the mount's client.
    #[must_use]
    pub fn subject(call: &Call) -> Option<Ino> {
        let ino = match call {
            Call::StatFs | Call::ReleaseDir { .. } => return None,
            Call::Rename {
                dir: ino, to_dir, ..
            }
            | Call::Link { ino, to_dir, .. } => ino.max(to_dir),
            Call::Lookup { dir, .. }
            | Call::Make { dir, .. }
            | Call::Unlink { dir, .. }
            | Call::RemoveDir { dir, .. }
            | Call::Create { dir, .. } => dir,
            Call::GetAttr { ino }
            | Call::Revalidate { ino, .. }
            | Call::SetAttr { ino, .. }
            | Call::ReadLink { ino }
            | Call::Open { ino, .. }
            | Call::Read { ino, .. }
            | Call::Write { ino, .. }
            | Call::Flush { ino, .. }
            | Call::Release { ino, .. }
            | Call::Sync { ino, .. }
            | Call::OpenDir { ino }
            | Call::ReadDir { ino, .. }
            | Call::GetXattr { ino, .. }
            | Call::ListXattr { ino }
            | Call::SetXattr { ino, .. }
            | Call::RemoveXattr { ino, .. }
            | Call::TestLock { ino, .. }
            | Call::SetLock { ino, .. }
            | Call::Unlock { ino, .. }
            | Call::Allocate { ino, .. }
            | Call::Seek { ino, .. } => ino,
        };
        is_virtual(*ino).then_some(*ino)
    }

    /// Makes a call whose [subject](Self::subject) is `.snapshots` itself, or lies in the snapshot `era`. A lookup of "."
    /// in `.snapshots` tells whether the volume has that directory.
    pub fn call(self: &Arc<Self>, era: Option<Era>, call: Call, done: Done) -> CallId {
        let id = CallId(self.next_call.fetch_add(1, Ordering::Relaxed));
        self.running.lock().insert(id, (self.mount.now(), done));
        let this = Arc::clone(self);
        self.mount.0.spawn(Box::pin(async move {
            let outcome = match Self::subject(&call) {
                Some(subject) => this.tree.run(subject, era, call).await,
                None => Err(FsError::Invalid),
            };
            this.finish(id, outcome);
        }));
        id
    }

    fn finish(&self, id: CallId, outcome: Outcome) {
        let running = self.running.lock().remove(&id);
        if let Some((_, done)) = running {
            done(outcome);
        }
    }

    /// [`ClientHandle::interrupt`], for a call of this directory or of the mount's client.
    pub fn interrupt(&self, id: CallId, signal: Signal) {
        if id.0 < FIRST_CALL {
            return self.mount.interrupt(id, signal);
        }
        let started = self.running.lock().get(&id).map(|it| it.0);
        let is_stuck = started.is_some_and(|it| self.mount.now().since(it) >= STUCK_AFTER);
        if signal == Signal::Fatal
            || (is_stuck && matches!(signal, Signal::Terminate | Signal::Impatient))
        {
            self.finish(id, Err(FsError::Interrupted));
        }
    }

    /// Starts closing the snapshots' sessions, which later calls open again. Returns whether none is left.
    #[must_use]
    pub fn close_sessions(&self) -> bool {
        self.tree.readers.close()
    }
}
