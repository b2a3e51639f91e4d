//! The state of one file's lease, and of a recall in progress (P8).

use polyfs_schema::ids::NodeId;
use polyfs_schema::request::{ContentOp, LeaseKind, LeaseSerial, Recall, RecallKind};
use polyfs_schema::time::Instant;

/// A lease this mount holds.
#[derive(Clone, Copy, Debug)]
pub(in crate::content) struct Held {
    pub(in crate::content) kind: LeaseKind,
    pub(in crate::content) serial: LeaseSerial,
    /// The node of the leader that renews it.
    pub(in crate::content) node: NodeId,
    /// When it was installed. Only frames sent later renew it.
    pub(in crate::content) since: Instant,
    /// When it expires.
    pub(in crate::content) until: Instant,
}

/// The progress of a recall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::content) enum RecallStage {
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
pub(in crate::content) struct Recalling {
    pub(in crate::content) want: RecallKind,
    pub(in crate::content) serial: LeaseSerial,
    /// The lease that the leader has recorded for this mount.
    pub(in crate::content) counted: LeaseKind,
    pub(in crate::content) stage: RecallStage,
    /// Used by `RecallKind::Flush`.
    pub(in crate::content) flush: Flush,
    /// A later flush. Merging it into the current one would starve that on a busy file.
    pub(super) next_flush: Option<Flush>,
}

/// A request to commit writes before another mount reads the attributes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::content) struct Flush {
    /// Echoed in the acknowledgement.
    pub(super) round: u64,
    /// The write number to commit.
    pub(in crate::content) target: u64,
}

/// How other mounts have used a file since this one began to. It decides when the lease moves, never who may hold it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::content) enum Contention {
    #[default]
    None,
    /// Another mount has wanted the lease.
    Recalled,
    /// Another mount changed the content between this one's last two grants, and will probably be the next writer. It has
    /// the number of this mount's last write before the grant.
    TakingTurns(u64),
    /// The lease was therefore returned when this mount had written and closed the file.
    PassedOn,
}

/// How long the mount keeps an exclusive lease that another one wants.
#[derive(Debug, Default)]
pub(in crate::content) enum Turn {
    #[default]
    UntilRecalled,
    /// A write was waiting when the last turn ended, so the next has a minimum length.
    Minimum,
    /// This recall, from this node, waits for the end of the turn.
    Ending(NodeId, Recall),
}

/// A file's lease and the requests that concern it.
#[derive(Debug, Default)]
pub(in crate::content) struct LeaseState {
    pub(in crate::content) held: Option<Held>,
    /// A lease that is unusable but was never returned, and can be reasserted.
    pub(in crate::content) lapsed: Option<Held>,
    pub(in crate::content) acquiring: Option<LeaseKind>,
    /// The rest of the chunk map is being fetched.
    pub(in crate::content) mapping: bool,
    pub(in crate::content) recall: Option<Recalling>,
    pub(in crate::content) contention: Contention,
    pub(in crate::content) turn: Turn,
    /// A write under it has failed, so it must be abandoned rather than released.
    pub(in crate::content) failed: bool,
    /// Grants up to this serial have been returned.
    pub(in crate::content) revoked: LeaseSerial,
    /// Requests of an ended session may still arrive: nothing is written until a new fence shuts them out.
    pub(in crate::content) stranded: Option<Stranded>,
    /// Progress up to this time needs no report to the leader that is recalling the lease.
    pub(in crate::content) progress_reported: Instant,
}

/// A file whose unsaved data was written under a session that has ended.
#[derive(Debug, Default)]
pub(in crate::content) struct Stranded {
    /// The operation that was in flight. Its outcome was forgotten with the session.
    pub(in crate::content) unknown: Option<ContentOp>,
    /// A change of attributes was sent with it.
    pub(in crate::content) sets_attr: bool,
}
