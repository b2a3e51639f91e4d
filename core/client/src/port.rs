//! The inputs and outputs of a [`Client`](super::Client), which its driver delivers and executes.
//!
//! Calls and their replies are defined in [`polyfs_schema::vfs`], requests to regions in [`polyfs_schema::request`],
//! and requests to the master in [`polyfs_schema::master_rpc`].

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::attr::Name;
use polyfs_schema::ids::NodeId;
pub use polyfs_schema::lease::LeaseFrame;
pub use polyfs_schema::master_rpc::{Joiner, MasterReply, MasterRequest, RegionLine, ReplicaPlace};
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Answer, Recall, Renewed, Request};
use polyfs_schema::vfs::{Call, Handle, Outcome};

/// Waits until every earlier change through the mount is durable or lost. Unlike [`Call::SYNC_MOUNT`], it neither returns
/// nor consumes the report of a loss, which belongs to a program. Every sync that PolyFS starts by itself must use this.
pub const WRITE_BACK: Call = Call::Sync {
    ino: Ino(0),
    handle: None,
    data_only: true,
};

/// [`WRITE_BACK`] for a kernel that has already sent its dirty pages. It keeps its cache, which the others drop to get them.
pub const WRITE_BACK_RECEIVED: Call = Call::Sync {
    ino: Ino(0),
    handle: Some(Handle(u64::MAX)),
    data_only: true,
};

/// Whether PolyFS makes the call for itself, so that no program receives its error.
pub(crate) fn is_internal(call: &Call) -> bool {
    *call == WRITE_BACK || *call == WRITE_BACK_RECEIVED
}

/// Whether a call covers every file of the mount.
pub(crate) fn syncs_mount(call: &Call) -> bool {
    *call == Call::SYNC_MOUNT || is_internal(call)
}

/// The driver's ID for a call. Each call gets exactly one outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);

/// The client's ID for a message that it sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MessageId(pub u64);

/// An event for a client.
#[derive(Clone, Debug)]
pub enum Input {
    /// A filesystem call.
    Call {
        /// The call's ID.
        id: CallId,
        /// The call.
        call: Call,
    },
    /// The caller of a waiting call has died or was interrupted, so a blocked lock request is withdrawn.
    Cancel {
        /// The call's ID.
        id: CallId,
    },
    /// A region responded.
    Answer {
        /// The ID of the request.
        message: MessageId,
        /// The response.
        answer: Answer,
        /// The frame's bulk data.
        payload: Bytes,
    },
    /// A message to a node could not be delivered, or its connection broke before the response.
    Undelivered {
        /// The ID of the request.
        message: MessageId,
    },
    /// The master responded.
    MasterAnswer {
        /// The ID of the request.
        message: MessageId,
        /// The response.
        reply: MasterReply,
    },
    /// The master could not be found or did not respond.
    MasterSilent {
        /// The ID of the request.
        message: MessageId,
    },
    /// A node confirmed this mount's lease frame.
    LeasesRenewed {
        /// The ID of the frame.
        message: MessageId,
        /// The responding node.
        node: NodeId,
        /// The node's confirmed leaderships. Leases that other leaderships granted are not renewed.
        by: Vec<Renewed>,
    },
    /// A leader recalls a lease.
    Recall {
        /// The leader's node.
        node: NodeId,
        /// The lease and the required action.
        recall: Recall,
    },
    /// A leader asks which of these unlinked inodes are not open here. The client lists them in a `MetaOp::NotOpen`.
    AskOpen {
        /// The unlinked inodes.
        inos: Vec<Ino>,
    },
    /// The kernel has completed an `Output::Invalidate`.
    Invalidated {
        /// The invalidated inode.
        ino: Ino,
    },
    /// Unmount: write back all data, release all leases, then emit `Output::Gone`.
    Unmount,
    /// Time has passed. Spurious ticks are harmless.
    Tick,
    /// The master is taking a snapshot of the volume.
    Era {
        /// The addressed session.
        session: polyfs_schema::ids::SessionId,
        /// The required action.
        notice: polyfs_schema::snapshot::EraNotice,
    },
}

/// An action for the driver.
#[derive(Clone, Debug)]
pub enum Output {
    /// The outcome of a call.
    Reply {
        /// The call's ID.
        id: CallId,
        /// The reply or error.
        outcome: Outcome,
    },
    /// A request for a replica on a node; `Answer` or `Undelivered` follows.
    Send {
        /// The message's ID.
        message: MessageId,
        /// The destination.
        node: NodeId,
        /// The request.
        request: Request,
        /// The frame's bulk data.
        payload: Bytes,
    },
    /// A request for the master.
    SendMaster {
        /// The message's ID.
        message: MessageId,
        /// The request.
        request: MasterRequest,
    },
    /// This mount's lease frame for a node: renews all leases held there. `LeasesRenewed` follows, or `Undelivered`.
    RenewLeases {
        /// The message's ID.
        message: MessageId,
        /// The destination.
        node: NodeId,
        /// The regions to confirm and the leases to reclaim.
        frame: LeaseFrame,
    },
    /// The kernel must drop its pages and attributes of an inode; `Invalidated` follows.
    Invalidate {
        /// The inode to invalidate.
        ino: Ino,
    },
    /// The kernel must drop attributes that `Client::keep_attr` allowed it to cache, before the driver executes any
    /// later output. This cannot block, because no page of the inode is being read.
    DropAttr {
        /// The inode.
        ino: Ino,
    },
    /// Some or all uncommitted writes to a file are lost. Each handle that is open for writing reports the error once.
    Lost {
        /// The file.
        ino: Ino,
    },
    /// This mount's locks on a file ended with the session, and other mounts may hold them now. The handles that were
    /// open can no longer read or write.
    LocksLost {
        /// The file.
        ino: Ino,
    },
    /// The session is open and the root is known: calls can be made.
    Mounted {
        /// The root of the volume.
        root: Ino,
    },
    /// The master refused a session. If the client was mounted, its calls fail from now on.
    Refused {
        /// The name of the missing volume.
        volume: Name,
    },
    /// The unmount is complete.
    Gone,
}

/// The signal that the caller of a waiting call has pending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// Part of normal operation (SIGCHLD, SIGURG, job control). It ends only a wait for a lock's holder.
    Routine,
    /// Handled, and possibly a timeout (SIGALRM). It ends only a blocking lock call, also in an outage.
    Handled,
    /// The caller cannot be inspected. As `Handled`: the kernel reports a timer and a kill alike.
    Unknown,
    /// A handled request to stop (SIGINT, SIGTERM). In an outage it also ends a query, but no sync or change.
    Terminate,
    /// The caller must not wait out an outage, as when it is exiting. Once that is longer than a failover, it ends any call.
    Impatient,
    /// The caller dies when the call returns. It ends any call.
    Fatal,
}
