//! The change feed: the paths of a volume that changed, on any machine. See `docs/design/change-feed.md`.

mod consumer;
mod cursor;
mod event;
mod index;

use core::time::Duration;

pub use self::consumer::{Batch, Consumer, Rescan};
pub use self::cursor::{Cursor, CursorError};
pub use self::event::{Event, EventKind};
pub use crate::schema::feed::{
    FeedOp, FeedQuery, FeedQueryKind, FeedReply, Link, LoggedChange, Writer,
};

/// How long a change is kept, and how long a log stays on without a consumer.
pub const RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// The size of one volume's log in one region.
pub const LOG_BYTES_MAX: u64 = 16 << 20;
/// Records in one response.
pub(crate) const PAGE_RECORDS: usize = 4096;
/// A response ends once its records have this size.
pub(crate) const PAGE_BYTES: usize = 128 << 10;
