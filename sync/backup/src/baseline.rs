//! What a repository already holds of a volume: its newest backup, and the work of unfinished ones.

use std::cmp::Reverse;

use polyfs_collections::{CompactSort as _, SortedMap};
use polyfs_schema::request::ChunkName;
use polyfs_schema::snapshot::VolumeEra;
use polyfs_threads::parallel;

use crate::error::{Error, Result};
use crate::format::{Blob, ChunkRecord, Journal, Manifest, Pack, PackId, Record, SnapshotId};
use crate::packs::PackReader;
use crate::repository::{ManifestName, Repository, dir};
use crate::store::THREADS;
use crate::table::{Table, key_of};

/// A pack is given up once the newest backup uses less than one part in so many. Its live data is then read and stored
/// again, and the pack goes with the older backups. So no manifest ever has to be rewritten.
const SPARSE_RATIO: u64 = 3;
const SPARSE_PACK_BYTES_MIN: u64 = 64 << 10;
/// The most snapshots of unfinished backups that are worth keeping.
const UNFINISHED_SNAPSHOTS_MAX: usize = 8;

/// The starting point of a new backup.
pub struct Baseline {
    pub(crate) series: String,
    /// That of the newest manifest.
    pub(crate) sequence: u64,
    /// The packs that the new backup may refer to.
    pub(crate) packs: SortedMap<PackId, Pack>,
    /// Each stored blob, by its digest.
    pub(crate) blobs: Table,
    pub(crate) chunks: KnownChunks,
    /// The paths of the journals, which the new backup supersedes.
    pub(crate) journals: Vec<String>,
    /// The snapshots that `chunks` refers to, each with the number of its journals.
    snapshots: SortedMap<VolumeEra, usize>,
}

/// The stored content of chunks, each at a snapshot that still exists.
pub(crate) struct KnownChunks(Table);

impl KnownChunks {
    pub(crate) fn get(&self, name: &ChunkName) -> Result<Option<(VolumeEra, ChunkRecord)>> {
        self.0.get(&key_of(name))
    }

    /// Keeps the later of two states.
    fn insert(&mut self, backup: VolumeEra, record: &ChunkRecord) -> Result<()> {
        let Some(source) = record.source else {
            return Ok(());
        };
        let name = ChunkName {
            ino: source.ino,
            version: source.version,
            number: record.number,
        };
        let at = source.origin.unwrap_or(backup);
        match self.get(&name)? {
            Some((known, _)) if known > at => Ok(()),
            _ => self.0.insert(&key_of(&name), &(at, record)),
        }
    }
}

impl Baseline {
    /// Loads a volume's baseline. `snapshots` are those of the volume that exist and that the cluster can compare with. Data
    /// from any other is read again, although not sent again. Damage only makes the baseline smaller.
    pub fn load(repository: &Repository, volume: &str, snapshots: &[SnapshotId]) -> Result<Self> {
        let series = repository.series(volume);
        let mut names = repository.manifest_names()?;
        names.retain(|it| it.series == series);
        let prefix = format!("{}/{series}-", dir::JOURNALS);
        let journals = repository.files(dir::JOURNALS)?.into_iter().map(|it| it.0);
        let mut baseline = Self {
            sequence: names.first().map_or(0, |it| it.sequence.0),
            series,
            packs: SortedMap::new(),
            blobs: Table::new(),
            chunks: KnownChunks(Table::new()),
            journals: journals.filter(|it| it.starts_with(&prefix)).collect(),
            snapshots: SortedMap::new(),
        };
        let comparable = |id: SnapshotId| snapshots.contains(&id).then_some(id.era);
        if let Some(manifest) = newest_intact(repository, &names)? {
            let snapshot = comparable(manifest.summary.snapshot);
            baseline.add_backup(repository, manifest, snapshot)?;
        }
        let paths = baseline.journals.clone();
        let read = |path: String| repository.read::<Journal>(&path);
        parallel::map_stream(THREADS, &mut paths.into_iter(), &read, |journals| {
            for journal in journals {
                if let Some(journal) = unless_damaged(journal)?.flatten() {
                    baseline.add_journal(&journal, comparable(journal.snapshot))?;
                }
            }
            Ok::<_, Error>(())
        })?;
        if !baseline.packs.is_empty() {
            let (excluded, sizes) = (repository.excluded_packs()?, repository.pack_sizes()?);
            baseline.packs.retain(|id, pack| {
                sizes.get(id) == Some(&pack.file_bytes) && !excluded.contains(id)
            });
        }
        Ok(baseline)
    }

