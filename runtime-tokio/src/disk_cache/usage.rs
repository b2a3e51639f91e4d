//! Space accounting and eviction, shared by all processes that use a cache directory.
//!
//! Entries are spread over buckets by hash, and one locked file counts the bytes in each. Eviction scans only the largest
//! bucket, which approximates LRU without an index.

use std::collections::BinaryHeap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use polyfs_schema::disk_cache::{EntryKey, TABLE_BYTES};

pub(super) const BUCKETS: usize = 64;
/// Bounds the memory of a scan.
const CANDIDATES_MAX: usize = 1 << 16;
/// An eviction frees this fraction of a bucket, to amortize the scan.
const EVICTED_FRACTION: u64 = 16;
/// The file holds one word for each bucket, and their checksum.
const FILE_BYTES: usize = (BUCKETS + 1) * 8;

/// An entry's file name, as a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EntryName(u128);

impl EntryName {
    pub(super) fn of(key: EntryKey) -> Self {
        Self(u128::from_be_bytes(std::array::from_fn(|index| {
            key.0[index]
        })))
    }

    pub(super) fn bucket(self) -> usize {
        usize::from(self.0.to_be_bytes()[0]) % BUCKETS
    }

    pub(super) fn path(self, root: &Path) -> PathBuf {
        bucket_path(root, self.bucket()).join(format!("{:032x}.chunk", self.0))
    }

    /// `None` for a path that the cache would not have created.
    fn parse(root: &Path, path: &Path) -> Option<Self> {
        let name = Self(u128::from_str_radix(path.file_stem()?.to_str()?, 16).ok()?);
        (name.path(root) == path).then_some(name)
    }
}

pub(super) fn bucket_path(root: &Path, bucket: usize) -> PathBuf {
    root.join(format!("{bucket:02x}"))
}

pub(super) fn allocated_bytes(metadata: &Metadata) -> u64 {
    metadata.blocks() * 512
}

/// The counters, locked until this is dropped.
pub(super) struct Usage<'a> {
    root: &'a Path,
    file: File,
    bytes: [u64; BUCKETS],
}

impl<'a> Usage<'a> {
    /// Waits for the lock on `file`. Missing or damaged counters are rebuilt.
    pub(super) fn lock(root: &'a Path, file: File) -> io::Result<Self> {
        file.lock()?;
        let mut stored = [0; FILE_BYTES];
        let is_complete = file.read_exact_at(&mut stored, 0).is_ok();
        let bytes =
            std::array::from_fn(|bucket| u64::from_le_bytes(stored.as_chunks::<8>().0[bucket]));
        let mut usage = Self { root, file, bytes };
        if !is_complete || usage.encode() != stored {
            (0..BUCKETS).try_for_each(|bucket| usage.recount(bucket))?;
        }
        Ok(usage)
    }

    fn encode(&self) -> Vec<u8> {
        let words = self
            .bytes
            .into_iter()
            .chain([!self.bytes.into_iter().fold(0, u64::wrapping_add)]);
        words.flat_map(u64::to_le_bytes).collect()
    }

    pub(super) fn save(&self) -> io::Result<()> {
        self.file.write_all_at(&self.encode(), 0)
    }

    pub(super) fn total(&self) -> u64 {
        self.bytes.into_iter().fold(0, u64::saturating_add)
    }

    pub(super) const fn add(&mut self, bucket: usize, bytes: u64) {
        self.bytes[bucket] = self.bytes[bucket].saturating_add(bytes);
    }

    pub(super) fn recount(&mut self, bucket: usize) -> io::Result<()> {
        self.scan(bucket).map(drop)
    }

    /// Evicts until at most `limit` bytes remain.
    pub(super) fn shrink_to(&mut self, limit: u64) -> io::Result<()> {
        while self.total() > limit {
            let bucket = (0..BUCKETS)
                .max_by_key(|bucket| self.bytes[*bucket])
                .expect("there are buckets");
            let oldest = self.scan(bucket)?;
            if self.total() <= limit {
                break;
            }
            let share = limit / BUCKETS as u64;
            let target = self.bytes[bucket].min(share.saturating_mul(2));
            let target = target - target.div_ceil(EVICTED_FRACTION);
            for (_, name, bytes) in oldest {
                if self.bytes[bucket] <= target {
                    break;
                }
                match fs::remove_file(name.path(self.root)) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    _ => self.bytes[bucket] -= bytes,
                }
            }
        }
        Ok(())
    }

    /// Corrects a bucket's counter. Returns its least recently used entries with their sizes, oldest first.
    fn scan(&mut self, bucket: usize) -> io::Result<Vec<(SystemTime, EntryName, u64)>> {
        let (mut oldest, mut total) = (BinaryHeap::new(), 0);
        let latest = SystemTime::now() + polyfs_schema::time::Timestamp::SKEW_MAX;
        let path = bucket_path(self.root, bucket);
        let listing = path.is_dir().then(|| fs::read_dir(&path)).transpose()?;
        for entry in listing.into_iter().flatten() {
            let entry = entry?;
            if let Some(name) = EntryName::parse(self.root, &entry.path())
                && let Ok(metadata) = entry.metadata()
                && metadata.is_file()
            {
                let bytes = allocated_bytes(&metadata).max(TABLE_BYTES as u64);
                total += bytes;
                // An entry from the future has not been used since the clock was set back.
                let used = Some(metadata.modified()?).filter(|it| *it <= latest);
                oldest.push((used.unwrap_or(SystemTime::UNIX_EPOCH), name, bytes));
                if oldest.len() > CANDIDATES_MAX {
                    oldest.pop();
                }
            }
        }
        self.bytes[bucket] = total;
        Ok(oldest.into_sorted_vec())
    }
}
