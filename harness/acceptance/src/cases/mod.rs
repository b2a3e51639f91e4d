//! The acceptance tests, one module per topic, and one table for those that only start a script.
//!
//! A test runs only if it is listed in [`DEFAULT`] or [`LONG`].

mod bad_input;
mod bad_usage;
mod briefcase;
mod build;
pub(crate) mod console;
mod controller;
mod copy;
mod damage;
mod databases;
mod deferred;
mod durability;
mod elastic;
mod entries;
mod erasure;
mod exclusive;
mod faults;
mod files;
pub(crate) mod fixture;
pub(crate) mod format;
mod formation;
mod gray;
mod idle;
mod jepsen;
mod keeper;
mod kernel;
mod links;
mod live;
mod load;
mod locks;
mod maintenance_memory;
mod many_nodes;
mod memory;
mod metrics;
mod outage;
mod packages;
mod posix;
mod powercut;
mod real_data;
mod recovery;
mod rollback;
mod scale;
mod script;
pub(crate) mod scripted;
mod scrub;
mod security;
mod shaper;
mod sharing;
mod snapshots;
mod space;
mod stale;
pub(crate) mod suites;
pub(crate) mod systemd;
mod trace;
mod transfer;
mod tree;
mod up;
pub(crate) mod upgrade;
mod volumes;
mod watch;

use polyfs_processes::inspect::is_mounted;
use polyfs_processes::{cluster, mount};

use crate::context::{Context, Measurement};
use crate::test_case::{Requires, TestCase};

/// The tests that CI runs, in order.
pub(crate) const DEFAULT: &[&TestCase] = &[
    &build::VERSION,
    &build::WRONG_ARGUMENT,
    &up::START,
    &up::STOP,
    &up::REPLACED,
    &up::GROW,
    &up::SIGNALS,
    &up::NO_FUSE_CLONE,
    &up::POSIX,
    &up::OTHER_USER,
    &durability::KILL,
    &databases::SQLITE,
    &databases::POSTGRES,
    &suites::PJDFSTEST,
    &formation::START,
    &formation::GROW,
    &formation::MEMBERS,
    &console::CONSOLE,
    &scripted::CLOSED_UP,
    &scripted::CLOSED_LOOPBACK,
    &scripted::GUIDES,
    &security::SECRET,
    &security::TOKENS,
    &security::CAPTURE,
    &security::MIGRATION,
    &security::ROTATION,
    &sharing::SHARED,
    &sharing::KERNEL_CACHES,
    &sharing::RENAME_CLAIMS,
    &metrics::METRICS,
    &locks::LOCKS,
    &locks::OUTAGE,
    &sharing::CONTENDED,
    &volumes::VOLUMES,
    &transfer::IMPORT_EXPORT,
    &scripted::BACKUP_DISASTER,
    &scripted::BACKUP_STACK,
    &scripted::BACKUP_TREE,
    &scripted::POLICY_COMMANDS,
    &scripted::COPY_COMMANDS,
    &scripted::VOLUME_IDENTITY,
    &scripted::COPY_MARGIN,
    &scripted::SPARSE_IMAGE,
    &scripted::DEEP_PATH,
    &exclusive::EXCLUSIVE,
    &scripted::DATABASE_OPTIONS,
    &scripted::DATABASE_SIGNALS,
    &scripted::DATABASE_SHUTDOWN,
    &scripted::DATABASE_OUTAGE,
    &snapshots::COMMANDS,
    &snapshots::DIRECTORY,
    &snapshots::SCHEDULE,
    &erasure::BASIC,
    &stale::LAST_NODE,
    &entries::UNTAR,
    &entries::SQLITE_WAL,
    &deferred::CRASH,
    &deferred::MODES,
    &copy::COPY,
    &watch::WATCH,
    &scripted::NOTIFY_EVENTS,
    &scripted::NOTIFY_IDLE,
    &scripted::NOTIFY_FAILOVER,
    &scripted::NOTIFY_FAULTS,
    &scripted::ENCRYPTION_IMAGE,
    &scripted::ENCRYPTION_KEYS,
    &scripted::ENCRYPTION_VOLUME,
    &scripted::ENCRYPTION_GOCRYPTFS,
    &trace::TRACE,
    &scripted::SHARE_SMB,
    &scripted::SHARE_NFS,
    &scripted::KUBERNETES_VALUES,
    &briefcase::COMMUTE,
    &posix::EXTENSIONS,
    &kernel::PAGE_CACHE,
    &kernel::OWN_WRITES,
    &kernel::REQUEST_COUNTS,
    &kernel::HELD_SYNC,
    &kernel::COHERENCE,
    &kernel::CACHE_RACES,
    &kernel::HIDDEN_CALLERS,
    &kernel::MOUNT_CRASH,
    &kernel::HOST_SYNC,
    &scripted::DISK_CACHE_FAULTS,
    &keeper::CRASH,
    &keeper::CLOSED_FILES,
    &keeper::UPGRADE,
    &faults::KILL,
    &faults::QUICK,
    &faults::MAJORITY,
    &outage::QUORUM,
    &outage::PAUSED,
    &scripted::OUTAGE_DEFAULTS,
    &outage::REPLACED,
    &gray::ELECTION,
    &gray::DATA_DISK,
    &gray::LOSSY,
    &gray::CUT_LINK,
    &scripted::MIRROR_DIRECTORY,
    &scripted::MIRROR_SFTP,
    &scripted::MIRROR_S3,
    &scripted::MIRROR_FTP,
    &scripted::MIRROR_PURE_FTPD,
    &scripted::MIRROR_RCLONE,
    &scripted::MIRROR_CEPH,
    &scripted::MIRROR_LOCK,
    &scripted::MIRROR_GUARDS,
    &scripted::MIRROR_FILESYSTEMS,
    &live::POSTGRES,
    &bad_input::NETWORK,
    &bad_input::FOREIGN_NODE,
    &bad_input::MOUNTPOINT,
    &bad_input::DATA,
    &bad_input::FULL,
    &space::HEADROOM,
    &space::SMALL_FILES,
    &bad_usage::FLAGS,
    &bad_usage::MOUNTS,
    &bad_usage::LOSSES,
    &scripted::DOCKER_SINGLE,
    &scripted::DOCKER_PROPAGATION,
    &scripted::DOCKER_OPTIONS,
    &scripted::DOCKER_FILL,
    &scripted::KUBERNETES_SINGLE,
    &scripted::HOST_VALUES,
    &scripted::HOST_NAMES,
    &scripted::HOST_ADMIN,
    &scripted::HOST_BTRFS,
    &scripted::HOST_FALLOCATE,
    &scripted::HOST_MOUNTPOINT,
    &scripted::HOST_UNIT,
    &scripted::BOOT_FSTAB,
    &scripted::BOOT_DISKS,
    &scripted::HOST_MAINTENANCE,
    &scripted::HOST_DISKS,
    &scripted::HOST_DATABASE_DIR,
    &scripted::HOST_AUTOMOUNT,
    &scripted::DOCTOR_HOST,
    &scripted::DOCTOR_CLUSTER,
    &scripted::PROGRESS,
    &scripted::STATUS_HOSTS,
    &scripted::SWARM_ADVICE,
    &scripted::SWARM_OPTIONS,
    &scripted::SWARM_MOVES,
    &damage::SINGLE,
    &links::SHORT,
    &recovery::ONE_SURVIVOR,
    &scrub::SCRUB,
    &format::OLD,
    &format::RELEASED,
    &fixture::RELEASED_VOLUMES,
    &fixture::RELEASED_BACKUPS,
    &fixture::RELEASED_POOLS,
    &fixture::RELEASED_BASE,
    &format::ENCRYPTED,
    &format::LAGGING,
    &packages::DEB,
    &packages::TARBALL,
    &idle::IDLE,
    &jepsen::KILL,
    &jepsen::HALVES,
    &jepsen::CLIENTS,
    &jepsen::EXERCISER,
];

