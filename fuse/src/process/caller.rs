//! The origin of a kernel request.

use fuser::{Request, RequestId};
use polyfs_schema::vfs::{CallContext, Handle};

use crate::process::signals;

/// The kernel request that a call is made for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Caller {
    pub(crate) request: RequestId,
    /// The calling thread; 0 if it is outside the mount's PID namespace.
    pub(crate) tid: u32,
    /// A kernel that offers ID-mapped mounts sends neither ID.
    uid: Option<u32>,
    gid: Option<u32>,
    pub(crate) context: CallContext,
}

impl Caller {
    /// The filesystem user ID, if the kernel has sent it or procfs shows the thread.
    pub(crate) fn uid(self) -> Option<u32> {
        self.uid.or_else(|| Some(signals::status(self.tid)?.fuid))
    }

    /// The filesystem group ID, likewise.
    pub(crate) fn gid(self) -> Option<u32> {
        self.gid.or_else(|| Some(signals::status(self.tid)?.fgid))
    }

    /// This caller, for a request that names `handle`.
    pub(crate) const fn through(self, handle: Option<Handle>) -> polyfs_page_cache::Caller {
        polyfs_page_cache::Caller {
            thread: self.tid,
            handle,
        }
    }

    pub(crate) fn with_umask(mut self, umask: fuser::Mode) -> Self {
        self.context.umask = umask.bits();
        self
    }

    pub(crate) const fn keeping_set_id(mut self, keeps: bool) -> Self {
        self.context.keeps_set_id = keeps;
        self
    }
}

impl From<&Request> for Caller {
    fn from(request: &Request) -> Self {
        Self {
            request: request.request_id(),
            tid: request.pid(),
            uid: request.uid(),
            gid: request.gid(),
            context: CallContext::default(),
        }
    }
}
