//! Lock requests: fcntl(2), flock(2), and the locks that end with FLUSH and RELEASE.

use std::sync::Arc;

use fuser::{Errno, FileHandle, INodeNo, LockOwner, LockType, ReplyEmpty, ReplyLock};
use parking_lot::Mutex;
use polyfs_client::diagnosis::IoCause;
use polyfs_client::lock_layout::{self, LAST_BYTE};
use polyfs_client::snapshot_numbers::is_virtual;
use polyfs_collections::SortedMap;
use polyfs_driver::ClientHandle;
use polyfs_page_cache::Report;
use polyfs_schema::error::FsError;
use polyfs_schema::vfs::{self, Call, Handle, LockRange, Outcome, Reply};

use crate::caches::page_cache::PageCache;
use crate::calls::requests::Requests;
use crate::locking::conflicts::{Conflicts, Wanted};
use crate::locking::owners::LockOwners;
use crate::process::caller::Caller;
use crate::protocol::convert::{self, Numbers, handle, owner};
use crate::protocol::errno::failure;
use crate::saved::record::{FlockState, LockState, LockWait};
use crate::trace::call::Operation;

/// An inode and one of its open file descriptions.
pub(crate) type OpenFile = (INodeNo, FileHandle);

/// The fields of a `struct flock`: first byte, last byte, type and process.
type Fields = (u64, u64, LockType, u32);

/// The lock requests of one mount.
pub(crate) struct Locks {
    client: ClientHandle,
    requests: Arc<Requests>,
    pages: Arc<PageCache>,
    conflicts: Arc<Conflicts>,
    numbers: Numbers,
    lockers: LockOwners,
    /// The open files that have used flock(2), and whether the last call may have left a lock.
    flocks: Mutex<SortedMap<Handle, bool>>,
    /// SETLKW requests without a reply, by their IDs.
    waits: Arc<Mutex<SortedMap<u64, LockWait>>>,
}

/// The owner of a flock. The kernel's is also that of the file's OFD locks, and is reused after close. Its IDs
/// are encrypted 64-bit values, so they do not collide with a counter in practice.
const fn flock_owner(file: OpenFile) -> LockOwner {
    LockOwner(file.1.0)
}

impl Locks {
    pub(crate) fn new(
        client: ClientHandle,
        requests: Arc<Requests>,
        pages: Arc<PageCache>,
        numbers: Numbers,
    ) -> Arc<Self> {
        let conflicts = Conflicts::new(client.clone(), Arc::clone(&requests));
        Arc::new(Self {
            client,
            requests,
            pages,
            conflicts,
            numbers,
            lockers: LockOwners::default(),
            flocks: Mutex::default(),
            waits: Arc::default(),
        })
    }

    /// F_GETLK.
    pub(crate) fn test(
        &self,
        caller: Caller,
        file: OpenFile,
        by: LockOwner,
        (start, end, typ, pid): Fields,
        reply: ReplyLock,
    ) {
        let Some(lock) = convert::lock_range(start, end, typ, pid) else {
            return reply.error(Errno::EINVAL);
        };
        let wanted = self.wanted(caller, file, by, lock_layout::fcntl(lock));
        self.conflicts.test(wanted, move |outcome| match outcome {
            Ok(Reply::Lock(None)) => reply.locked(start, end, LockType::Unlock, 0),
            Ok(Reply::Lock(Some(held))) => {
                let held = lock_layout::reported(held);
                reply.locked(
                    held.start,
                    held.end,
                    convert::lock_type(held.kind),
                    held.pid,
                );
            }
            other => reply.error(failure(other)),
        });
    }

    /// F_SETLK and F_SETLKW.
    pub(crate) fn set(
        &self,
        caller: Caller,
        file: OpenFile,
        by: LockOwner,
        (start, end, typ, pid): Fields,
        wait: bool,
        reply: ReplyEmpty,
    ) {
        let waiting = wait.then(|| lock_wait(caller, file, by, (start, end, typ, pid), false));
        let Some(done) = self.admit(caller, file, waiting, reply) else {
            return;
        };
        self.lockers.locks(file, by);
        let Some(lock) = convert::lock_range(start, end, typ, pid) else {
            let unlock = self.unlock(file, by, lock_layout::fcntl_unlock(start, end));
            return self.requests.call(caller, unlock, done);
        };
        let wanted = self.wanted(caller, file, by, lock_layout::fcntl(lock));
        self.conflicts
            .acquire(wanted, wait, self.revalidating(wanted, done));
    }

