//! One module for each group of requests.

pub(crate) mod allocate;
pub(crate) mod attributes;
pub(crate) mod copy;
pub(crate) mod directories;
pub(crate) mod export;
pub(crate) mod fill;
pub(crate) mod ioctls;
pub(crate) mod lookup;
pub(crate) mod names;
pub(crate) mod opens;
pub(crate) mod reads;
pub(crate) mod replays;
pub(crate) mod root_attr;
pub(crate) mod snapshots;
pub(crate) mod space;
pub(crate) mod writes;
pub(crate) mod xattrs;
