//! What goes into a client and what comes out.
//!
//! Owns the vocabulary between [`Client`](super) and its driver. Calls and their answers are in [`polyfs_schema::vfs`], requests
//! to regions in [`polyfs_schema::request`], those to the master here.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::attr::Name;
use polyfs_schema::ids::NodeId;
pub use polyfs_schema::lease::LeaseFrame;
pub use polyfs_schema::master_rpc::{Joiner, MasterReply, MasterRequest, RegionLine, ReplicaPlace};
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Answer, Recall, Renewed, Request};
use polyfs_schema::vfs::{Call, Outcome};

/// The driver's name for a call that waits for its outcome: each gets exactly one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);

/// The client's name for a message it sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MessageId(pub u64);

/// What happens to a client.
#[derive(Clone, Debug)]
pub enum Input {
    /// A call of the mount.
    Call {
        /// Its name.
        id: CallId,
        /// The call.
        call: Call,
    },
    /// The caller of a waiting call has died or was interrupted: a blocked lock is not wanted any more.
    Cancel {
        /// Which.
        id: CallId,
    },
    /// A region answered.
    Answer {
        /// Which message.
        message: MessageId,
        /// What.
        answer: Answer,
        /// The bytes beside it.
        payload: Bytes,
    },
    /// A message to a node could not be delivered, or its connection broke before an answer.
    Undelivered {
        /// Which.
        message: MessageId,
    },
    /// The master answered.
    MasterAnswer {
        /// Which message.
        message: MessageId,
        /// What.
        reply: MasterReply,
    },
    /// The master could not be found or did not answer.
    MasterSilent {
        /// Which message.
        message: MessageId,
    },
    /// A node confirmed this mount's lease frame.
    LeasesRenewed {
        /// Which frame.
        message: MessageId,
        /// By whom.
        node: NodeId,
        /// For which of its leaderships: leases that others granted are not renewed.
        by: Vec<Renewed>,
    },
    /// A leader wants a lease back.
    Recall {
        /// At which node it leads.
        node: NodeId,
        /// What it wants.
        recall: Recall,
    },
    /// A leader asks which of these inodes, whose last names are gone, are not open here: answered with
    /// `MetaOp::NotOpen`, naming those.
    AskOpen {
        /// Which.
        inos: Vec<Ino>,
    },
    /// The kernel has dropped what `Output::Invalidate` named.
    Invalidated {
        /// Which.
        ino: Ino,
    },
    /// The mount is being taken down: write back everything, give everything back, then say `Output::Gone`.
    Unmount,
    /// Time has passed. Spurious ones do nothing.
    Tick,
    /// The master is taking a snapshot of the volume.
    Era {
        /// The addressed session.
        session: polyfs_schema::ids::SessionId,
        /// The required action.
        notice: polyfs_schema::snapshot::EraNotice,
    },
}

/// What a client wants done.
#[derive(Clone, Debug)]
pub enum Output {
    /// The outcome of a call.
    Reply {
        /// Which.
        id: CallId,
        /// How it ended.
        outcome: Outcome,
    },
    /// A request for a replica on a node; `Answer` or `Undelivered` follows.
    Send {
        /// Its name.
        message: MessageId,
        /// To which node.
        node: NodeId,
        /// What.
        request: Request,
        /// The bytes beside it.
        payload: Bytes,
    },
    /// A request for the master.
    SendMaster {
        /// Its name.
        message: MessageId,
        /// What.
        request: MasterRequest,
    },
    /// This mount's lease frame for a node: renews all leases held there. `LeasesRenewed` follows, or `Undelivered`.
    RenewLeases {
        /// Its name.
        message: MessageId,
        /// To which node.
        node: NodeId,
        /// What it says.
        frame: LeaseFrame,
    },
    /// The kernel must drop its pages and attributes of an inode; `Invalidated` follows.
    Invalidate {
        /// Which.
        ino: Ino,
    },
    /// The kernel must drop the attributes of an inode that it was told it may keep (`Client::keep_attr`), before
    /// anything that follows is carried out. That waits for nothing: the inode has no page that is being read.
    DropAttr {
        /// Which.
        ino: Ino,
    },
    /// What was written to a file here and had not been committed can't be saved any more, in whole or in part: whoever
    /// has it open for writing hears it once.
    Lost {
        /// Which.
        ino: Ino,
    },
    /// Locks that programs here had on a file ended with the session, and others may have them by now: who had the file open
    /// reads and writes it no more.
    LocksLost {
        /// Which.
        ino: Ino,
    },
    /// The session is open and the root is known: calls can be made.
    Mounted {
        /// The root of the volume.
        root: Ino,
    },
    /// The master refused a session. If the client was mounted, its calls fail from now on.
    Refused {
        /// Why: no such volume.
        volume: Name,
    },
    /// After `Input::Unmount`: nothing is left to do.
    Gone,
}

/// The signal that the caller of a waiting call has pending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// Part of normal operation (SIGCHLD, SIGURG, job control). It ends only a wait for a lock's holder.
    Routine,
    /// Handled, and possibly a timeout (SIGALRM). In an outage it ends calls that are safe to repeat.
    Handled,
    /// The caller cannot be inspected. As `Handled`, but it ends any call, because the caller may have been killed.
    Unknown,
    /// A handled request to stop (SIGINT, SIGTERM). In an outage it ends any call.
    Terminate,
    /// The caller dies when the call returns. It ends any call.
    Fatal,
}
