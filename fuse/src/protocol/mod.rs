//! The kernel's types, error numbers and capabilities.

pub(crate) mod capabilities;
pub(crate) mod convert;
pub(crate) mod errno;
