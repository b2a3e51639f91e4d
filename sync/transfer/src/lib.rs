//! Copies a whole file tree, with all its metadata, between volumes, local directories and tar streams.
//!
//! A [`Source`] sends a stream of [`Entry`] values to a [`Sink`], and [`copy`] connects any two. All calls block. The
//! constructors return trait objects, so the data path is compiled in this crate.
#![warn(missing_docs)]

pub mod directory;
mod entry;
mod error;
mod extract;
mod pool;
mod portable;
mod problems;
mod recording;
mod resume;
pub mod snapshot;
mod stream;
pub mod tar;
#[cfg(test)]
mod tests;
mod tolerant;
pub mod volume;
mod walk;

pub use entry::{Device, Entry, EntryPath, Kind, Layout, Metadata, PathError};
pub use error::Error;
pub use portable::linux_attributes_only;
pub use problems::{Loss, Problem, Problems};
pub use resume::Resumable;
pub use stream::{Sink, Source, Totals, copy, measure};
pub use tolerant::Tolerant;
