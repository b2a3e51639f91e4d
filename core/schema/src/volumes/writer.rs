//! The records and messages of exclusive volumes, which admit one writable mount (P16).

use alloc::string::String;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::{GroupId, SessionId, VolumeId};

/// The sessions of a volume's current writer. Session IDs only rise, so any one of them proves a mount's epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterEpoch {
    /// The writable sessions from this one on belong to the epoch.
    pub first: SessionId,
    /// So does this earlier one, which was the only writer when the volume became exclusive.
    pub adopted: Option<SessionId>,
}

impl WriterEpoch {
    /// Whether a writable session of the volume belongs to this epoch.
    #[must_use]
    pub fn includes(self, session: SessionId) -> bool {
        session >= self.first || self.adopted == Some(session)
    }
}

/// A request for a writable session that states the mount's epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenWriter {
    /// The volume's name.
    pub volume: String,
    /// A random number from the client that deduplicates retries.
    pub nonce: u64,
    /// The mount's latest session. `None` for a new mount, which starts a new epoch.
    pub previous: Option<SessionId>,
}

/// Why the master refused a writable session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriterRefusal {
    /// The volume is or was exclusive: repeat the request as an [`OpenWriter`].
    EpochRequired,
    /// Another mount can still write.
    Held {
        /// That mount's session.
        session: SessionId,
        /// Its host. Hosts are not replicated: the master that responds adds it.
        host: String,
        /// The session has ended, but some region has yet to record that.
        is_ending: bool,
    },
    /// A later epoch has begun, so this mount never gets a session again.
    Fenced,
}

/// The writes that a node has received from one mount since its last report. Level 9.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteCount {
    /// A volume with a pool.
    pub volume: VolumeId,
    /// The boot ID of the mount's kernel.
    pub machine: u128,
    /// The number of requests.
    pub requests: u32,
}

impl WriteCount {
    /// A count with these fields.
    #[must_use]
    pub const fn new(volume: VolumeId, machine: u128, requests: u32) -> Self {
        Self {
            volume,
            machine,
            requests,
        }
    }
}

/// The commits that a region's replica has received from one mount in [`Self::WINDOW`]. Level 10.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitCount {
    /// The region.
    pub group: GroupId,
    /// The boot ID of the mount's kernel, if it is known.
    pub machine: Option<u128>,
    /// The number of metadata changes or short writes.
    pub requests: u32,
}

impl CommitCount {
    /// The time that a report covers.
    pub const WINDOW: Duration = Duration::from_secs(10);
    /// So many commits of one mount save more round trips than a leadership transfer costs. When a count reaches this, the
    /// region's counts so far are reported at once, and again with their window.
    pub const BURST: u32 = 100;

    /// A count with these fields.
    #[must_use]
    pub const fn new(group: GroupId, machine: Option<u128>, requests: u32) -> Self {
        Self {
            group,
            machine,
            requests,
        }
    }
}
