//! Finds the files of a backup that bad packs cost.

use bytes::Bytes;
use polyfs_briefcase::Cipher;
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_transfer::EntryPath;

use crate::error::{Error, Result};
use crate::format::{Blob, Manifest, Pack, PackId, Record};
use crate::packs::PackReader;
use crate::repository::Repository;

const PATHS_MAX: usize = 10_000;

/// What a restore of one backup would lack.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Impact {
    /// The number of files that have lost data.
    pub files: usize,
    /// The first 10,000 of their paths, sorted.
    pub paths: Vec<EntryPath>,
    /// Whether a part of the file list is lost too.
    pub lacks_names: bool,
}

pub(crate) struct Assessor<'a> {
    reader: PackReader<'a>,
    bad_packs: &'a SortedMap<PackId, Pack>,
    /// Whether each range of a bad pack's file is lost. Small blobs share a range.
    ranges: SortedMap<(PackId, u64, u64), bool>,
    /// The places of the segments of backups without a loss.
    intact_segments: SortedSet<(PackId, u32)>,
}

impl<'a> Assessor<'a> {
    pub(crate) fn new(repository: &'a Repository, bad_packs: &'a SortedMap<PackId, Pack>) -> Self {
        Self {
            reader: PackReader::new(repository),
            bad_packs,
            ranges: SortedMap::new(),
            intact_segments: SortedSet::new(),
        }
    }

    /// Fails with `DamagedManifest` if the tree refers to a pack that the manifest does not list.
    pub(crate) fn assess(&mut self, manifest: &Manifest) -> Result<Impact> {
        let (mut segments, place) = (manifest.segments.clone(), |it: &Blob| (it.pack, it.offset));
        if !manifest
            .packs
            .iter()
            .any(|it| self.bad_packs.contains_key(&it.id))
        {
            segments.retain(|it| !self.intact_segments.contains(&place(it)));
        }
        let mut is_lost = |blob: &Blob| -> Result<bool> {
            let listed = manifest.packs.binary_search_by_key(&blob.pack, |it| it.id);
            listed.map_err(|_| Error::DamagedManifest(manifest.summary.id.clone()))?;
            if !self.bad_packs.contains_key(&blob.pack) {
                return Ok(false);
            }
            let range = Cipher::ciphertext_range(&blob.range());
            let key = (blob.pack, range.start, range.end);
            if let Some(known) = self.ranges.get(&key) {
                return Ok(*known);
            }
            let is_lost = self.reader.read_each(&[*blob])?[0].is_err();
            self.ranges.insert(key, is_lost);
            Ok(is_lost)
        };
        let (mut lost, mut lacks_names) = (SortedSet::<Bytes>::new(), false);
        self.reader.with_records(&segments, |records| {
            let mut file = None;
            for record in records {
                match record {
                    Ok(Record::Entry(entry)) => file = Some(entry.path),
                    Ok(Record::HardLink { path, target }) if lost.contains(&target) => {
                        lost.insert(path);
                    }
                    Ok(Record::HardLink { .. }) => {}
                    Ok(Record::Chunk(chunk)) => {
                        for blob in chunk.blobs() {
                            if is_lost(blob)? {
                                lost.extend(file.take());
                            }
                        }
                    }
                    Err(error) if error.is_damage() => (file, lacks_names) = (None, true),
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        })?;
        if lost.is_empty() && !lacks_names {
            self.intact_segments.extend(segments.iter().map(place));
        }
        let paths = lost.iter().filter_map(|it| EntryPath::parse(it).ok());
        Ok(Impact {
            files: lost.len(),
            paths: paths.take(PATHS_MAX).collect(),
            lacks_names,
        })
    }
}
