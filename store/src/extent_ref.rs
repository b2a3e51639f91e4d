//! Where a payload lies in a data file: the pointer that log records and page maps carry.
//!
//! The type is defined in the schema crate, because it is part of stored records.

pub use polyfs_schema::extents::ExtentRef;