/// Those that take too long for CI: `cargo xtask nightly` runs them, and so does `--only`.
pub(crate) const LONG: &[&TestCase] = &[
    &briefcase::FAULTS,
    &build::CLEAN,
    &packages::CARGO_INSTALL,
    &tree::COPY,
    &faults::PAUSE,
    &gray::LEADER,
    &gray::FOLLOWER,
    &gray::EVERYWHERE,
    &gray::STATUS,
    &powercut::KILL,
    &live::SQLITE,
    &keeper::POSTGRES,
    &scripted::ROLLING_POSTGRES,
    &scripted::HOST_COLD_DATABASE,
    &keeper::IDLE,
    &scripted::DISK_CACHE_1G,
    &damage::THREE,
    &space::FULL,
    &snapshots::FULL,
    &snapshots::POSTGRES,
    &snapshots::BENCHMARK,
    &erasure::PAIRS,
    &erasure::MAINTENANCE,
    &erasure::SPACE,
    &erasure::BENCHMARK,
    &security::COST,
    &scripted::CLOSED_DOCKER,
    &scripted::CLOSED_PACKAGES,
    &scripted::KUBERNETES_CLOSED_MANIFEST,
    &scripted::KUBERNETES_CLOSED_CHART,
    &suites::FSX,
    &suites::APPS,
    &sharing::LIMITS,
    &sharing::TREE,
    &powercut::MOVE,
    &scripted::TAKEOVER_MARIADB,
    &scripted::TAKEOVER_VALKEY,
    &scripted::TAKEOVER_ETCD,
    &scripted::DATABASE_FAULTS,
    &scripted::DOCKER_DATABASE,
    &scripted::DOCKER_FAULTS,
    &scripted::DOCKER_LATE,
    &scripted::DOCKER_DISKS,
    &scripted::SWARM,
    &scripted::SWARM_MANAGERS,
    &scripted::BOOT_UNITS,
    &systemd::HOSTS,
    &scripted::DOCKER_EXCLUSIVE,
    &scripted::DOCKER_INTERRUPTED_FILL,
    &scripted::SWARM_FAILOVER,
    &scripted::SWARM_WITNESS,
    &scripted::SWARM_DEFAULTS,
    &scripted::SWARM_MIRRORS,
    &scripted::SWARM_HOSTS,
    &scripted::SWARM_GUIDE,
    &scripted::SWARM_ROTATION,
    &scripted::SWARM_RECOVERY,
    &scripted::KUBERNETES_CLAIMS,
    &scripted::KUBERNETES_FAULTS,
    &scripted::KUBERNETES_SHARING,
    &scripted::KUBERNETES_POSTGRES,
    &scripted::KUBERNETES_EXTERNAL,
    &scripted::KUBERNETES_RECOVERY,
    &scripted::KUBERNETES_BACKUP,
    &scripted::KUBERNETES_SOURCES,
    &scripted::KUBERNETES_RESTORE,
    &scripted::KUBERNETES_DRAIN,
    &scripted::KUBERNETES_MANAGED,
    &scripted::KUBERNETES_ROLES,
    &scripted::KUBERNETES_HOSTS,
    &scripted::KUBERNETES_MANUAL,
    &scripted::KUBERNETES_HELM,
    &scripted::KUBERNETES_UPGRADE_MANIFEST,
    &scripted::KUBERNETES_UPGRADE_HELM,
    &scripted::KUBERNETES_KUSTOMIZE,
    &elastic::SMALL,
    &controller::LARGE,
    &outage::QUORUM_LONG,
    &kernel::HOST_SYNC_LIMITS,
    &scripted::OUTAGE_BOUNDS,
    &elastic::LARGE,
    &scale::REGIONS,
    &scale::MILLION,
    &many_nodes::RESTART_AND_SHRINK,
    &real_data::REPLACE_AND_RESTORE,
    &maintenance_memory::PEAKS,
    &memory::BUDGET,
    &scripted::MIRROR_LARGE,
    &scripted::MIRROR_CLEANUP,
    &scripted::MIRROR_BENCH,
    &scripted::ENCRYPTION_CONVERSION,
    &scripted::NOTIFY_PROGRAMS,
    &scripted::POLICY_OBSTACLES,
    &scripted::POLICY_COPY_ONLY,
    &scripted::WITNESS_SERVICE,
    &scripted::WITNESS_RESCUE,
    &scripted::WITNESS_SPACE,
    &scripted::WITNESS_COSTS,
    &scripted::POLICY_CHURN,
    &scripted::COPY_KILLS,
    &scripted::COPY_OUTAGE,
    &scripted::BACKUP_FAULTS,
    &scripted::BACKUP_RECOVERY,
    &scripted::BACKUP_OBSTACLES,
    &scripted::BACKUP_SCHEDULE,
    &scripted::BACKUP_POSTGRES,
    &scripted::BACKUP_BENCH,
    &links::SLOW_NEAR,
    &links::SLOW_FAR,
    &links::FAST_NEAR,
    &links::FAST_FAR,
    &scripted::VPN_3,
    &scripted::VPN_5,
    &recovery::TWO_SURVIVORS,
    &rollback::FORK,
];

