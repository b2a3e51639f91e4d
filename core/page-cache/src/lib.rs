//! Tracks what the kernel may hold of each regular file, and keeps that coherent (docs/design/caching.md#page-cache).
//!
//! The FUSE adapter reports every request that involves a file's size or pages as an [`Event`]. The resulting [`Action`]s say
//! when the request may proceed, and which notifications the kernel needs first. Five rules hold while a file is open:
//!
//! 1. Attribute replies do not change the kernel's size, because the kernel may ignore them. The mount changes it explicitly.
//! 2. Stale pages are dropped before the size grows over them, and before the write that made them stale returns.
//! 3. Until then, their write-back omits the stale bytes.
//! 4. No page is cached when a lease is returned.
//! 5. A lease is not returned between the requests of one append.
//!
//! `inode/rules.rs` asserts them, and states their exceptions.
#![no_std]
#![warn(missing_docs)]

extern crate alloc;

mod accesses;
mod appends;
mod inode;
mod inode_lock;
mod mask;
mod pages;
mod port;
mod purge;
mod ranges;
mod rollback;
mod size;
mod stale;
mod table;
mod waiter;
mod watch;

pub use self::port::{
    Access, Action, Caller, Config, Content, Event, JobId, OpenMode, Outcome, Permit, Report,
    RequestId, Rollback,
};
pub use self::table::PageCache;
