//! The state of one file's lease, and of a recall in progress (P8).

use polyfs_schema::ids::NodeId;
use polyfs_schema::request::{ContentOp, LeaseKind, LeaseSerial, RecallKind};
use polyfs_schema::time::Instant;

/// A lease this mount holds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Held {
    pub(super) kind: LeaseKind,
    pub(super) serial: LeaseSerial,
    /// The node of the leader that renews it.
    pub(super) node: NodeId,
    /// When it was installed. Only frames sent later renew it.
    pub(super) since: Instant,
    /// When it expires.
    pub(super) until: Instant,
}

/// The progress of a recall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecallStage {
    /// The lease has expired here, but the leader still counts it. It is requested again so that mapped pages can be
    /// saved.
    Regaining,
    /// The kernel is dropping its pages. The resulting writes still use this lease.
    Invalidating,
    /// New calls wait while running ones finish and dirty data is written back.
    Draining,
}

/// A recall in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Recalling {
    pub(super) want: RecallKind,
    pub(super) serial: LeaseSerial,
    /// The lease that the leader has recorded for this mount.
    pub(super) counted: LeaseKind,
    pub(super) stage: RecallStage,
    /// Used by `RecallKind::Flush`.
    pub(super) flush: Flush,
    /// A later flush. Merging it into the current one would starve that on a busy file.
    pub(super) next_flush: Option<Flush>,
}

/// A request to commit writes before another mount reads the attributes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Flush {
    /// Echoed in the acknowledgement.
    pub(super) round: u64,
    /// The write number to commit.
    pub(super) target: u64,
}

/// A file's lease and the requests that concern it.
#[derive(Debug, Default)]
pub(super) struct LeaseState {
    pub(super) held: Option<Held>,
    /// A lease that is unusable but was never returned, and can be reasserted.
    pub(super) lapsed: Option<Held>,
    pub(super) acquiring: Option<LeaseKind>,
    /// The rest of the chunk map is being fetched.
    pub(super) mapping: bool,
    pub(super) recall: Option<Recalling>,
    /// Another mount has wanted the lease since this one began to use the file.
    pub(super) was_recalled: bool,
    /// A write under it has failed, so it must be abandoned rather than released.
    pub(super) failed: bool,
    /// Grants up to this serial have been returned.
    pub(super) revoked: LeaseSerial,
    /// Requests of an ended session may still arrive: nothing is written until a new fence shuts them out.
    pub(super) stranded: Option<Stranded>,
    /// Progress up to this time needs no report to the leader that is recalling the lease.
    pub(super) progress_reported: Instant,
}

/// A file whose unsaved data was written under a session that has ended.
#[derive(Debug, Default)]
pub(super) struct Stranded {
    /// The operation that was in flight. Its outcome was forgotten with the session.
    pub(super) unknown: Option<ContentOp>,
    /// A change of attributes was sent with it.
    pub(super) sets_attr: bool,
}
