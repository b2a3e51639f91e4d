//! File locks.

pub(crate) mod conflicts;
pub(crate) mod locks;
pub(crate) mod owners;
