//! The version of each stored type, and the upgrades from older versions.

use alloc::vec::Vec;

use crate::codec::{self, DecodeError};
use crate::command::{LoggedCommand, RegionRecord};
use crate::feed::{ChangeRecord, LoggedChange};
use crate::ids::{ClusterId, ReplicaId, SessionId};
use crate::level::Level;
use crate::raft::Field;
use crate::stored::Stored;
use crate::time::Timestamp;
use crate::{
    extents, master_log, master_state, node, records, rollback, scrub, split, txn, waypoint,
};

/// An action for each stored type, such as a check of its bytes.
pub trait TypeVisitor {
    /// Visits one type.
    fn visit_type<T: Stored>(&mut self);
}

/// Declares the types that are still at version 1. It repeats the default methods, so that this crate compiles the codecs.
macro_rules! stored {
    ($($type:ty => $name:literal,)*) => {
        $(impl Stored for $type {
            const NAME: &'static str = $name;

            fn decode_newest(body: &[u8]) -> Result<Self, DecodeError> {
                codec::decode(Self::NAME, body)
            }

            fn encode_at(&self, _: Level) -> Vec<u8> {
                codec::encode_versioned(Self::VERSION, self)
            }
        })*

        /// Visits each type that is at version 1 and is not generic.
        pub fn visit_first_versions(visitor: &mut impl TypeVisitor) {
            $(visitor.visit_type::<$type>();)*
        }
    };
}

stored! {
    // Region state.
    records::BlockRun => "block bitmap",
    crate::clone::Base => "base",
    crate::clone::ImportSeal => "import seal",
    records::Entry => "directory entry",
    crate::erasure::Block => "block",
    crate::erasure::SealCounters => "seal counters",
    crate::old_pages::OldChunkRecord => "old chunk",
    records::FenceRecord => "fence record",
    records::GarbageRecord => "garbage record",
    records::Intent => "intent",
    records::RunRecord => "chunk run",
    records::Life => "session record",
    records::SlotRecord => "slot",
    crate::deferred::DirLeaseRecord => "directory lease",
    crate::snapshot::RegionEra => "era record",
    crate::snapshot::OldRecord => "old record",
    crate::feed::LogHead => "change log",
    LoggedChange => "change record",
    crate::feed::WritingMark => "writing mark",
    records::OpenTail => "open tail",
    records::CourtesyLog => "courtesy log",
    crate::open_tail::TailEnd => "tail end",
    txn::TxnRecord => "transaction",
    split::Split => "split",
    Vec<SessionId> => "orphan record",
    Timestamp => "timestamp",
    u32 => "inode counter",
    u64 => "sequence number",
    () => "marker",
    // The master's log and state.
    master_log::Entry => "master entry",
    master_state::Piece => "master record",
    // Local to a node or waypoint.
    node::StoreIdentity => "identity",
    node::Peers => "peer list",
    crate::stale::Horizons => "horizons",
    crate::stale::TimelineRecord => "timeline",
    node::Marked => "list of marked replicas",
    node::Gone => "list of destroyed replicas",
    node::LogIdRecord => "log ID",
    rollback::Ledger => "rollback ledger",
    Option<scrub::ScrubPass> => "scrub pass",
    scrub::Bookmark => "scrub bookmark",
    extents::PageMapRecord => "page map",
    Vec<crate::catch_up::StagedDifference> => "list of staged differences",
    Vec<crate::catch_up::Remnant> => "list of remnants",
    crate::old_pages::PageMask => "page mask",
    waypoint::Claim => "bootstrap record",
    Level => "feature level",
    ReplicaId => "replica ID",
    ClusterId => "cluster ID",
    Option<ClusterId> => "waypoint state",
    // A mount's keeper.
    crate::queue_log::QueueRecord => "record of the deferred queue",
    // The shard store.
    crate::shard::ShardRecord => "shard record",
}

