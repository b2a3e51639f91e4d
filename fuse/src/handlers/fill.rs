//! The [ioctls](polyfs_schema::fill) of a volume's first fill.
//!
//! The fill lock is a file lock on the root. No program can conflict with it, because the kernel keeps its locks on
//! directories to itself.

use std::sync::Arc;

use fuser::{Errno, ReplyIoctl};
use polyfs_client::port::WRITE_BACK;
use polyfs_schema::fill::{IOCTL_COMMIT, IOCTL_LOCK, IOCTL_UNLOCK};
use polyfs_schema::vfs::{Call, Handle, LockKind, LockOwner, LockRange};

use crate::calls::fill::Continuity;
use crate::context::Context;
use crate::process::caller::Caller;
use crate::process::signals;
use crate::protocol::errno::errno;
use crate::trace::call::Operation;
use crate::trace::cause::Cause;

const CAP_SYS_ADMIN: u64 = 1 << 21;

/// Any other command fails with ENOTTY.
pub(crate) fn ioctl(
    cx: &Arc<Context>,
    caller: Caller,
    handle: Handle,
    command: u32,
    reply: ReplyIoctl,
) {
    let serve = match u16::try_from(command) {
        Ok(IOCTL_LOCK) => lock,
        Ok(IOCTL_COMMIT) => commit,
        Ok(IOCTL_UNLOCK) => unlock,
        _ => return reply.error(Errno::ENOTTY),
    };
    if signals::status(caller.tid).is_some_and(|it| it.euid == 0 && it.capeff & CAP_SYS_ADMIN != 0)
    {
        serve(cx, caller, handle, reply);
    } else {
        reply.error(Errno::EPERM);
    }
}

fn lock(cx: &Arc<Context>, caller: Caller, handle: Handle, reply: ReplyIoctl) {
    let call = Call::SetLock {
        ino: cx.numbers.root,
        owner: LockOwner(handle.0),
        lock: LockRange {
            start: 0,
            end: 1,
            kind: LockKind::Exclusive,
            pid: caller.tid,
        },
        wait: false,
    };
    let (client, requests) = (cx.client.clone(), Arc::clone(&cx.requests));
    cx.call(caller, call, move |outcome| match outcome {
        Ok(_) if requests.fill.begin(handle, Continuity::of(&client)) => {
            client.force_deferred_metadata(true);
            reply.ioctl(0, &[]);
        }
        Ok(_) => reply.error(Errno::EAGAIN),
        Err(error) => reply.error(errno(error)),
    });
}

fn commit(cx: &Arc<Context>, caller: Caller, handle: Handle, reply: ReplyIoctl) {
    let (client, requests) = (cx.client.clone(), Arc::clone(&cx.requests));
    cx.call(caller, WRITE_BACK, move |outcome| {
        if outcome.is_ok() && requests.fill.is_intact(handle, Continuity::of(&client)) {
            reply.ioctl(0, &[]);
        } else {
            let ioctl = Operation::new("ioctl", None);
            let error = requests
                .tracer
                .refuse(caller.tid, ioctl, Cause::FillInterrupted);
            reply.error(errno(error));
        }
    });
}

fn unlock(cx: &Arc<Context>, caller: Caller, handle: Handle, reply: ReplyIoctl) {
    if cx.requests.fill.end(handle) {
        cx.client.force_deferred_metadata(false);
    }
    // The client retries the release of a closed file's locks through an outage, unlike an explicit unlock.
    let call = Call::Release {
        ino: cx.numbers.root,
        handle,
        owner: Some(LockOwner(handle.0)),
    };
    cx.call(caller, call, move |_| reply.ioctl(0, &[]));
}
