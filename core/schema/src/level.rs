//! Feature levels, which let two releases run side by side.
//!
//! A message or record that an earlier release cannot read belongs to a new level, and is used only once the cluster reaches
//! it. The master stores the cluster's level.

use core::fmt;

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// A set of enabled formats and features. A cluster's level never falls.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Level(pub u16);

impl Level {
    /// Regions are fixed at bootstrap. This is the level of a cluster that has none recorded.
    pub const FIRST: Self = Self(1);
    /// Regions are split, and replicas share lineages on disk.
    pub const SPLITS: Self = Self(2);
    /// The messages and records for slow links, rollback detection and recovery; flock and fcntl locks are independent.
    pub const RESILIENCE: Self = Self(3);
    /// Request and command headers, ACLs and the other new file operations, volumes and tokens.
    pub const VOLUMES: Self = Self(4);
    /// Batched and deferred metadata operations, prefetching, follower reads and server-side copies.
    pub const BATCHES: Self = Self(5);
    /// Snapshots, clones, the change log and mirror status.
    pub const SNAPSHOTS: Self = Self(6);
    /// Sealed blocks, payload forwarding and link reports.
    pub const ERASURE: Self = Self(7);

    /// Regions record which bytes of a chunk a recovery has lost.
    pub const LOST_RANGES: Self = Self(8);
    /// Data regions store the time of their last write.
    pub const DATA_CLOCKS: Self = Self(8);
    /// The clearing of a truncated tail has a serial number.
    pub const TAIL_CLEARS: Self = Self(8);
    /// A synced append carries the file's size.
    pub const OPEN_TAILS: Self = Self(8);
    /// A volume can admit only one writable mount.
    pub const EXCLUSIVE_VOLUMES: Self = Self(8);
    /// Data regions list the pages that changed between snapshots.
    pub const INCREMENTAL_BACKUPS: Self = Self(8);
    /// The master stores the status of backups.
    pub const BACKUP_STATUS: Self = Self(8);
    /// Hosts report their names and problems.
    pub const HOST_REPORTS: Self = Self(8);
    /// Nodes report damaged shards and lost blocks.
    pub const SHARD_DAMAGE: Self = Self(8);
    /// A mount's report of closed orphans names its volume.
    pub const VOLUME_ORPHANS: Self = Self(8);
    /// Directories are prefetched in pages.
    pub const PAGED_PREFETCH: Self = Self(8);
    /// One entry acquires several directory leases.
    pub const LEASES_AHEAD: Self = Self(8);
    /// Mounts become dormant, and fetch only the changes of the region map.
    pub const IDLE_MOUNTS: Self = Self(8);
    /// A session's renewal returns the settings of its volume.
    pub const RENEWAL_SETTINGS: Self = Self(8);
    /// A leader notifies the mounts that wait for a lock.
    pub const LOCK_NOTICES: Self = Self(8);
    /// Heartbeats name the replicas that wait for disk space.
    pub const SPACE_SHORTAGES: Self = Self(8);
    /// The setting `default_metadata`.
    pub const DEFAULT_METADATA: Self = Self(8);

    /// Placement policies, their pools, and the tags of nodes.
    pub const POOLS: Self = Self(9);
    /// A copy of a volume can replace the original.
    pub const VOLUME_COPIES: Self = Self(9);
    /// Nodes report the space that volumes and snapshots use.
    pub const USED_SPACE: Self = Self(9);
    /// A volume can limit the space of its snapshots.
    pub const SNAPSHOT_LIMITS: Self = Self(9);
    /// The `.snapshots` directory.
    pub const SNAPSHOT_DIR: Self = Self(9);
    /// Names of Kubernetes claims, retained snapshots and large catalogs.
    pub const CLAIMS: Self = Self(9);
    /// Times from a clock that was far ahead are corrected.
    pub const CLOCK_CORRECTION: Self = Self(9);
    /// Nodes fence ended sessions, and regions log the ends later.
    pub const LAZY_SESSION_ENDS: Self = Self(9);
    /// The writer of an exclusive volume reports its volume to the metadata regions.
    pub const WRITER_VOLUME_REPORTS: Self = Self(9);
    /// Page maps have stamps, so that a replica catches up by difference.
    pub const CATCH_UP: Self = Self(9);
    /// A replica repairs damaged pages from a peer.
    pub const PAGE_REPAIR: Self = Self(9);
    /// One entry allocates or writes ranges of several chunks.
    pub const SCATTERED_WRITES: Self = Self(9);
    /// A log record holds a payload of up to 256 KiB.
    pub const LARGE_INLINE_PAYLOADS: Self = Self(9);
    /// A takeover keeps a file's unwritten last chunk.
    pub const UNWRITTEN_TAILS: Self = Self(9);
    /// Nodes serve stale mounts.
    pub const STALE_READS: Self = Self(9);
    /// The master stores the progress of a clone.
    pub const RESUMABLE_CLONES: Self = Self(9);
    /// A node stores the progress of its scrub.
    pub const RESUMABLE_SCRUBS: Self = Self(9);
    /// The setting `scrub_rate`.
    pub const SCRUB_RATE: Self = Self(9);

