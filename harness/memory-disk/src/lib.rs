//! A disk in memory: files and names that outlive a machine's boots, and what a power cut makes of them.
//!
//! ```text
//! the simulator's Drive ───────────────┐
//! MemoryDir, MemoryDisk (of one boot) ─┴─ Media { files: view + durable + changes between them; names likewise }
//! ```
//! A write changes the *view* at once and is remembered as a *change*; a sync carries a file's changes over to the
//! *durable* image; a power cut keeps an arbitrary part of the changes, each whole, torn at any byte, or not at all,
//! and makes the durable image the view of the next boot. Names behave likewise, and are synced by the directory.
//! A seed decides which failure happens where. A test asks for one through the simulator's `Drive`, or through a
//! [`MemoryDir`] that belongs to no machine.

mod chance;
mod dir;
mod faults;
mod latency;
mod media;
mod moments;
mod pages;
mod power;
mod standalone;

pub use chance::{Chance, Rng};
pub use dir::{Device, MemoryDir, MemoryDisk, PowerLossHook};
pub use faults::{DiskStats, Fails, Faults};
pub use latency::{DiskOperation, Latencies, Usage};
pub use media::Media;
pub use moments::{Image, Moment, Survivors};
