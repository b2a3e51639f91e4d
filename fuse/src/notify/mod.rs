//! Changes to the kernel's caches that the mount starts.

pub(crate) mod barrier;
pub(crate) mod invalidator;
pub(crate) mod notifier;
pub(crate) mod refresh;