    /// Delays a granted lock until the kernel has the file's size, and no stale page. Mappings and sendfile(2) check neither.
    fn revalidating<F: FnOnce(Outcome) + Send + 'static>(
        &self,
        wanted: Wanted,
        done: F,
    ) -> impl FnOnce(Outcome) + Send + use<F> {
        let Wanted {
            caller,
            ino,
            handle,
            ..
        } = wanted;
        let (client, requests) = (self.client.clone(), Arc::clone(&self.requests));
        let pages = Arc::clone(&self.pages);
        move |outcome: Outcome| {
            if outcome.is_err() {
                return done(outcome);
            }
            let origin = caller.through(Some(handle));
            let calls = Arc::clone(&requests);
            let report = move |revalidated: Outcome| match revalidated {
                Ok(_) => pages.report(ino, origin, Report::Locked, |_| done(outcome)),
                // The lock may have been lost meanwhile. EINTR would promise that it was not taken.
                Err(FsError::Interrupted) => {
                    let (lock, cause) = (Operation::new("lock", Some(ino)), IoCause::Interrupted);
                    done(Err(calls.tracer.refuse(caller.tid, lock, cause.into())));
                }
                Err(_) => done(revalidated),
            };
            if client.file_version(ino).is_some_and(|it| it.is_leased) {
                report(Ok(Reply::Done));
            } else {
                requests.call(caller, Call::Revalidate { ino, handle }, report);
            }
        }
    }

    /// flock(2).
    pub(crate) fn flock(
        self: &Arc<Self>,
        caller: Caller,
        file: OpenFile,
        by: LockOwner,
        (typ, pid): (LockType, u32),
        wait: bool,
        reply: ReplyEmpty,
    ) {
        let waiting = wait.then(|| lock_wait(caller, file, by, (0, LAST_BYTE, typ, pid), true));
        let Some(finish) = self.admit(caller, file, waiting, reply) else {
            return;
        };
        let (was_held, by) = (self.note_flock(file, false), flock_owner(file));
        let unlock = self.unlock(file, by, (0, LAST_BYTE));
        let Some(lock) = convert::lock_range(0, LAST_BYTE, typ, pid) else {
            return self.requests.call(caller, unlock, finish);
        };
        let wanted = self.wanted(caller, file, by, lock_layout::flock(lock.kind, pid));
        let (this, finish) = (Arc::clone(self), self.revalidating(wanted, finish));
        let done = move |outcome: Outcome| {
            if outcome != Err(FsError::WouldBlock) {
                this.note_flock(file, true);
            }
            finish(outcome);
        };
        if was_held {
            self.convert_flock(wanted, unlock, wait, done);
        } else {
            self.conflicts.acquire(wanted, wait, done);
        }
    }

    /// Fails a request through a crashed worker's handle. Otherwise returns the function that replies, and remembers a wait until then.
    fn admit(
        &self,
        caller: Caller,
        file: OpenFile,
        wait: Option<LockWait>,
        reply: ReplyEmpty,
    ) -> Option<impl FnOnce(Outcome) + Send + use<>> {
        // A snapshot has no writer to exclude.
        if is_virtual(self.numbers.ino(file.0)) {
            reply.ok();
            return None;
        }
        if !self.requests.admit_lock(handle(file.1)) {
            let lock = Operation::new("lock", Some(self.numbers.ino(file.0)));
            let cause = IoCause::PreviousWorker.into();
            let error = self.requests.tracer.refuse(caller.tid, lock, cause);
            respond(Err(error), reply);
            return None;
        }
        let entry = wait.map(|wait| {
            self.waits.lock().insert(wait.request, wait);
            (Arc::clone(&self.waits), wait.request)
        });
        Some(move |outcome| {
            if let Some((waits, request)) = entry {
                waits.lock().remove(&request);
            }
            respond(outcome, reply);
        })
    }

    /// The state for the next worker. Only lock waits may be in progress.
    pub(crate) fn export(&self) -> LockState {
        let flock = |(handle, held): (&Handle, &bool)| FlockState {
            handle: handle.0,
            independent: true,
            held: *held,
        };
        let closing = self.conflicts.closing_files().into_iter();
        LockState {
            owners: self.lockers.export(),
            flocks: self.flocks.lock().iter().map(flock).collect(),
            closing: closing
                .map(|(ino, handle)| (self.numbers.number(ino).0, handle.0))
                .collect(),
            waits: self.waits.lock().values().copied().collect(),
        }
    }

    /// Imports all but the waits, which arrive as requests again.
    pub(crate) fn import(&self, state: &LockState) {
        for &(ino, file, owner) in &state.owners {
            self.lockers
                .locks((INodeNo(ino), FileHandle(file)), LockOwner(owner));
        }
        for flock in state.flocks.iter().filter(|it| it.independent) {
            self.flocks.lock().insert(Handle(flock.handle), flock.held);
        }
        for &(ino, handle) in &state.closing {
            self.conflicts
                .flushed((self.numbers.ino(INodeNo(ino)), Handle(handle)));
        }
    }

    /// As in Linux, a conversion is atomic unless it conflicts. Then it drops the old lock first, so two upgraders cannot deadlock.
    fn convert_flock(
        &self,
        wanted: Wanted,
        unlock: Call,
        wait: bool,
        done: impl FnOnce(Outcome) + Send + 'static,
    ) {
        let (requests, conflicts) = (Arc::clone(&self.requests), Arc::clone(&self.conflicts));
        self.requests
            .call(wanted.caller, wanted.set(false), move |outcome| {
                if outcome != Err(FsError::WouldBlock) {
                    return done(outcome);
                }
                requests.call(wanted.caller, unlock, move |outcome| match outcome {
                    Ok(_) => conflicts.acquire(wanted, wait, done),
                    Err(_) => done(outcome),
                });
            });
    }

    /// Records whether an open file may hold a flock; returns whether it did before.
    fn note_flock(&self, file: OpenFile, held: bool) -> bool {
        self.flocks.lock().insert(handle(file.1), held) == Some(true)
    }

    /// FLUSH: a process closed one descriptor.
    pub(crate) fn flushed(&self, file: OpenFile, by: LockOwner) {
        self.lockers.flushed(file, by);
        if self.may_own_locks(file) {
            self.conflicts
                .flushed((self.numbers.ino(file.0), handle(file.1)));
        }
    }

    /// RELEASE: closes the handle and frees the locks of the open file description.
    pub(crate) fn release(
        &self,
        caller: Caller,
        file: OpenFile,
        named: Option<LockOwner>,
        reply: ReplyEmpty,
    ) {
        let (ino, handle) = (self.numbers.ino(file.0), handle(file.1));
        if self.may_own_locks(file) {
            self.conflicts.releasing((ino, handle));
        }
        let has_flock_owner = self.flocks.lock().remove(&handle).is_some();
        let release = move |owner: Option<vfs::LockOwner>| Call::Release { ino, handle, owner };
        let (requests, conflicts) = (Arc::clone(&self.requests), Arc::clone(&self.conflicts));
        let done = move |_| {
            conflicts.released((ino, handle));
            reply.ok();
        };
        self.lockers
            .released(file, named.filter(|_| !has_flock_owner), |freed| {
                // A call frees the locks of one owner. Releasing a handle twice is harmless.
                let mut owners = freed
                    .into_iter()
                    .chain(has_flock_owner.then_some(flock_owner(file)))
                    .map(owner);
                let (first, second) = (owners.next(), owners.next());
                self.requests
                    .call(caller, release(first), move |outcome| match second {
                        Some(_) => requests.call(caller, release(second), done),
                        None => done(outcome),
                    });
            });
    }

    fn may_own_locks(&self, file: OpenFile) -> bool {
        self.lockers.has_locked(file) || self.flocks.lock().get(&handle(file.1)) == Some(&true)
    }

    fn wanted(&self, caller: Caller, file: OpenFile, by: LockOwner, lock: LockRange) -> Wanted {
        Wanted {
            caller,
            ino: self.numbers.ino(file.0),
            handle: handle(file.1),
            owner: owner(by),
            lock,
        }
    }

    fn unlock(&self, file: OpenFile, by: LockOwner, (start, end): (u64, u64)) -> Call {
        Call::Unlock {
            ino: self.numbers.ino(file.0),
            owner: owner(by),
            start,
            end,
        }
    }
}

const fn lock_wait(
    caller: Caller,
    file: OpenFile,
    by: LockOwner,
    (start, end, typ, pid): Fields,
    is_flock: bool,
) -> LockWait {
    let typ = match typ {
        LockType::Read => libc::F_RDLCK,
        LockType::Write => libc::F_WRLCK,
        LockType::Unlock => libc::F_UNLCK,
    };
    LockWait {
        request: caller.request.0,
        tid: caller.tid,
        ino: file.0.0,
        handle: file.1.0,
        owner: by.0,
        lock: (start, end, typ, pid),
        is_flock,
    }
}

fn respond(outcome: Outcome, reply: ReplyEmpty) {
    match outcome {
        Ok(_) => reply.ok(),
        // The lock table is full (fcntl(2)).
        Err(FsError::NoSpace) => reply.error(Errno::ENOLCK),
        other => reply.error(failure(other)),
    }
}
