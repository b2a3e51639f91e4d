//! What a region keeps for snapshots: eras, old records and old pages. See docs/design/snapshots.md.

pub(crate) mod changed_pages;
pub mod era;
pub mod old_pages;
pub mod old_records;
