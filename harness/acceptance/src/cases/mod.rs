//! The acceptance tests, one module per topic. A test runs only if it is listed in [`DEFAULT`] or [`LONG`].

mod backups;
mod bad_input;
mod bad_usage;
mod boot;
mod briefcase;
mod build;
pub(crate) mod closed;
pub(crate) mod console;
mod controller;
mod copy;
mod damage;
pub(crate) mod database_volumes;
mod databases;
mod deferred;
mod disk_cache;
mod docker;
mod docker_volumes;
mod doctor;
mod durability;
mod elastic;
mod encryption;
mod entries;
mod erasure;
mod exclusive;
mod faults;
mod files;
pub(crate) mod fixture;
pub(crate) mod format;
mod formation;
mod gray;
mod helm;
mod hosts;
mod idle;
mod jepsen;
mod keeper;
mod kernel;
mod kubernetes;
mod links;
mod live;
mod load;
mod locks;
mod maintenance_memory;
mod many_nodes;
mod memory;
mod metrics;
mod mirrors;
mod notifications;
mod operate;
mod outage;
mod packages;
mod policies;
mod posix;
mod powercut;
mod real_data;
mod recovery;
mod rollback;
mod scale;
mod scrub;
mod security;
mod shaper;
mod shares;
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
mod vpn;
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
    &closed::UP,
    &closed::LOOPBACK,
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
    &backups::DISASTER,
    &backups::TREE,
    &policies::COMMANDS,
    &policies::COPY_COMMANDS,
    &exclusive::EXCLUSIVE,
    &database_volumes::OPTIONS,
    &database_volumes::SIGNALS,
    &database_volumes::SHUTDOWN,
    &database_volumes::SHORT_OUTAGE,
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
    &notifications::EVENTS,
    &notifications::IDLE,
    &notifications::FAILOVER,
    &notifications::FAULTS,
    &encryption::IMAGE,
    &encryption::KEYS,
    &encryption::VOLUME,
    &encryption::GOCRYPTFS,
    &trace::TRACE,
    &shares::SMB,
    &shares::NFS,
    &helm::VALUES,
    &briefcase::COMMUTE,
    &posix::EXTENSIONS,
    &kernel::PAGE_CACHE,
    &kernel::OWN_WRITES,
    &kernel::HELD_SYNC,
    &kernel::COHERENCE,
    &kernel::MOUNT_CRASH,
    &kernel::HOST_SYNC,
    &disk_cache::SMALL,
    &keeper::CRASH,
    &keeper::CLOSED_FILES,
    &keeper::UPGRADE,
    &faults::KILL,
    &faults::QUICK,
    &faults::MAJORITY,
    &outage::QUORUM,
    &outage::PAUSED,
    &outage::DEFAULTS,
    &outage::REPLACED,
    &gray::ELECTION,
    &gray::DATA_DISK,
    &gray::LOSSY,
    &gray::CUT_LINK,
    &mirrors::DIRECTORY,
    &mirrors::SFTP,
    &mirrors::S3,
    &mirrors::FTP,
    &mirrors::PURE_FTPD,
    &mirrors::RCLONE,
    &mirrors::CEPH,
    &mirrors::LOCK,
    &mirrors::GUARDS,
    &mirrors::FILESYSTEMS,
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
    &docker::SINGLE,
    &docker::PROPAGATION,
    &docker_volumes::OPTIONS,
    &docker_volumes::FILL,
    &kubernetes::SINGLE,
    &hosts::VALUES,
    &hosts::NAMES,
    &hosts::ADMIN,
    &hosts::BTRFS,
    &hosts::FALLOCATE,
    &hosts::MOUNTPOINT,
    &hosts::UNIT,
    &boot::FSTAB,
    &boot::DISKS,
    &hosts::MAINTENANCE,
    &hosts::DISKS,
    &hosts::DATABASE,
    &hosts::PROCESS_GROUP,
    &doctor::HOST,
    &doctor::CLUSTER,
    &doctor::PROGRESS,
    &operate::NAMES,
    &operate::BASICS,
    &operate::OPTIONS,
    &damage::SINGLE,
    &links::SHORT,
    &recovery::ONE_SURVIVOR,
    &scrub::SCRUB,
    &format::OLD,
    &format::RELEASED,
    &fixture::RELEASED_VOLUMES,
    &fixture::RELEASED_BACKUPS,
    &fixture::RELEASED_POOLS,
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
    &hosts::ROLLING,
    &hosts::COLD,
    &keeper::IDLE,
    &disk_cache::LARGE,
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
    &closed::DOCKER,
    &closed::PACKAGES,
    &closed::MANIFEST,
    &closed::CHART,
    &suites::FSX,
    &suites::APPS,
    &sharing::LIMITS,
    &sharing::TREE,
    &powercut::MOVE,
    &exclusive::MARIADB,
    &exclusive::VALKEY,
    &exclusive::ETCD,
    &database_volumes::ALL_OUTAGES,
    &database_volumes::DOCKER,
    &docker::FAULTS,
    &docker::LATE,
    &docker::DISKS,
    &docker::SWARM,
    &docker::MANAGERS,
    &boot::UNITS,
    &systemd::HOSTS,
    &docker_volumes::EXCLUSIVE,
    &docker_volumes::FILL_FAULTS,
    &docker_volumes::FAILOVER,
    &docker_volumes::DEFAULTS,
    &docker_volumes::MIRRORS,
    &operate::HOSTS,
    &operate::ROTATION,
    &operate::RECOVERY,
    &kubernetes::CLAIMS,
    &kubernetes::FAULTS,
    &kubernetes::SHARING,
    &kubernetes::POSTGRES,
    &kubernetes::EXTERNAL,
    &kubernetes::RECOVERY,
    &kubernetes::BACKUP,
    &kubernetes::SOURCES,
    &kubernetes::RESTORE,
    &kubernetes::DRAIN,
    &kubernetes::MANAGED,
    &kubernetes::HOSTS,
    &kubernetes::MANUAL,
    &helm::CHART,
    &helm::APPLY,
    &helm::ADOPT,
    &helm::KUSTOMIZE,
    &elastic::SMALL,
    &controller::LARGE,
    &outage::QUORUM_LONG,
    &kernel::HOST_SYNC_LIMITS,
    &outage::BOUNDS,
    &elastic::LARGE,
    &scale::REGIONS,
    &scale::MILLION,
    &many_nodes::RESTART_AND_SHRINK,
    &real_data::REPLACE_AND_RESTORE,
    &maintenance_memory::PEAKS,
    &memory::BUDGET,
    &mirrors::LARGE,
    &mirrors::S3_CLEANUP,
    &mirrors::BENCHMARK,
    &encryption::CONVERSION,
    &notifications::PROGRAMS,
    &policies::OBSTACLES,
    &policies::COPY_ONLY,
    &policies::CHURN,
    &policies::COPY_KILLS,
    &policies::COPY_OUTAGE,
    &backups::FAULTS,
    &backups::RECOVERY,
    &backups::OBSTACLES,
    &backups::SCHEDULE,
    &backups::POSTGRES,
    &backups::BENCHMARK,
    &links::SLOW_NEAR,
    &links::SLOW_FAR,
    &links::FAST_NEAR,
    &links::FAST_FAR,
    &vpn::THREE,
    &vpn::FIVE,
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
        &closed::UPGRADE,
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
