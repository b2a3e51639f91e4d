//! The items that have the released enum of key kinds in their types.

use polyfs_schema::key::Kind;
pub use polyfs_schema::key::is_old_of;
use polyfs_schema::place::Places;

use crate::offline::Scan;

/// The kinds of records that an [`Auditor`](crate::audit::Auditor) needs.
pub const KINDS: &[Kind] = &[
    Kind::Inode,
    Kind::Entry,
    Kind::Fragment,
    Kind::Xattr,
    Kind::Inline,
    Kind::Run,
    Kind::Base,
    Kind::Locks,
    Kind::Blocks,
    Kind::Orphan,
    Kind::Garbage,
    Kind::Intent,
    Kind::Txn,
];
/// The kinds among [`KINDS`] whose values it ignores.
pub const KEYS_ONLY: &[Kind] = &[
    Kind::Xattr,
    Kind::Inline,
    Kind::Locks,
    Kind::Blocks,
    Kind::Orphan,
    Kind::Txn,
];

impl Scan {
    /// Starts at the first record.
    #[deprecated(note = "use `of`")]
    #[must_use]
    pub fn new(kind: Kind, places: Places) -> Self {
        Self::of(kind.into(), places)
    }
}
