//! The change feed: the paths of a volume that changed, on any machine. See `docs/design/snapshots.md#change-feed`.
#![no_std]
#![warn(missing_docs)]
#![warn(clippy::wildcard_enum_match_arm)]

extern crate alloc;

mod consumer;
mod cursor;
mod event;
mod index;
pub mod notices;

pub use self::consumer::{Batch, Consumer, Rescan};
pub use self::cursor::{Cursor, CursorError};
pub use self::event::{Event, EventKind};
