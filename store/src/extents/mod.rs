//! File data: extents in preallocated data files, and the page maps that say which bytes of a chunk lie where (P10).
//!
//! ```text
//!   log append ──write_extent──▶ DataFiles ◀──fresh 4 KiB pages── ChunkPages ◀── apply
//!                                   │  Allocator: free, mapped, pinned, retired      │
//!                                   │  FreshBlocks: in memory until a checkpoint     │
//!                                data-0000 ...                              page maps (pending, in redb)
//! ```
//! Data is never overwritten in place. An extent is synced before anything durable points to it (rule 1), and space is
//! reused only when nothing can refer to it any more (rule 3). Page maps are loaded and stored through [`PageMaps`], so
//! this module is independent of redb.

mod allocator;
mod checksum;
mod chunk;
mod data_file;
mod files;
mod free_space;
mod fresh;
mod log_pins;
mod open_files;
mod page_crcs;
mod page_map;
mod pin;
mod run;
mod segments;

pub use chunk::{ChunkPages, PageMaps, PageMapsMut};
pub use files::{DataConfig, DataFiles, ExtentsSynced, Usage, Written};
pub use log_pins::LogPins;
pub use page_map::{PAGES_PER_CHUNK, PageMap, Piece, page_checksum};
pub use pin::Pin;
pub use run::BlockRun;

pub(crate) use allocator::Changes;
pub(crate) use checksum::Crc;
pub(crate) use chunk::CachePolicy;
pub(crate) use pin::ReadGuard;
pub(crate) use segments::SegmentUpdate;

#[cfg(test)]
mod tests;
