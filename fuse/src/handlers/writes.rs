//! WRITE requests.

mod hidden_append;
mod zeroed_bytes;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use fuser::{ReplyWrite, WriteFlags};
use polyfs_client::LossCause;
use polyfs_client::diagnosis::IoCause;
use polyfs_page_cache::{self as cache, Access, Permit};
use polyfs_schema::attr::{MODE_SGID, MODE_SUID};
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Handle, OpenFlags, Outcome, Reply};

use crate::caches::page_cache::Running;
use crate::context::Context;
use crate::process::caller::Caller;
use crate::process::write_flags;
use crate::protocol::errno::failure;
use crate::trace::call::Operation;

/// One WRITE request.
pub(crate) struct Write {
    pub(crate) cx: Arc<Context>,
    pub(crate) caller: Caller,
    pub(crate) ino: Ino,
    pub(crate) handle: Handle,
    pub(crate) offset: u64,
    pub(crate) data: Bytes,
    pub(crate) origin: WriteFlags,
    /// The descriptor's current flags, plus this write's `RWF_SYNC` or `RWF_DSYNC`.
    pub(crate) flags: OpenFlags,
    /// They include O_SYNC, and not only O_DSYNC.
    pub(crate) syncs_times: bool,
    pub(crate) reply: ReplyWrite,
}

impl Write {
    fn is_mapped(&self) -> bool {
        self.origin.contains(WriteFlags::FUSE_WRITE_CACHE)
    }

    /// Only `fuse_direct_io` names a lock owner.
    fn is_direct(&self) -> bool {
        self.origin.contains(WriteFlags::FUSE_WRITE_LOCKOWNER)
    }

    /// A dirty page has its offset, whichever descriptor the kernel names with it.
    fn is_append(&self) -> bool {
        self.flags.append && !self.is_mapped()
    }

    /// The kernel follows a buffered synchronous write with FSYNC, but not a direct one. A synchronous handle syncs only the
    /// data.
    fn needs_sync(&self) -> bool {
        !self.is_mapped()
            && (self.flags.direct || (self.flags.sync && self.is_direct()))
            && (self.syncs_times || !self.cx.pages.mode(self.ino, self.handle).is_synchronous)
    }

    pub(crate) fn start(mut self) {
        // The kernel gives an append its own size as the offset, unless the call has `RWF_NOAPPEND`.
        if self.is_append() && !self.cx.pages.may_append_at(self.ino, self.offset) {
            self.flags.append = write_flags::appends(self.caller.tid, true).unwrap_or(true);
        }
        self.begin(|this, running, permit| match permit.exposed.clone() {
            Some(exposed) if this.data[this.indices(&exposed)].contains(&0) => {
                this.verify(running, exposed);
            }
            _ => this.proceed(running, &permit),
        });
    }

    fn resume(self) {
        self.begin(|this, running, permit| this.proceed(running, &permit));
    }

    fn begin(self, then: impl FnOnce(Self, Running, Permit) + Send + 'static) {
        let range = self.offset..self.offset + self.data.len() as u64;
        let access = match self.is_mapped() {
            true => Access::WriteBack(range),
            false => Access::Write {
                range,
                is_append: self.is_append(),
                is_direct: self.is_direct(),
            },
        };
        let file = (self.ino, Some(self.handle));
        Arc::clone(&self.cx.pages).begin(self.caller, file, access, move |running, permit| {
            then(self, running, permit);
        });
    }

    fn proceed(mut self, running: Running, permit: &Permit) {
        self.caller.context.expects_end = permit.may_append && !self.is_append();
        let parts = permit.parts(self.offset, &self.data);
        match permit.generation() {
            Some(generation) => self.apply_if_current(running, parts, generation),
            None => self.apply(running, parts),
        }
    }

    /// Refuses a late write-back, which would replace another mount's bytes. The kernel reports that at msync and close.
    fn apply_if_current(self, running: Running, parts: Vec<Range<usize>>, generation: u64) {
        // This takes the lease, whose recall then waits for the write-back.
        let read = Call::Read {
            ino: self.ino,
            handle: self.handle,
            offset: self.offset,
            size: 1,
        };
        Arc::clone(&self.cx.requests).call(self.caller, read, move |outcome| {
            let version = self.cx.client.file_version(self.ino);
            if outcome.is_err() {
                self.finish(running, outcome);
            } else if version.is_some_and(|version| version.generation == generation) {
                self.apply(running, parts);
            } else {
                let cause = IoCause::WritesLost(LossCause::Conflict);
                self.cx.client.mark_lost_to(self.ino, cause);
                let path = self.cx.client.last_path(self.ino);
                let path = String::from_utf8_lossy(&path);
                tracing::warn!(?path, "discarded stores to a mapping: another mount changed the file before the kernel sent them");
                let write = Operation::new("write", Some(self.ino));
                let error = self.cx.requests.tracer.refuse(self.caller.tid, write, cause.into());
                self.finish(running, Err(error));
            }
        });
    }

    /// Whether the kernel must reload the mode. Before a buffered write it does that itself (`file_remove_privs`).
    fn may_clear_set_id(&self) -> bool {
        let has_set_id = || {
            let version = self.cx.client.file_version(self.ino);
            version.is_none_or(|it| !it.is_leased || it.attr.mode & (MODE_SUID | MODE_SGID) != 0)
        };
        self.is_direct() && !self.caller.context.keeps_set_id && has_set_id()
    }

    /// Writes these parts of the data.
    fn apply(self, running: Running, mut parts: Vec<Range<usize>>) {
        let Some(part) = parts.pop() else {
            return self.sync(running);
        };
        let call = Call::Write {
            ino: self.ino,
            handle: self.handle,
            offset: (!self.is_append()).then_some(self.offset + part.start as u64),
            data: self.data.slice(part.clone()),
            mapped: self.is_mapped(),
        };
        let may_clear_set_id = self.may_clear_set_id();
        Arc::clone(&self.cx.requests).call(self.caller, call, move |outcome| match outcome {
            Ok(_) => {
                if may_clear_set_id {
                    let kernel = self.cx.invalidator.notifier();
                    kernel.drop_attributes(self.cx.numbers.number(self.ino));
                }
                self.apply(running, parts);
            }
            // Reading procfs can block.
            Err(FsError::Exists) if self.caller.context.expects_end => {
                let invalidator = self.cx.invalidator.clone();
                invalidator.run(move |_| self.place(running, part));
            }
            Err(_) => self.finish(running, outcome),
        });
    }

    fn sync(self, running: Running) {
        if !self.needs_sync() {
            return self.finish(running, Ok(Reply::Done));
        }
        let sync = Call::Sync {
            ino: self.ino,
            handle: Some(self.handle),
            data_only: !self.syncs_times,
        };
        let requests = Arc::clone(&self.cx.requests);
        requests.call(self.caller, sync, |outcome| self.finish(running, outcome));
    }

    fn finish(self, running: Running, outcome: Outcome) {
        let bytes = u32::try_from(self.data.len()).expect("a request is small");
        let reply = self.reply;
        match outcome {
            Ok(_) => running.finish(cache::Outcome::Done(bytes.into()), move |_| {
                reply.written(bytes);
            }),
            Err(_) => running.finish(cache::Outcome::Failed, |_| reply.error(failure(outcome))),
        }
    }
}