/// The tests that also run with `--metadata deferred`.
pub(crate) const DEFERRED: &[&TestCase] = &[
    &up::STOP,
    &up::POSIX,
    &up::OTHER_USER,
    &databases::SQLITE,
    &databases::POSTGRES,
    &suites::PJDFSTEST,
    &suites::FSX,
    &suites::APPS,
    &sharing::SHARED,
    &sharing::CONTENDED,
    &sharing::LIMITS,
    &sharing::TREE,
    &locks::LOCKS,
    &locks::OUTAGE,
    &posix::EXTENSIONS,
    &kernel::PAGE_CACHE,
    &kernel::OWN_WRITES,
    &keeper::UPGRADE,
    &faults::KILL,
    &snapshots::POSTGRES,
    &live::POSTGRES,
    &jepsen::KILL,
    &jepsen::HALVES,
    &jepsen::CLIENTS,
];

/// Finds a test by its ID.
pub(crate) fn find(id: &str) -> Option<&'static TestCase> {
    let unlisted = [
        &upgrade::ROLLING,
        &upgrade::VOLUMES,
        &upgrade::STOPPED,
        &scripted::CLOSED_UPGRADE,
        &fixture::GENERATE,
    ];
    let mut all = DEFAULT.iter().chain(LONG).copied().chain(unlisted);
    all.find(|test| test.id == id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_unique_and_plain() {
        let mut ids: Vec<&str> = DEFAULT.iter().chain(LONG).map(|test| test.id).collect();
        let plain = |id: &&str| {
            id.chars()
                .all(|c| c.is_ascii_lowercase() || "-0123456789".contains(c))
        };
        assert!(ids.iter().all(plain));
        ids.sort_unstable();
        let count = ids.len();
        ids.dedup();
        assert_eq!(ids.len(), count);
    }
}
