//! What the kernel may cache: sizes, pages, names and listings.

pub(crate) mod cached_listings;
pub(crate) mod cached_names;
pub(crate) mod dentries;
pub(crate) mod directory_cache;
pub(crate) mod inode_set;
pub(crate) mod listings;
pub(crate) mod old_names;
pub(crate) mod page_cache;
pub(crate) mod placeholders;
pub(crate) mod recent_lookups;
