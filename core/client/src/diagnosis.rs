//! What a call waits for, and why it failed with EIO. These only explain: no protocol decision depends on them.

use core::fmt;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::place::Ino;

use crate::notices::LossCause;
use crate::port::CallId;

/// Causes are kept for this many calls. A driver reads each right after the reply.
const CALLS_MAX: usize = 1 << 12;
/// Causes are kept for as many files as unreported write errors are.
const FILES_MAX: usize = 1 << 16;

/// The resource that a call waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// A metadata region.
    Metadata,
    /// A data region.
    Data,
    /// The file's lease, which the leader may have to recall from another mount.
    Lease,
    /// The commit of buffered writes.
    WriteBack,
    /// Space in the write buffer.
    Buffer,
    /// The commit of deferred metadata changes, or a directory lease.
    DeferredChanges,
    /// A file lock, or the return of its delegation.
    Lock,
    /// The master.
    Master,
    /// The local disk cache.
    DiskCache,
    /// Another call of this mount, which must end first.
    EarlierCall,
    /// The pause before another attempt.
    Backoff,
}

impl Resource {
    /// Its stable name in logs and JSON.
    #[must_use]
    pub const fn code(self) -> &'static str {
        match self {
            Self::Metadata => "metadata",
            Self::Data => "data",
            Self::Lease => "lease",
            Self::WriteBack => "write-back",
            Self::Buffer => "buffer",
            Self::DeferredChanges => "deferred-changes",
            Self::Lock => "lock",
            Self::Master => "master",
            Self::DiskCache => "disk-cache",
            Self::EarlierCall => "earlier-call",
            Self::Backoff => "backoff",
        }
    }
}

/// The state of a request to a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestState {
    /// The mount holds it back, for flow control or while a snapshot is taken.
    Queued,
    /// The mount needs a valid session first.
    NoSession,
    /// It is in flight.
    Sent,
    /// No leader has responded, so the mount tries the region's replicas in turn.
    Unanswered,
    /// The leader has asked for a retry.
    Busy,
    /// The region's disks are full.
    NoSpace,
}

impl RequestState {
    /// Its stable name in logs and JSON.
    #[must_use]
    pub const fn code(self) -> &'static str {
        match self {
            Self::Queued => "queued",
            Self::NoSession => "no-session",
            Self::Sent => "sent",
            Self::Unanswered => "unanswered",
            Self::Busy => "busy",
            Self::NoSpace => "no-space",
        }
    }
}

/// What a call waits for, with the oldest request that it depends on, if any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wait {
    /// The resource.
    pub resource: Resource,
    /// The request's state.
    pub state: Option<RequestState>,
    /// The request's region.
    pub region: Option<GroupId>,
    /// The node that has the request, or else the region's last known leader.
    pub node: Option<NodeId>,
    /// The leader keeps refusing the request, because another mount holds a lease or a lock.
    pub is_contended: bool,
}

impl From<Resource> for Wait {
    fn from(resource: Resource) -> Self {
        Self {
            resource,
            state: None,
            region: None,
            node: None,
            is_contended: false,
        }
    }
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.resource.code())?;
        if let Some(region) = self.region {
            write!(f, " in region {region}")?;
        }
        if let Some(node) = self.node {
            write!(f, " on node {node}")?;
        }
        self.state
            .map_or(Ok(()), |state| write!(f, " ({})", state.code()))
    }
}

/// Why the client failed a call with EIO.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IoCause {
    /// The call made no progress for the mount's timeout.
    #[error("timed out waiting for {0}; run `polyfs status`")]
    TimedOut(Wait),
    /// A data region returned the error.
    #[error("region {0} on node {1} found no intact copy of the data; run `polyfs fsck`")]
    Unreadable(GroupId, NodeId),
    /// The region map shows no replica of a data region.
    #[error("every node that held region {0} was removed; run `polyfs status`")]
    RegionLost(GroupId),
    /// A metadata region returned the error.
    #[error("region {0} on node {1} lacks the metadata, or has unfinished appends to the file")]
    Rejected(GroupId, NodeId),
    /// The call reports a loss of buffered writes.
    #[error("earlier writes could not be saved: {0}")]
    WritesLost(LossCause),
    /// The outcome of a request was forgotten with the session.
    #[error("the mount's session expired during the call, which may have taken effect")]
    SessionExpired,
    /// A truncate or fallocate call lost its lease between two steps.
    #[error("the file's lease was taken over during the call, which may be incomplete")]
    LeaseLost,
    /// The call may have relied on locks that other mounts can now hold.
    #[error("file locks were lost when the mount's session expired; reopen the file")]
    LocksLost,
    /// The call was queued behind a release of locks.
    #[error("the region did not confirm an earlier release of the file's locks")]
    UnlockFailed,
    /// The call cannot return EINTR.
    #[error("a signal ended the wait for the call, which may still take effect")]
    Interrupted,
    /// The call has used up its attempts.
    #[error("every attempt conflicted with a concurrent change")]
    Contention,
    /// An unmount ends all waits for locks.
    #[error("the filesystem is being unmounted")]
    Unmounting,
    /// The error was inherited from a crashed or upgraded worker.
    #[error("the mount's previous worker lost writes, locks or this descriptor; reopen the file")]
    PreviousWorker,
    /// The caller, or the program that opened its descriptor, was replaced (P22).
    #[error(
        "the program is fenced, because it was replaced on another mount; restart it once its successor has stopped"
    )]
    Fenced,
    /// A protocol violation.
    #[error("a region's response does not match the request")]
    UnexpectedResponse,
}

impl IoCause {
    /// Its stable name in logs and JSON.
    #[must_use]
    pub const fn code(self) -> &'static str {
        match self {
            Self::TimedOut(_) => "timed-out",
            Self::Unreadable(..) | Self::RegionLost(_) => "unreadable",
            Self::Rejected(..) => "rejected",
            Self::WritesLost(_) => "writes-lost",
            Self::SessionExpired => "session-expired",
            Self::LeaseLost => "lease-lost",
            Self::LocksLost => "locks-lost",
            Self::UnlockFailed => "unlock-failed",
            Self::Interrupted => "interrupted",
            Self::Contention => "contention",
            Self::Unmounting => "unmounting",
            Self::PreviousWorker => "previous-worker",
            Self::Fenced => "fenced",
            Self::UnexpectedResponse => "unexpected-response",
        }
    }
}

/// The causes of recent errors. The code that decides on an EIO records one, unless a response was malformed.
#[derive(Debug, Default)]
pub(crate) struct Causes {
    calls: SortedMap<CallId, IoCause>,
    /// Errors that stay with a file, and that later calls report.
    files: SortedMap<Ino, IoCause>,
}

impl Causes {
    pub(crate) fn set(&mut self, call: CallId, cause: IoCause) {
        if self.calls.len() >= CALLS_MAX {
            self.calls.pop_first();
        }
        self.calls.insert(call, cause);
    }

    pub(crate) fn set_for_file(&mut self, ino: Ino, cause: IoCause) {
        if self.files.len() >= FILES_MAX {
            self.files.pop_last();
        }
        self.files.insert(ino, cause);
    }

    /// The call reports the error of a file that it does not name.
    pub(crate) fn inherit(&mut self, call: CallId, ino: Ino) {
        if let Some(&cause) = self.files.get(&ino) {
            self.set(call, cause);
        }
    }

    pub(crate) fn of(&self, call: CallId, ino: Option<Ino>) -> IoCause {
        let cause = self.calls.get(&call).or_else(|| self.files.get(&ino?));
        cause.copied().unwrap_or(IoCause::UnexpectedResponse)
    }
}
