//! The FUSE adapter: turns the kernel's requests into calls of a client, and their outcomes into replies (P11).
//!
//! It knows no region or network. Each layer imports only those below it.
//!
//! | layer | responsibility |
//! |---|---|
//! | `worker`, `briefcase`, `session` | starting and ending a mount |
//! | `sync_device` | the loop device that passes sync(2) on |
//! | `adapter`, `readers` | receiving requests |
//! | `handlers`, `context` | a request from its arrival to its reply |
//! | `events` | inotify events for other mounts' changes |
//! | `locking` | file locks |
//! | `caches` | what the kernel may cache; drives the state machines of `core` |
//! | `notify` | notifications to the kernel |
//! | `calls` | running calls, with signals and the crash rule |
//! | `trace` | reporting calls to `polyfs trace` and the log |
//! | `saved`, `process`, `mount`, `protocol` | a worker's saved state; callers; mount points; the kernel's types |

mod adapter;
mod briefcase;
mod caches;
mod calls;
mod context;
mod events;
mod handlers;
mod locking;
mod mount;
mod notify;
mod process;
mod protocol;
mod readers;
mod saved;
mod session;
mod sync_device;
pub mod trace;
pub mod worker;

pub use briefcase::BriefcaseMount;
pub use calls::fences::OnFencedProgram;
pub use calls::syncfs::{SyncError, sync, write_back};
pub use mount::abort_on_exit::run_exit_watcher;
pub use mount::flags::MountFlags;
pub use mount::mountpoint::{MountError, check, device, owner, unmount};
pub use mount::table::polyfs_around;
pub use mount::users::mounts_of;
pub use session::{Mounted, Options};
pub use sync_device::SyncDevice;
