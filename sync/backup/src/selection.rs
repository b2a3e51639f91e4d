//! Chooses the records that a restore sends: some subtrees, without what an earlier attempt has stored.

use bytes::Bytes;
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_threads::parallel::Stream;
use polyfs_transfer::EntryPath;

use crate::error::{Error, Result};
use crate::format::Record;

/// Whether `path` is `dir` or lies below it.
pub(crate) fn is_within(path: &[u8], dir: &[u8]) -> bool {
    dir.is_empty() || matches!(path.strip_prefix(dir), Some([] | [b'/', ..]))
}

/// Some subtrees, and the directories above them.
pub(crate) struct Selection {
    tops: Vec<EntryPath>,
    /// For each file whose first name lies outside: the first of its names inside.
    moved: SortedMap<Bytes, Bytes>,
    /// Whether any of `tops` is a directory.
    pub(crate) has_directory: bool,
    /// Whether a lost segment may have held a selected name.
    pub(crate) may_lack_names: bool,
}

impl Selection {
    pub(crate) fn all() -> Self {
        Self {
            tops: vec![EntryPath::default()],
            moved: SortedMap::new(),
            has_directory: true,
            may_lack_names: true,
        }
    }

    /// Fails if the tree certainly lacks one of the paths.
    pub(crate) fn new(tops: &[EntryPath], records: Stream<'_, Result<Record>>) -> Result<Self> {
        let (mut moved, mut absent) = (SortedMap::new(), SortedSet::from_iter(tops));
        let is_inside = |path: &[u8]| tops.iter().any(|it| is_within(path, it.as_bytes()));
        let (mut has_directory, mut has_gap, mut may_lack_names) = (false, false, false);
        // The records of a subtree are adjacent, so only a gap beside one of them can have held others.
        let (mut follows_subtree, mut follows_gap) = (false, false);
        for record in records {
            let record = match record {
                Err(error) if error.is_damage() => {
                    may_lack_names |= follows_subtree;
                    (has_gap, follows_gap) = (true, true);
                    continue;
                }
                record => record?,
            };
            let Some(path) = record.path() else { continue };
            follows_subtree = false;
            for top in tops.iter().filter(|it| is_within(path, it.as_bytes())) {
                absent.remove(top);
                follows_subtree |= record.is_directory() || path[..] != *top.as_bytes();
            }
            has_directory |= follows_subtree;
            may_lack_names |= std::mem::take(&mut follows_gap) && follows_subtree;
            if let Record::HardLink { path, target } = record
                && is_inside(&path)
                && !is_inside(&target)
            {
                may_lack_names |= has_gap;
                moved.entry(target).or_insert(path);
            }
        }
        match absent.pop_first() {
            Some(top) if !has_gap => Err(Error::NoSuchPath(top.clone())),
            absent => Ok(Self {
                tops: tops.to_vec(),
                moved,
                has_directory,
                may_lack_names: may_lack_names || absent.is_some(),
            }),
        }
    }

    /// Whether `path` is a directory on the way to a subtree, and not part of one.
    pub(crate) fn is_ancestor(&self, path: &[u8]) -> bool {
        let tops = || self.tops.iter().map(EntryPath::as_bytes);
        tops().any(|top| is_within(top, path)) && !tops().any(|top| is_within(path, top))
    }

    /// A name as it is restored; `None` if it is not.
    fn select(&self, record: Record) -> Option<Record> {
        let mut tops = self.tops.iter().map(EntryPath::as_bytes);
        match record {
            Record::Entry(mut entry) => {
                if !tops.any(|top| is_within(&entry.path, top) || is_within(top, &entry.path)) {
                    entry.path = self.moved.get(&entry.path)?.clone();
                }
                Some(Record::Entry(entry))
            }
            Record::HardLink { path, target } => {
                let target = self.moved.get(&target).cloned().unwrap_or(target);
                (tops.any(|top| is_within(&path, top)) && target != path)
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
                Err(error) => {
                    // The chunks after a gap belong to an unknown file.
                    let is_relevant = std::mem::take(&mut takes_chunks) || self.may_lack_names;
                    return (is_relevant || !error.is_damage()).then_some(Err(error));
                }
            };
            takes_chunks = false;
            let record = self.select(record)?;
            position += 1;
            takes_chunks = position > stored;
            (takes_chunks || record.is_directory()).then_some(Ok((position, record)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_directory_above_a_subtree_is_an_ancestor() {
        let mut selection = Selection::all();
        assert!(!selection.is_ancestor(b""));
        selection.tops = vec![EntryPath::parse(b"var/lib/app").unwrap()];
        let paths = [
            "",
            "var",
            "var/lib",
            "var/li",
            "var/lib/app",
            "var/lib/app/x",
        ];
        let found = paths.map(|path| selection.is_ancestor(path.as_bytes()));
        assert_eq!(found, [true, true, true, false, false, false]);
    }
}