    /// Whether the repository has a finished backup of the volume.
    #[must_use]
    pub const fn has_backup(&self) -> bool {
        self.sequence > 0
    }

    /// The snapshots whose removal would make the next backup read more.
    #[must_use]
    pub fn useful_snapshots(&self) -> Vec<VolumeEra> {
        let mut all = Vec::from_iter(&self.snapshots);
        all.compact_sort_by_key(|(_, journals)| Reverse(**journals));
        all.truncate(1 + UNFINISHED_SNAPSHOTS_MAX);
        all.into_iter().map(|(id, _)| *id).collect()
    }

    fn add_backup(
        &mut self,
        repository: &Repository,
        manifest: Manifest,
        snapshot: Option<VolumeEra>,
    ) -> Result<()> {
        let is_dense = |it: &Pack| {
            it.file_bytes < SPARSE_PACK_BYTES_MIN
                || it.used_bytes.saturating_mul(SPARSE_RATIO) >= it.file_bytes
        };
        let dense = manifest.packs.into_iter().filter(is_dense);
        self.packs.extend(dense.map(|it| (it.id, it)));
        self.snapshots.extend(snapshot.map(|it| (it, usize::MAX)));
        self.add_blobs(&mut manifest.segments.iter())?;
        let reader = PackReader::new(repository);
        reader.with_records(&manifest.segments, |records| {
            for record in records {
                if let Some(Record::Chunk(chunk)) = unless_damaged(record)? {
                    self.add_chunk(&chunk, snapshot)?;
                }
            }
            Ok::<_, Error>(())
        })?;
        for pack in reader.bad_packs() {
            tracing::warn!(
                path = pack.path(),
                "the last backup is damaged; storing that part again"
            );
            self.packs.remove(&pack);
        }
        Ok(())
    }

    fn add_journal(&mut self, journal: &Journal, snapshot: Option<VolumeEra>) -> Result<()> {
        self.packs.insert(journal.pack.id, journal.pack);
        if let Some(snapshot) = snapshot {
            let count = self.snapshots.entry(snapshot).or_default();
            *count = count.saturating_add(1);
        }
        let mut chunks = journal.chunks.iter();
        chunks.try_for_each(|chunk| self.add_chunk(chunk, snapshot))
    }

    fn add_chunk(&mut self, chunk: &ChunkRecord, snapshot: Option<VolumeEra>) -> Result<()> {
        self.add_blobs(&mut chunk.blobs())?;
        snapshot.map_or(Ok(()), |it| self.chunks.insert(it, chunk))
    }

    fn add_blobs(&mut self, blobs: &mut dyn Iterator<Item = &Blob>) -> Result<()> {
        for blob in blobs {
            self.blobs.insert(&blob.digest, blob)?;
        }
        Ok(())
    }
}

fn newest_intact(repository: &Repository, names: &[ManifestName]) -> Result<Option<Manifest>> {
    for name in names {
        if let Some(manifest) = unless_damaged(repository.manifest(name))?.flatten() {
            return Ok(Some(manifest));
        }
    }
    Ok(None)
}

fn unless_damaged<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is_damage() => {
            tracing::warn!(%error, "ignoring a damaged file of the repository");
            Ok(None)
        }
        result => result.map(Some),
    }
}
