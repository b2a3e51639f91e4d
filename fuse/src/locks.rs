//! Lock requests: GETLK, SETLK, and the locks that end with FLUSH and RELEASE.

use std::sync::Arc;

use fuser::{Errno, FileHandle, INodeNo, LockOwner, ReplyEmpty, ReplyLock};
use polyfs_core::error::FsError;
use polyfs_core::vfs::{Call, Reply};

use crate::calls::{failure, handle, owner};
use crate::convert::{self, Numbers};
use crate::lockers::Lockers;
use crate::requests::{Caller, Requests};

/// An inode and one of its open file descriptions.
pub(crate) type OpenFile = (INodeNo, FileHandle);

/// The fields of a `struct flock`: first byte, last byte, type and process.
type Fields = (u64, u64, i32, u32);

/// The lock requests of one mount.
pub(crate) struct Locks {
    requests: Arc<Requests>,
    numbers: Numbers,
    lockers: Lockers,
}

impl Locks {
    pub(crate) fn new(requests: Arc<Requests>, numbers: Numbers) -> Arc<Self> {
        Arc::new(Self {
            requests,
            numbers,
            lockers: Lockers::default(),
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
        let (ino, owner) = (self.numbers.ino(file.0), owner(by));
        self.requests.call(
            caller,
            Call::TestLock { ino, owner, lock },
            move |outcome| match outcome {
                Ok(Reply::Lock(None)) => reply.locked(start, end, libc::F_UNLCK, 0),
                Ok(Reply::Lock(Some(held))) => reply.locked(
                    held.start,
                    held.end,
                    convert::lock_type(held.kind),
                    held.pid,
                ),
                other => reply.error(failure(other)),
            },
        );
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
        self.lockers.locks(file, by);
        let (ino, owner) = (self.numbers.ino(file.0), owner(by));
        let call = match convert::lock_range(start, end, typ, pid) {
            None => Call::Unlock {
                ino,
                owner,
                start,
                end,
            },
            Some(lock) => Call::SetLock {
                ino,
                owner,
                lock,
                wait,
            },
        };
        self.requests
            .call(caller, call, move |outcome| match outcome {
                Ok(_) => reply.ok(),
                // The lock table is full (fcntl(2)).
                Err(FsError::NoSpace) => reply.error(Errno::ENOLCK),
                other => reply.error(failure(other)),
            });
    }

    /// FLUSH: a process closed one descriptor.
    pub(crate) fn flushed(&self, file: OpenFile, by: LockOwner) {
        self.lockers.flushed(file, by);
    }

    /// RELEASE: closes the handle and frees the locks of the open file description.
    pub(crate) fn release(
        &self,
        caller: Caller,
        file: OpenFile,
        named: Option<LockOwner>,
        reply: ReplyEmpty,
    ) {
        self.lockers.released(file, named, |freed| {
            let call = Call::Release {
                ino: self.numbers.ino(file.0),
                handle: handle(file.1),
                owner: freed.map(owner),
            };
            self.requests.call(caller, call, |_| reply.ok());
        });
    }
}