    /// Hosts report stranded files, and volume options that were not applied.
    pub const AGENT_PROBLEMS: Self = Self(10);
    /// The master stores the options that a stack file declares for a volume.
    pub const DECLARED_OPTIONS: Self = Self(10);
    /// A volume can restrict `.snapshots` to root.
    pub const ROOT_SNAPSHOT_DIR: Self = Self(10);
    /// A volume has a timeout, which its mounts follow.
    pub const VOLUME_TIMEOUTS: Self = Self(10);
    /// An unmounted volume can be renamed.
    pub const VOLUME_RENAMES: Self = Self(10);
    /// The master records that a copy continues the history of the volume that it has replaced.
    pub const COPY_HISTORY: Self = Self(10);
    /// An admin command marks an unreachable node dead.
    pub const MARK_DEAD: Self = Self(10);
    /// The master sends health reasons and refusals as codes with fields.
    pub const TYPED_REASONS: Self = Self(10);
    /// A heartbeat carries its optional parts as extensions.
    pub const HEARTBEAT_EXTENSIONS: Self = Self(10);
    /// Nodes prove the horizons of hibernated replicas without asking about each.
    pub const WAKE_JOURNALS: Self = Self(10);
    /// Nodes probe each other, and report whether they are slower than their peers.
    pub const FAILURE_DETECTOR: Self = Self(10);
    /// Nodes relay the connections of processes that cannot reach each other.
    pub const RELAYS: Self = Self(10);
    /// An absent mount keeps its session and its locks until another needs them.
    pub const COURTESY: Self = Self(10);
    /// A node stores the ranges that its replicas gave up when they caught up past a split.
    pub const REMNANTS: Self = Self(10);
    /// A file's block count allows for data whose commit was lost with its writer.
    pub const UNCOMMITTED_BLOCKS: Self = Self(10);
    /// Mounts report stuck calls, failed calls and lost writes to the master.
    pub const MOUNT_HEALTH: Self = Self(10);
    /// The master refuses a policy for its failure domains, and warns of the redundancy that one gives up.
    pub const POLICY_DOMAINS: Self = Self(10);
    /// A large cluster gives its metadata five voters, and keeps small pools on few nodes. An earlier master would undo that.
    pub const LARGE_CLUSTERS: Self = Self(10);
    /// A node can hold only non-voting copies.
    pub const COPY_ONLY_NODES: Self = Self(10);
    /// A payload of up to 2 MiB is stored in the log if the free space is too fragmented for an extent.
    pub const SCATTERED_PAYLOADS: Self = Self(10);
    /// Nodes report which machines send the commits of each region.
    pub const COMMIT_SOURCES: Self = Self(10);
    /// Change records name their session, and mounts can follow them to raise events.
    pub const NOTIFICATIONS: Self = Self(10);

    /// The level of release 0.4.0, and the lowest at which a cluster serves.
    pub const BASE: Self = Self(10);