/// Declares a type whose version 2 is version 1 followed by a field that serde skips. Version 1 is written while that
/// field has its default, as it always does below level 4.
macro_rules! extended {
    ($type:ty => $name:literal, $field:ident: $default:expr) => {
        impl Stored for $type {
            const NAME: &'static str = $name;
            const VERSION: u8 = 2;

            fn upgrade(_: u8, body: &[u8]) -> Result<Self, DecodeError> {
                codec::decode(Self::NAME, body)
            }

            fn decode_newest(body: &[u8]) -> Result<Self, DecodeError> {
                let (rest, $field) = codec::decode(Self::NAME, body)?;
                Ok(Self { $field, ..rest })
            }

            fn encode_at(&self, _: Level) -> Vec<u8> {
                if self.$field == $default {
                    return codec::encode_versioned(1, self);
                }
                codec::encode_versioned(Self::VERSION, &(self, &self.$field))
            }
        }
    };
}

extended!(records::Fragment => "directory fragment", default_acl: None);
extended!(records::Chunk => "chunk", stage: crate::erasure::Stage::Active);
extended!(records::Inode => "inode", blocks: records::Blocks::Untracked);
extended!(crate::handover::ClientRecord => "client handover record", era: (None, None));

/// Version 1 is the change alone.
impl Stored for ChangeRecord {
    const NAME: &'static str = "change record with its session";
    const VERSION: u8 = 2;

    fn upgrade(_: u8, body: &[u8]) -> Result<Self, DecodeError> {
        Ok(Self::new(LoggedChange::decode_newest(body)?, None))
    }

    fn encode_at(&self, _: Level) -> Vec<u8> {
        match self.session {
            None => self.change.to_stored(),
            Some(_) => codec::encode_versioned(Self::VERSION, self),
        }
    }
}

impl<T: Field> Stored for node::VoteRecord<T> {
    const NAME: &'static str = "vote";
}

impl<T: Field> Stored for node::MembershipRecord<T> {
    const NAME: &'static str = "membership";
}

impl<T: Field> Stored for node::HistoryRecord<T> {
    const NAME: &'static str = "term history";
}

impl<T: Field> Stored for node::SetAsideList<T> {
    const NAME: &'static str = "list of set-aside replicas";
}

/// Version 1 has no stamp, and is written while that is 0.
impl Stored for extents::StampedPageMap {
    const NAME: &'static str = "page map";
    const VERSION: u8 = 2;

    fn upgrade(_: u8, body: &[u8]) -> Result<Self, DecodeError> {
        Ok(Self {
            map: codec::decode(Self::NAME, body)?,
            stamp: 0,
        })
    }

    fn encode_at(&self, _: Level) -> Vec<u8> {
        match self.stamp {
            0 => self.map.to_stored(),
            _ => codec::encode_versioned(Self::VERSION, self),
        }
    }
}

/// Version 1 had only the held locks. Every feature level reads version 2.
impl Stored for records::LockRecord {
    const NAME: &'static str = "lock record";
    const VERSION: u8 = 2;

    fn upgrade(_: u8, body: &[u8]) -> Result<Self, DecodeError> {
        Ok(Self {
            held: codec::decode(Self::NAME, body)?,
            ..Self::default()
        })
    }
}

/// Version 1 has no level, and is written below level 4.
impl Stored for LoggedCommand {
    const NAME: &'static str = "command";
    const VERSION: u8 = 2;

    fn upgrade(_: u8, body: &[u8]) -> Result<Self, DecodeError> {
        Ok(Self {
            level: Level::FIRST,
            command: codec::decode(Self::NAME, body)?,
        })
    }

    fn encode_at(&self, level: Level) -> Vec<u8> {
        if !crate::legacy::is_recorded(level.max(self.level)) {
            return codec::encode_versioned(1, &self.command);
        }
        codec::encode_versioned(Self::VERSION, self)
    }
}

/// Version 1 has no level, and is written below level 4.
impl Stored for RegionRecord {
    const NAME: &'static str = "region descriptor";
    const VERSION: u8 = 2;

    fn upgrade(_: u8, body: &[u8]) -> Result<Self, DecodeError> {
        Ok(Self {
            level: Level::FIRST,
            descriptor: codec::decode(Self::NAME, body)?,
        })
    }

    fn encode_at(&self, level: Level) -> Vec<u8> {
        if !crate::legacy::is_recorded(level.max(self.level)) {
            return codec::encode_versioned(1, &self.descriptor);
        }
        codec::encode_versioned(Self::VERSION, self)
    }
}
