//! Lists the names in a backup.

use bytes::Bytes;
use polyfs_collections::{CompactSort as _, SortedMap};
use polyfs_threads::parallel::Stream;
use polyfs_transfer::{Entry, EntryPath, Kind};

use crate::error::{Error, Result};
use crate::format::{Record, Summary};
use crate::packs::PackReader;
use crate::repository::Repository;
use crate::restore::to_entry;
use crate::selection::is_within;

/// The result of [`browse`].
#[derive(Debug)]
pub struct Contents {
    /// The chosen backup.
    pub summary: Summary,
    /// Sorted by path. Files have their sizes but no extents, and a hard link appears as what it links to.
    pub entries: Vec<Entry>,
    /// Why entries may be missing.
    pub damage: Option<Error>,
}

/// Lists a directory's entries, or one file. The backup is chosen as by [`Restore::prepare`](crate::Restore::prepare).
pub fn browse(
    repository: &Repository,
    id: Option<&str>,
    volume: Option<&str>,
    path: &EntryPath,
    is_recursive: bool,
) -> Result<Contents> {
    let (manifest, packs) = (repository.select(id, volume)?, PackReader::new(repository));
    let mut contents = Contents {
        summary: manifest.summary,
        entries: Vec::new(),
        damage: None,
    };
    packs.with_records(&manifest.segments, |it| {
        contents.collect(it, path, is_recursive)
    })?;
    let mut links: SortedMap<Bytes, Vec<usize>> = SortedMap::new();
    for (index, entry) in contents.entries.iter().enumerate() {
        if let Kind::HardLink(target) = &entry.kind {
            let target = Bytes::copy_from_slice(target.as_bytes());
            links.entry(target).or_default().push(index);
        }
    }
    if !links.is_empty() {
        packs.with_records(&manifest.segments, |it| contents.resolve(it, links))?;
    }
    contents.entries.compact_sort_by(|a, b| a.path.cmp(&b.path));
    Ok(contents)
}

impl Contents {
    /// The next readable record.
    fn read(&mut self, records: Stream<'_, Result<Record>>) -> Result<Option<Record>> {
        loop {
            match records.next() {
                Some(Err(error)) if error.is_damage() => self.damage = Some(error),
                record => return record.transpose(),
            }
        }
    }

    fn entry(&self, record: Record) -> Result<Entry> {
        to_entry(record, Vec::new()).ok_or_else(|| Error::DamagedManifest(self.summary.id.clone()))
    }

    fn collect(
        &mut self,
        records: Stream<'_, Result<Record>>,
        top: &EntryPath,
        is_recursive: bool,
    ) -> Result<()> {
        let mut exists = false;
        while let Some(record) = self.read(records)? {
            let Some(path) = record.path() else { continue };
            match is_within(path, top.as_bytes()) {
                true => exists = true,
                // The records of a subtree are adjacent.
                false if exists => break,
                false => continue,
            }
            let is_listed = match &path[top.as_bytes().len()..] {
                [] => !record.is_directory(),
                [_, rest @ ..] => is_recursive || !rest.contains(&b'/'),
            };
            if is_listed {
                self.entries.push(self.entry(record)?);
            }
        }
        match exists {
            true => Ok(()),
            false => Err(self.damage.take().unwrap_or(Error::NoSuchPath(top.clone()))),
        }
    }

    /// `links` has the indexes of the entries that link to each path.
    fn resolve(
        &mut self,
        records: Stream<'_, Result<Record>>,
        mut links: SortedMap<Bytes, Vec<usize>>,
    ) -> Result<()> {
        while !links.is_empty()
            && let Some(record) = self.read(records)?
        {
            if let Some(indexes) = record.path().and_then(|it| links.remove(it)) {
                let target = self.entry(record)?;
                for index in indexes {
                    let link = &mut self.entries[index];
                    (link.kind, link.metadata) = (target.kind.clone(), target.metadata.clone());
                }
            }
        }
        Ok(())
    }
}
