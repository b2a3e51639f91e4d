//! The origins of a cloned file's borrowed chunks. They never change, so they outlive leases.

use alloc::vec::Vec;

use polyfs_schema::clone::{Base, Origin};

/// A prefix of a file's bases.
#[derive(Debug, Default)]
pub(in crate::content) struct Bases {
    list: Vec<Base>,
    is_complete: bool,
    pub(in crate::content) is_requested: bool,
}

impl Bases {
    pub(super) const fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// The first chunk of the next page.
    pub(in crate::content) fn end(&self) -> u64 {
        self.list.last().map_or(0, |base| base.end)
    }

    pub(in crate::content) fn extend(&mut self, page: Vec<Base>, is_last: bool) {
        self.list.extend(page);
        self.is_complete = is_last;
    }

    pub(in crate::content) fn origin(&self, chunk: u64) -> Option<Origin> {
        let base = self
            .list
            .get(self.list.partition_point(|base| base.end <= chunk))?;
        (base.first <= chunk).then_some(base.origin)
    }
}
