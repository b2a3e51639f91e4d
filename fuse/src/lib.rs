//! The FUSE adapter: the kernel's requests become calls of a client, outcomes become replies.
//!
//! Owns everything about FUSE: mounting and unmounting, the table of error numbers, conversions, invalidations of the
//! kernel's caches. The only crate that knows fuser and errno (P11). Deliberately knows no region, lease or network.

mod adapter;
mod calls;
mod convert;
mod errno;
mod known;
mod listings;
mod lockers;
mod locks;
mod mount_table;
mod mountpoint;
mod old_names;
mod probe;
mod requests;
mod session;
mod unshown;
mod users;
mod whereabouts;

pub use mount_table::polyfs_around;
pub use mountpoint::{MountError, check, device, unmount};
pub use session::{Mounted, Options};
pub use users::mounts_of;
