//! Wrappers of a region's state, which add edits to it or observe them. They know no record's meaning.
#![no_std]
#![warn(missing_docs)]

extern crate alloc;

mod layers;
mod observed;
mod patch;

pub use self::layers::{Layer, Overlay};
pub use self::observed::Observed;
pub use self::patch::Patch;
