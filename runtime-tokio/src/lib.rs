//! The production runtime: clocks, randomness, TCP, files and the threads that wait for disks.
//!
//! Owns everything that only an operating system can give, and the only host error numbers outside the FUSE adapter.
//! Deliberately knows nothing of what a node does with it. It is the one crate beside fuse where `unsafe` is allowed,
//! each use with its reason: `libc` calls that the standard library lacks.
#![warn(missing_docs)]

mod allocator;
mod bulk;
mod clock;
pub mod database_dir;
mod dial;
mod disk;
mod disk_cache;
mod disk_kind;
mod errno;
mod executor;
mod filesystem;
mod headroom;
mod heap;
mod heap_report;
mod lanes;
mod local;
mod lock;
mod machine_id;
mod memory_limit;
mod nameservers;
mod net;
mod nocow;
mod pace;
mod read_only;
mod resolver;
mod runtime;
mod sockets;
mod tcp;
mod timer_coalescing;
mod tls;
mod write_pacer;

pub use allocator::Allocator;
pub use disk::{FileDisk, TokioDir};
pub use disk_cache::{CacheDirectory, CacheStats, DiskCache};
pub use disk_kind::disk_kind;
pub use executor::{Executor, executor};
pub use filesystem::filesystem_flaws;
pub use headroom::Headroom;
pub use heap::{fit_heap, prepare_heap};
pub use lock::{Lock, LockError, lock_data_dir, lock_data_dir_shared, lock_file};
pub use memory_limit::{cgroup_memory_bytes, machine_memory_bytes};
pub use net::{SocketListener, SocketNet, SocketReceiver, SocketSender};
pub use polyfs_store::encryption::Key as DiskKey;
pub use read_only::{ReadOnlyDir, ReadOnlyFile};
pub use resolver::{avoidable_delays, wait_for_lookups};
pub use runtime::TokioRuntime;
pub use tls::{
    Credentials, CredentialsError, KnownPeers, PlaintextPeers, Token, load_disk_keys, new_secret,
    parse_disk_keys, random_disk_key,
};
