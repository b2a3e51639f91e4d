//! Where a payload lies in a data file: the pointer that log records and page maps carry.
//!
//! Owns the type alone. Deliberately knows neither who allocates extents nor who reads them.

pub use polyfs_schema::extents::ExtentRef;
