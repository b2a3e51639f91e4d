//! Chooses the records that a restore sends: one path's subtree, without what an earlier attempt has stored.

use std::collections::BTreeMap;

use bytes::Bytes;
use polyfs_transfer::EntryPath;

use crate::error::{Error, Result};
use crate::format::{EntryKind, Record};
use crate::parallel::Stream;

/// Whether `path` is `dir` or lies below it.
fn is_within(path: &[u8], dir: &[u8]) -> bool {
    dir.is_empty() || matches!(path.strip_prefix(dir), Some([] | [b'/', ..]))
}

/// A subtree, and the directories above it.
#[derive(Default)]
pub(crate) struct Selection {
    top: EntryPath,
    /// For each file whose first name lies outside: the first of its names inside.
    moved: BTreeMap<Bytes, Bytes>,
}

impl Selection {
    /// Fails if the tree has no such path.
    pub(crate) fn new(top: EntryPath, records: Stream<'_, Result<Record>>) -> Result<Self> {
        let (mut moved, mut exists) = (BTreeMap::new(), false);
        let is_inside = |path: &[u8]| is_within(path, top.as_bytes());
        for record in records {
            match record? {
                Record::Entry(entry) => exists |= is_inside(&entry.path),
                Record::HardLink { path, target } if is_inside(&path) => {
                    exists = true;
                    if !is_inside(&target) {
                        moved.entry(target).or_insert(path);
                    }
                }
                Record::HardLink { .. } | Record::Chunk(_) => {}
            }
        }
        match exists {
            true => Ok(Self { top, moved }),
            false => Err(Error::NoSuchPath(top)),
        }
    }

    /// A name as it is restored; `None` if it is not.
    fn select(&self, record: Record) -> Option<Record> {
        let top = self.top.as_bytes();
        match record {
            Record::Entry(mut entry) => {
                if !is_within(&entry.path, top) && !is_within(top, &entry.path) {
                    entry.path = self.moved.get(&entry.path)?.clone();
                }
                Some(Record::Entry(entry))
            }
            Record::HardLink { path, target } => {
                let target = self.moved.get(&target).cloned().unwrap_or(target);
                (is_within(&path, top) && target != path)
                    .then_some(Record::HardLink { path, target })
            }
            chunk @ Record::Chunk(_) => Some(chunk),
        }
    }

    /// The selected records, each with the number of selected names up to it. Of the first `stored` names, only the
    /// directories are included.
    pub(crate) fn filter<'a>(
        &'a self,
        records: Stream<'a, Result<Record>>,
        stored: u64,
    ) -> impl Iterator<Item = Result<(u64, Record)>> + Send + 'a {
        let (mut position, mut takes_chunks) = (0, false);
        records.filter_map(move |record| {
            let record = match record {
                Ok(chunk @ Record::Chunk(_)) => {
                    return takes_chunks.then_some(Ok((position, chunk)));
                }
                Ok(record) => record,
                Err(error) => return Some(Err(error)),
            };
            takes_chunks = false;
            let record = self.select(record)?;
            position += 1;
            takes_chunks = position > stored;
            let is_directory =
                matches!(&record, Record::Entry(it) if it.kind == EntryKind::Directory);
            (takes_chunks || is_directory).then_some(Ok((position, record)))
        })
    }
}
