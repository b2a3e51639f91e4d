//! Recognises the threads that repeat other mounts' changes on this one, so that none of their calls becomes real.
//!
//! Such a thread is in the journal before its first call. A later worker therefore knows it too, and fails its changes
//! for as long as it exists. A thread cannot exit while a worker has its request, so a request with the ID of one that
//! has exited is another thread's.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use polyfs_client::port::{CallId, Signal};
use polyfs_driver::{ClientHandle, Done};
use polyfs_schema::error::FsError;
use polyfs_schema::vfs::{Call, CallContext};

/// A thread, by its process ID and its own.
pub(crate) type ThreadId = (u32, u32);

/// This worker's replaying thread, and those of earlier workers.
#[derive(Debug, Default)]
pub(crate) struct Replayers {
    /// 0 if there is none.
    own: AtomicU32,
    earlier: Mutex<Vec<ThreadId>>,
    has_earlier: AtomicBool,
    /// The latest query of this worker's thread.
    query: Mutex<Arc<OnceLock<CallId>>>,
}

impl Replayers {
    /// The thread must not make a call before this, and must outlive its role.
    pub(crate) fn set_own(&self, tid: Option<u32>) {
        self.own.store(tid.unwrap_or(0), Ordering::SeqCst);
    }

    pub(crate) fn is_own(&self, tid: u32) -> bool {
        tid != 0 && self.own.load(Ordering::SeqCst) == tid
    }

    pub(crate) fn inherit(&self, threads: Vec<ThreadId>) {
        self.has_earlier
            .store(!threads.is_empty(), Ordering::SeqCst);
        *self.earlier.lock() = threads;
    }

    /// Whether a call must fail, because it may be a repeated change. A replaying thread holds no handle, so reads and
    /// writes in its name are the kernel's.
    pub(crate) fn forbids(&self, tid: u32, call: &Call) -> bool {
        (self.is_own(tid) || self.is_earlier(tid))
            && !is_query(call)
            && !matches!(
                call,
                Call::Read { .. } | Call::Write { .. } | Call::Release { .. }
            )
    }

    /// Makes a passive call for this worker's thread. No program waits for it, so it is neither traced nor logged.
    pub(crate) fn query(&self, client: &ClientHandle, call: Call, done: Done) {
        let context = CallContext {
            is_passive: true,
            ..CallContext::default()
        };
        let id = Arc::default();
        *self.query.lock() = Arc::clone(&id);
        let done = move |outcome| match outcome {
            Err(FsError::Interrupted) => done(Err(FsError::Io)),
            outcome => done(outcome),
        };
        client.call_tracked(context, call, &id, Box::new(done));
    }

    /// Fails that call if it has been stuck for a while.
    pub(crate) fn end_stuck_query(&self, client: &ClientHandle) {
        let id = self.query.lock().get().copied();
        if let Some(id) = id {
            client.interrupt(id, Signal::Fatal);
        }
    }

    fn is_earlier(&self, tid: u32) -> bool {
        if !self.has_earlier.load(Ordering::SeqCst) {
            return false;
        }
        let mut earlier = self.earlier.lock();
        earlier.retain(|thread| exists(*thread));
        self.has_earlier
            .store(!earlier.is_empty(), Ordering::SeqCst);
        earlier.iter().any(|thread| thread.1 == tid)
    }
}

/// Whether a replay may need the call.
pub(crate) const fn is_query(call: &Call) -> bool {
    matches!(
        call,
        Call::Lookup { .. } | Call::GetAttr { .. } | Call::GetXattr { .. }
    )
}

/// False only if the thread has certainly exited.
#[expect(unsafe_code, reason = "tgkill(2) has no safe wrapper")]
pub(crate) fn exists((pid, tid): ThreadId) -> bool {
    // SAFETY: it takes no pointer, and signal 0 is not sent.
    let result = unsafe { libc::syscall(libc::SYS_tgkill, pid, tid, 0) };
    nix::errno::Errno::result(result) != Err(nix::errno::Errno::ESRCH)
}

#[cfg(test)]
mod tests {
    use polyfs_schema::place::Ino;

    use super::*;

    #[test]
    fn an_earlier_thread_changes_nothing_until_its_id_is_another_threads() {
        let (pid, tid) = (
            std::process::id(),
            nix::unistd::gettid().as_raw().cast_unsigned(),
        );
        let (dir, name, replayers) = (Ino(1), b"a".to_vec(), Replayers::default());
        let unlink = Call::Unlink { dir, name };
        replayers.inherit(vec![(pid, tid)]);
        assert!(replayers.forbids(tid, &unlink) && !replayers.is_own(tid));
        assert!(!replayers.forbids(tid, &Call::GetAttr { ino: dir }));
        assert!(!replayers.forbids(0, &unlink) && !replayers.forbids(tid + 1, &unlink));
        // No process has this ID, so the thread with `tid` is not the recorded one.
        replayers.inherit(vec![(1 << 30, tid)]);
        assert!(!replayers.forbids(tid, &unlink));
        replayers.set_own(Some(tid));
        assert!(replayers.forbids(tid, &unlink));
    }
}
