//! Log events that a `tracing` subscriber can recognise whatever their wording.
//!
//! The type travels as the event's name, which is static and is not printed:
//! `tracing::warn!(name: LogEvent::DiskFull.name(), "disk is full")`. The simulation derives coverage marks from it.

use tracing::Metadata;

/// The error that stops openraft's state machine worker when its replica is removed. openraft logs it as text.
pub const REPLICA_DESTROYED: &str = "this replica was destroyed";

macro_rules! log_events {
    ($($(#[$doc:meta])* $variant:ident,)*) => {
        /// The type of a log event.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum LogEvent {
            $($(#[$doc])* $variant,)*
        }

        impl LogEvent {
            /// Every type.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The name to give to the `tracing` event.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => concat!("polyfs::", stringify!($variant)),)*
                }
            }

            /// The type of a `tracing` event, if it has one.
            #[must_use]
            pub fn of(metadata: &Metadata<'_>) -> Option<Self> {
                Self::ALL.iter().copied().find(|event| event.name() == metadata.name())
            }
        }
    };
}

log_events! {
    /// An idle group stopped its heartbeats.
    GroupQuiesced,
    /// Quiescent groups woke because their leader is unreachable.
    QuiescentGroupsWoken,
    /// A follower ended its leader's lease early, because the leader's process seems to have exited.
    LeaderLeaseWaived,
    /// A hibernated leader resumed.
    LeaderResumed,
    /// A hibernated follower resumed.
    FollowerResumed,
    /// A follower served a read of file data.
    FollowerRead,
    /// A split created a child replica.
    ChildReplicaCreated,
    /// A replica caught up past a split without applying it.
    SplitMissed,
    /// A peer saw this node acknowledge writes that it no longer has.
    RollbackDetected,
    /// The leader changed while a replica received a snapshot.
    SnapshotSenderChanged,
    /// A snapshot transfer lost its connection and resumes.
    SnapshotResumed,
    /// A message named a replica that this node does not have.
    UnknownReplica,
    /// A replica must be replaced because a sync failed.
    ReplicaSuspected,
    /// A damaged replica was taken out of service.
    ReplicaRetired,
    /// A client discarded buffered writes.
    WritesLost,
    /// A client saved buffered writes after it had lost their lease.
    WritesSavedLate,
    /// The disk has no space for new data.
    DiskFull,
    /// A new node cannot bootstrap or join a cluster yet.
    JoinWaiting,
    /// A replica suspended its heartbeats because its disk is stalled.
    DiskStalled,
    /// A waypoint refused a claim to bootstrap a cluster.
    BootstrapRefused,
}
