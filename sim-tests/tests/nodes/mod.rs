//! Scripted tests of whole nodes in the simulator, one module for each subject.
//!
//! [`support`] has their fixtures: machines, three nodes with hand-made groups, and clusters that bootstrap and grow.

mod support;

mod bursts;
mod catch_up;
mod commits;
mod digests;
mod disk_faults;
mod exclusive;
mod failed_syncs;
mod failover;
mod failures;
mod file_data;
mod formats;
mod fsck;
mod full_node;
mod groups;
mod growth;
mod headroom;
mod hibernation;
mod idle_mounts;
mod levels;
mod locality;
mod log;
mod log_space;
mod log_tail;
mod lone_payloads;
mod master_state;
mod memory;
mod missing_files;
mod mount_health;
mod old_pages;
mod outside;
mod pacing;
mod policies;
mod pool_life;
mod reads;
mod recovery;
mod refusals;
mod replica_reads;
mod resumption;
mod rmdir;
mod rollback;
mod sealed_blocks;
mod session_ends;
mod shards;
mod shutdown;
mod snapshot_dir;
mod snapshot_space;
mod sole_replicas;
mod space;
mod stale;
mod torn;
mod versions;
mod votes;