    /// The task of a service claims its slot, which fences the task that it replaces.
    pub const TASK_CLAIMS: Self = Self(11);
    /// Agents report the checks that keep failing.
    pub const FAILING_CHECKS: Self = Self(11);
    /// The end of a session stays in a file's courtesy log when its content changes.
    pub const LASTING_SESSION_ENDS: Self = Self(11);
    /// The master reports the space that background work may take.
    pub const SPARE_SPACE: Self = Self(11);
    /// A data region reports which pages a chunk has at a snapshot.
    pub const STORED_PAGES: Self = Self(11);
    /// Mounts follow a log of their own, whose leaders wake them when it grows.
    pub const MOUNT_LOGS: Self = Self(11);
    /// The raise to this level restricts each `.snapshots` to root, unless a declaration asks for it.
    pub const CLOSED_SNAPSHOT_DIRS: Self = Self(11);
    /// An absent mount keeps its volume in use until it is released.
    pub const OCCUPANTS: Self = Self(11);
    /// Tokens and the records of mirrors follow a volume through every change of its name.
    pub const VOLUME_IDENTITY: Self = Self(11);
    /// While a volume asks for encrypted disks, only those hold metadata. An earlier master would undo that.
    pub const ENCRYPTED_METADATA: Self = Self(11);
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The range of levels that a process supports.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Levels {
    /// The lowest supported level.
    pub oldest: Level,
    /// The highest supported level.
    pub newest: Level,
}

impl Levels {
    /// The levels at which this build serves, and works with other nodes and mounts.
    pub const BUILD: Self = Self {
        oldest: Level::BASE,
        newest: Level::TASK_CLAIMS,
    };

    /// The same range with all older levels. Stored data and waypoints of these levels remain usable.
    #[must_use]
    pub const fn with_older(self) -> Self {
        Self {
            oldest: Level::FIRST,
            newest: self.newest,
        }
    }

    /// Caps the range at `newest`, keeping at least the oldest level.
    #[must_use]
    pub fn up_to(self, newest: Level) -> Self {
        Self {
            oldest: self.oldest,
            newest: newest.min(self.newest).max(self.oldest),
        }
    }

    /// Whether the ranges have a level in common.
    #[must_use]
    pub fn overlap(self, other: Self) -> bool {
        self.oldest.max(other.oldest) <= self.newest.min(other.newest)
    }

    /// Checks that a process with this range can join a cluster at `level`.
    ///
    /// # Errors
    /// If the level is outside the range.
    pub fn check(self, level: Level) -> Result<(), UnknownLevel> {
        if level > self.newest {
            Err(UnknownLevel::Newer(level, self))
        } else if level < self.oldest {
            Err(UnknownLevel::Older(level, self))
        } else {
            Ok(())
        }
    }
}

impl Default for Levels {
    /// Only the base level, which never causes a raise.
    fn default() -> Self {
        Self::BUILD.up_to(Level::BASE)
    }
}

impl fmt::Display for Levels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}", self.oldest, self.newest)
    }
}

/// A cluster's level, and a supported range that excludes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, Error)]
pub enum UnknownLevel {
    /// The cluster is ahead.
    #[error(
        "the cluster is at feature level {0}, which cannot be lowered, and this polyfs supports levels {1}: upgrade it, or raise its --max-feature-level"
    )]
    Newer(Level, Levels),
    /// A running node is behind. It holds at most this level.
    #[error(
        "a running node is at feature level {0}, and this polyfs supports levels {1}: either upgrade node by node to release 0.4.0 first, and wait for level 10; or unmount everything, stop all nodes, and start them all with this release"
    )]
    Older(Level, Levels),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn levels(oldest: u16, newest: u16) -> Levels {
        let (oldest, newest) = (Level(oldest), Level(newest));
        Levels { oldest, newest }
    }

    #[test]
    fn level_ranges_are_inclusive() {
        let ours = levels(2, 4);
        assert!(ours.overlap(levels(1, 2)) && ours.overlap(levels(4, 9)));
        assert!(!ours.overlap(levels(1, 1)) && !ours.overlap(levels(5, 9)));
        assert!(!ours.overlap(levels(4, 2)), "that one is empty");
        let known = [1, 2, 4, 5].map(|level| ours.check(Level(level)).is_ok());
        assert_eq!(known, [false, true, true, false]);
        let lowered = [0, 3, 9].map(|newest| ours.up_to(Level(newest)));
        assert_eq!(lowered, [levels(2, 2), levels(2, 3), ours]);
    }
}
