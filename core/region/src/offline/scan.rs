//! Reads a range of records page by page, since a region may not fit in memory.

use alloc::vec::{IntoIter, Vec};

use polyfs_schema::kv::{KvError, KvRead, Pair};
use polyfs_schema::place::Places;
use polyfs_schema::records::key::{self, Kind};

use crate::snapshot::old_records;

const PAGE: usize = if cfg!(test) { 2 } else { 1024 };

/// A position in the records of one kind. It does not borrow the state, so the caller may change the records behind it.
pub struct Scan {
    /// `None` after the last page.
    from: Option<Vec<u8>>,
    to: Vec<u8>,
    page: IntoIter<Pair>,
}

impl Scan {
    /// Starts at the first record.
    #[must_use]
    pub fn of(kind: Kind, places: Places) -> Self {
        Self::between(key::kind_in(kind, places))
    }

    /// Starts at the first version that snapshots keep of such records.
    pub(super) fn of_old(kind: Kind, places: Places) -> Self {
        let (from, to) = key::kind_in(kind, places);
        Self::between((old_records::bound(&from), old_records::bound(&to)))
    }

    fn between((from, to): (Vec<u8>, Vec<u8>)) -> Self {
        Self {
            from: Some(from),
            to,
            page: IntoIter::default(),
        }
    }

    /// The next record.
    ///
    /// # Errors
    /// If the state cannot be accessed or is corrupt.
    pub fn next(&mut self, state: &dyn KvRead) -> Result<Option<Pair>, KvError> {
        if self.page.as_slice().is_empty()
            && let Some(from) = self.from.take()
        {
            let page = state.scan(&from, &self.to, PAGE)?;
            self.from = page.get(PAGE - 1).map(|(key, _)| [&key[..], &[0]].concat());
            self.page = page.into_iter();
        }
        Ok(self.page.next())
    }
}
