//! The FUSE adapter: the kernel's requests become calls of a client, outcomes become replies.
//!
//! Owns everything about FUSE: mounting and unmounting, the table of error numbers, conversions, invalidations of the
//! kernel's caches. The only crate that knows fuser and errno (P11). Deliberately knows no region, lease or network.

mod abort_on_exit;
mod activity;
mod adapter;
mod allocate;
mod attributes;
mod briefcase;
mod cached_listings;
mod cached_names;
mod caller;
mod capabilities;
mod context;
mod convert;
mod copy;
mod directories;
mod directory_cache;
mod errno;
mod export;
mod invalidator;
mod known;
mod listings;
mod lock_conflicts;
mod lockers;
mod locks;
mod lookup;
mod mount_flags;
mod mount_table;
mod mountpoint;
mod names;
mod notifier;
mod old_names;
mod opens;
mod page_cache;
mod preempted;
mod privileges;
mod probe;
mod proc_files;
mod readers;
mod reads;
mod refresh;
mod requests;
mod session;
mod signals;
mod space;
mod syncfs;
mod unshown;
mod users;
mod whereabouts;
pub mod worker;
mod writes;
mod xattrs;

pub use abort_on_exit::run_exit_watcher;
pub use briefcase::BriefcaseMount;
pub use mount_flags::MountFlags;
pub use mount_table::polyfs_around;
pub use mountpoint::{MountError, check, device, owner, unmount};
pub use session::{Mounted, Options};
pub use syncfs::{SyncError, sync, write_back};
pub use users::mounts_of;
