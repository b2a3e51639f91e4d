//! Identifier newtypes (P1).

use core::fmt;

use serde::{Deserialize, Serialize};

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty), $format:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Default)]
        pub struct $name(pub $inner);
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result { write!(f, $format, self.0) }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result { write!(f, $format, self.0) }
        }
    };
}

id!(
    /// A cluster. Chosen at random during bootstrap (P3).
    ClusterId(u128),
    "{:032x}"
);
id!(
    /// A data directory. Chosen at random and synced before the first join request (P1).
    StoreId(u128),
    "{:032x}"
);
id!(
    /// A node. Assigned by the master when a store joins; never 0.
    NodeId(u64),
    "n{}"
);
id!(
    /// Counts the starts of a store. Incremented and synced before any message is sent (P1).
    BootNumber(u64),
    "boot {}"
);
id!(
    /// A Raft group: 0 is the Master Raft Group, every other one is a region.
    GroupId(u64),
    "g{}"
);
id!(
    /// A replica of a group. Assigned by the master, and used as openraft's `NodeId` (P1).
    ReplicaId(u64),
    "r{}"
);
id!(
    /// A mount's session. Assigned by the master; 0 is the cluster itself.
    SessionId(u64),
    "s{}"
);
id!(
    /// Counts a session's renewals. Only requests with one of the last two numbers are accepted (P8).
    Renewal(u64),
    "renewal {}"
);
id!(
    /// A named tree with its own root.
    VolumeId(u32),
    "v{}"
);
id!(
    /// The version of a region's range; raised by each split, never lowered.
    Epoch(u64),
    "e{}"
);
id!(
    /// A per-inode fencing token. Each takeover raises it to exclude the previous lease holder (P8).
    Fence(u64),
    "f{}"
);
id!(
    /// The lineage of stored keys: two replicas never share a stored key (P5).
    Lineage(u64),
    "l{}"
);

impl GroupId {
    /// The Master Raft Group.
    pub const MASTER: Self = Self(0);
}

/// No cluster without a witness reaches this replica ID. From here on, the odd IDs are those of witness replicas.
const WITNESS_IDS_FROM: u64 = 1_000_000_000;

impl ReplicaId {
    /// Whether this is a witness replica, which votes in a data region and holds none of its state. Every membership, region
    /// map and recovery report thus shows the kind of each replica, and no replica can change its kind. Level 11.
    #[must_use]
    pub const fn is_witness(self) -> bool {
        self.0 >= WITNESS_IDS_FROM && self.0 % 2 == 1
    }

    /// Advances this counter of issued IDs to the next ID of the given kind, and returns that.
    pub const fn issue(&mut self, is_witness: bool) -> Self {
        self.0 += 1;
        if is_witness && self.0 < WITNESS_IDS_FROM {
            self.0 = WITNESS_IDS_FROM;
        }
        if self.is_witness() != is_witness {
            self.0 += 1;
        }
        *self
    }
}

impl SessionId {
    /// The session of internal operations: the controller, coordinators and garbage collection.
    pub const CLUSTER: Self = Self(0);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_ids_rise_and_keep_their_kind() {
        let mut last = ReplicaId(4);
        assert_eq!(last.issue(false), ReplicaId(5));
        for is_witness in [false, true, true, false, false, true] {
            let (before, id) = (last, last.issue(is_witness));
            assert!(id > before);
            assert_eq!(id.is_witness(), is_witness);
        }
    }
}
