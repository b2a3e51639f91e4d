//! Lock, unlock and test calls. They run locally if the file's locks are delegated.
//!
//! A blocking lock retries, because a waiting request would occupy a slot (P6). It does so when a lock is freed, and after
//! a pause in case that notice is lost.

use core::time::Duration;

use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{MetaOp, MetaQuery, MetaReply, RequestBody};
use polyfs_schema::vfs::{LockKind, LockOwner, LockRange, Reply};

use super::machine::{Next, Op, OpContext, OpEvent};
use crate::diagnosis::Resource;
use crate::locks::delegations::{GrantStatus, LockRoute};

const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The requested operation.
#[derive(Clone, Copy, Debug)]
enum Want {
    /// F_SETLK, F_SETLKW, flock(2).
    Set { lock: LockRange, wait: bool },
    /// F_GETLK.
    Test(LockRange),
    /// F_UNLCK, and what close(2) does.
    Unlock(u64, u64),
}

/// A lock call.
#[derive(Debug)]
pub(crate) struct LockCall {
    ino: Ino,
    owner: LockOwner,
    want: Want,
    pause: Duration,
    /// It is pausing after a conflict.
    blocked: bool,
    /// A lock was freed during the current attempt, whose conflict may thus be outdated.
    was_freed: bool,
    /// The next conflict ends the wait with this error; a grant still counts.
    stop: Option<FsError>,
    cancelled: bool,
    /// It is releasing a lock that was granted after cancellation.
    undoing: bool,
}

impl LockCall {
    const fn new(ino: Ino, owner: LockOwner, want: Want) -> Self {
        Self {
            ino,
            owner,
            want,
            pause: PAUSE_MIN,
            blocked: false,
            was_freed: false,
            stop: None,
            cancelled: false,
            undoing: false,
        }
    }

    pub(crate) const fn set(ino: Ino, owner: LockOwner, lock: LockRange, wait: bool) -> Self {
        Self::new(ino, owner, Want::Set { lock, wait })
    }

    pub(crate) const fn test(ino: Ino, owner: LockOwner, lock: LockRange) -> Self {
        Self::new(ino, owner, Want::Test(lock))
    }

    pub(crate) const fn unlock(ino: Ino, owner: LockOwner, start: u64, end: u64) -> Self {
        Self::new(ino, owner, Want::Unlock(start, end))
    }

    fn begin(&mut self, cx: &mut OpContext<'_>) -> Next {
        let (ino, owner) = (self.ino, self.owner);
        self.was_freed = false;
        let locks = match cx.delegations.route(ino, cx.session_valid) {
            LockRoute::Local(locks) => locks,
            LockRoute::Wait => return Next::AwaitLocks(ino),
            LockRoute::Remote => return Next::Request(self.body(cx)),
        };
        match self.want {
            Want::Set { lock, .. } => {
                let taken = locks.set(owner, lock);
                if taken.is_ok() && lock.kind == LockKind::Shared {
                    cx.delegations.note_freed(ino);
                }
                self.taken(cx, taken)
            }
            Want::Test(lock) => Next::Done(Ok(Reply::Lock(locks.in_the_way(owner, lock)))),
            Want::Unlock(start, end) => {
                locks.unlock(owner, start, end);
                cx.delegations.note_freed(ino);
                self.done()
            }
        }
    }

    fn body(&self, cx: &mut OpContext<'_>) -> RequestBody {
        let (ino, owner) = (self.ino, self.owner);
        match self.want {
            Want::Set { lock, .. } => RequestBody::MetaOp(MetaOp::SetLock {
                ino,
                owner,
                lock,
                delegate: match cx.is_reclaiming {
                    true => None,
                    false => cx.delegations.request(ino),
                },
            }),
            Want::Test(lock) => RequestBody::MetaQuery(MetaQuery::TestLock { ino, owner, lock }),
            Want::Unlock(start, end) => RequestBody::MetaOp(MetaOp::Unlock {
                ino,
                owner,
                start,
                end,
            }),
        }
    }

    const fn done(&self) -> Next {
        if self.undoing {
            return Next::fail(FsError::Interrupted);
        }
        Next::Done(Ok(Reply::Done))
    }

    /// Handles the result of an attempt to lock.
    fn taken(&mut self, cx: &mut OpContext<'_>, taken: Result<(), FsError>) -> Next {
        match (taken, self.want) {
            (Ok(()), Want::Set { lock, .. }) if self.cancelled => {
                self.undoing = true;
                self.want = Want::Unlock(lock.start, lock.end);
                self.begin(cx)
            }
            (Ok(()), _) => Next::Done(Ok(Reply::Done)),
            (Err(FsError::WouldBlock), _) if self.cancelled => Next::fail(FsError::Interrupted),
            (Err(FsError::WouldBlock), Want::Set { wait: true, .. }) => {
                if let Some(error) = self.stop {
                    return Next::fail(error);
                }
                if self.was_freed {
                    return self.begin(cx);
                }
                self.blocked = true;
                let pause = self.pause;
                self.pause = (self.pause * 3 / 2).min(PAUSE_MAX);
                Next::Sleep(pause)
            }
            (Err(error), _) => Next::fail(error),
        }
    }

    fn answered(&mut self, cx: &mut OpContext<'_>, reply: Result<MetaReply, FsError>) -> Next {
        match (reply, self.want) {
            (Ok(MetaReply::LocksAreYours { grant }), _) => {
                match cx.delegations.grant_status(self.ino, grant) {
                    GrantStatus::Uncertain if cx.session_valid => self.begin(cx),
                    // The region knows whether the session is alive, and the master may stay unreachable.
                    GrantStatus::Uncertain => Next::ReturnLocks(self.ino),
                    GrantStatus::Retry => self.begin(cx),
                    GrantStatus::Wait => Next::AwaitLocks(self.ino),
                    GrantStatus::Unknown => Next::RefuseLocks(self.ino, grant),
                }
            }
            (reply, Want::Set { .. }) => self.taken(cx, reply.map(|_| ())),
            (Ok(MetaReply::Lock(lock)), Want::Test(_)) => Next::Done(Ok(Reply::Lock(lock))),
            (Ok(_), Want::Unlock(..)) => self.done(),
            (Ok(_), Want::Test(_)) => Next::fail(FsError::Io),
            // The caller only sees the interruption. close(2) releases the lock.
            (Err(_), Want::Unlock(..)) if self.undoing => Next::fail(FsError::Interrupted),
            (Err(error), _) => Next::fail(error),
        }
    }
}

impl Op for LockCall {
    fn next(&mut self, cx: &mut OpContext<'_>, event: OpEvent) -> Next {
        self.blocked = false;
        match event {
            OpEvent::Start | OpEvent::Changed | OpEvent::Woken => self.begin(cx),
            OpEvent::Meta(reply) => self.answered(cx, reply),
            OpEvent::Stats(_) => Next::fail(FsError::Io),
        }
    }

    fn sleeps_for(&self) -> Resource {
        Resource::Lock
    }

    fn on_lock_freed(&mut self) -> bool {
        self.was_freed = true;
        self.blocked
    }

    fn stop_lock_wait(&mut self, error: FsError) -> Option<Next> {
        self.stop = Some(error);
        self.blocked.then(|| Next::fail(error))
    }

    fn cancel(&mut self, waiting: bool) -> Option<Next> {
        if !matches!(self.want, Want::Set { .. }) {
            return None;
        }
        self.cancelled = true;
        waiting.then(|| Next::fail(FsError::Interrupted))
    }
}
