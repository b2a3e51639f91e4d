//! Verifies stored data: the whole database if it may be damaged, and everything after a failed sync (P10).
//!
//! redb verifies its own checksums only on request. Nothing here changes the disk: redb's repairs stay in memory, and
//! count as corruption.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::ops::{Bound, Range};
use std::sync::Mutex;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::Lineage;
use redb::{BackendError, StorageBackend};

use super::backend::DAMAGE_MARK;
use super::block_sums::BlockSums;
use super::db::FILE;
use super::error::{Poison, StoreError};
use super::layers::{Node, Pages, State};
use super::panic_guard::{Guarded, catch};
use super::record::{Tag, corrupt, split};
use super::unverified::{HEADER_BYTES, Unverified};
use super::view::StateView;
use crate::aligned::{AlignedBuffer, BLOCK_BYTES};
use crate::disk::{Dir, Disk, DiskError, OpenMode};

/// How much is compared at once.
const COMPARE_BYTES: usize = 1 << 20;
/// Databases of these sizes are read in order before they are checked. A smaller one gains nothing, and of a larger one the page
/// cache may not keep the beginning.
const READ_AHEAD: Range<u64> = 64 << 20..4 << 30;

/// A file that is never written: changes stay in memory, by block.
struct Overlay<K: Disk> {
    disk: K,
    /// Its length.
    held: u64,
    changed: Mutex<Changed>,
    /// The checksums of the blocks that were read.
    sums: BlockSums,
}

struct Changed {
    len: u64,
    blocks: SortedMap<u64, Vec<u8>>,
}

impl<K: Disk> fmt::Debug for Overlay<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Overlay")
    }
}

impl<K: Disk> Overlay<K> {
    fn block(&self, changed: &Changed, block: u64) -> io::Result<Vec<u8>> {
        if let Some(bytes) = changed.blocks.get(&block) {
            return Ok(bytes.clone());
        }
        let mut bytes = vec![0; BLOCK_BYTES];
        let start = block * BLOCK_BYTES as u64;
        let left = self.held.min(changed.len).saturating_sub(start);
        let here = usize::try_from(left)
            .unwrap_or(BLOCK_BYTES)
            .min(BLOCK_BYTES);
        let read = self.disk.read_at(start, &mut bytes[..here]);
        read.map_err(io::Error::other)?;
        if here == BLOCK_BYTES {
            self.sums.lock().learn(start, &bytes);
        }
        Ok(bytes)
    }

    /// Calls `each` with every block of a range, where in the block and where in the range.
    fn blocks(
        offset: u64,
        len: usize,
        mut each: impl FnMut(u64, Range<usize>, Range<usize>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut done = 0;
        while done < len {
            let at = offset + done as u64;
            let within = usize::try_from(at % BLOCK_BYTES as u64).expect("below a block");
            let bytes = (BLOCK_BYTES - within).min(len - done);
            each(
                at / BLOCK_BYTES as u64,
                within..within + bytes,
                done..done + bytes,
            )?;
            done += bytes;
        }
        Ok(())
    }
}

impl<K: Disk> StorageBackend for Overlay<K> {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self
            .changed
            .lock()
            .expect("nothing panics under this lock")
            .len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let changed = self.changed.lock().expect("nothing panics under this lock");
        if offset.saturating_add(out.len() as u64) > changed.len {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        let end = offset + out.len() as u64;
        let blocks = offset / BLOCK_BYTES as u64..end.div_ceil(BLOCK_BYTES as u64);
        if end <= self.held && changed.blocks.range(blocks).next().is_none() {
            self.disk.read_at(offset, out).map_err(io::Error::other)?;
            self.sums.lock().learn(offset, out);
            return Ok(());
        }
        Self::blocks(offset, out.len(), |block, within, place| {
            out[place].copy_from_slice(&self.block(&changed, block)?[within]);
            Ok(())
        })?;
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut changed = self.changed.lock().expect("nothing panics under this lock");
        changed.len = len;
        changed
            .blocks
            .retain(|block, _| block * (BLOCK_BYTES as u64) < len);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut changed = self.changed.lock().expect("nothing panics under this lock");
        Self::blocks(offset, data.len(), |block, within, place| {
            let mut bytes = self.block(&changed, block)?;
            bytes[within].copy_from_slice(&data[place]);
            changed.blocks.insert(block, bytes);
            Ok(())
        })?;
        Ok(())
    }
}

/// redb's check reads pages in key order. On a cold disk that takes 11.2 s for three nodes with 700 MB each, and 5.5 s
/// with this read-ahead.
fn read_ahead(disk: &impl Disk, len: u64) {
    let mut piece = vec![0; COMPARE_BYTES];
    for number in 0..len / COMPARE_BYTES as u64 {
        // The check reports an unreadable block, if it is in use.
        let _ = disk.read_at(number * COMPARE_BYTES as u64, &mut piece);
    }
}

/// The checksums from which every page can be verified when it is read. Reads only the header, unless that or an earlier
/// run gives a reason for [`check_database`].
///
/// # Errors
/// As [`check_database`].
pub fn check_header<D: Dir>(dir: &D, cache_bytes: usize) -> Result<BlockSums, StoreError> {
    let is_marked = dir.list()?.iter().any(|name| name == DAMAGE_MARK);
    if !is_marked && let Some(roots) = read_roots(dir) {
        let sums = BlockSums::default();
        sums.lock().unverified = Some(roots);
        return Ok(sums);
    }
    let sums = check_database(dir, cache_bytes)?;
    if is_marked {
        dir.remove(DAMAGE_MARK)?;
    }
    Ok(sums)
}

fn read_roots(dir: &impl Dir) -> Option<Unverified> {
    let mode = OpenMode {
        create: false,
        direct: false,
    };
    let (disk, mut header) = (dir.open(FILE, mode).ok()?, [0; HEADER_BYTES]);
    disk.read_at(0, &mut header).ok()?;
    Unverified::from_header(
        &header,
        usize::try_from(disk.len().ok()?).ok()? / BLOCK_BYTES,
    )
}

/// Verifies the database's own checksums, if it exists: a corrupt key or lost branch would otherwise look like a
/// missing name. Reads the whole file, at about a second per GiB, and returns the checksums of its blocks.
///
/// # Errors
/// `CorruptDatabase`; I/O errors.
pub fn check_database<D: Dir>(dir: &D, cache_bytes: usize) -> Result<BlockSums, StoreError> {
    let mode = OpenMode {
        create: false,
        direct: false,
    };
    let disk = match dir.open(FILE, mode) {
        Ok(disk) => disk,
        Err(DiskError::NotFound(_)) => return Ok(BlockSums::default()),
        Err(error) => return Err(error.into()),
    };
    let len = disk.len()?;
    if READ_AHEAD.contains(&len) {
        read_ahead(&disk, len);
    }
    let changed = Mutex::new(Changed {
        len,
        blocks: SortedMap::new(),
    });
    let corrupt = |what: String| StoreError::CorruptDatabase(format!("{FILE}: {what}"));
    // The file gets its name only once it holds its tables. redb would treat an empty file as a new database.
    if len == 0 {
        return Err(corrupt("it is empty".into()));
    }
    let poison = Poison::default();
    let mut builder = redb::Builder::new();
    builder.set_cache_size(cache_bytes);
    let sums = BlockSums::default();
    let overlay = Overlay {
        held: len,
        disk,
        changed,
        sums: sums.clone(),
    };
    let open = || builder.create_with_backend(overlay);
    let opened = match catch(open) {
        Ok(opened) => opened.map_err(|error| corrupt(error.to_string()))?,
        Err(what) => return Err(corrupt(format!("cannot open it: {what}"))),
    };
    let mut database = Guarded::new(opened, &poison);
    let checked = catch(|| database.check_integrity());
    match checked {
        Ok(Ok(true)) => Ok(sums),
        Ok(Ok(false)) => Err(corrupt("checksum mismatch".into())),
        Ok(Err(error)) => Err(corrupt(error.to_string())),
        Err(what) => {
            // The database must not even be dropped now.
            poison.panicked(&what);
            Err(corrupt(format!("cannot read it: {what}")))
        }
    }
}

/// Compares a file's whole blocks in the page cache with those on the disk. After a failed sync they may differ, and
/// then no buffered read can be trusted (P10).
///
/// # Errors
/// I/O errors.
pub fn cache_is_true<D: Dir>(dir: &D, name: &str) -> Result<bool, DiskError> {
    let open = |direct| {
        let mode = OpenMode {
            create: false,
            direct,
        };
        dir.open(name, mode)
    };
    let (cached, direct) = (open(false)?, open(true)?);
    let len = cached.len()? / BLOCK_BYTES as u64 * BLOCK_BYTES as u64;
    let mut real = AlignedBuffer::new(COMPARE_BYTES);
    let mut seen = vec![0; COMPARE_BYTES];
    let mut offset = 0;
    while offset < len {
        let bytes =
            usize::try_from(len - offset).map_or(COMPARE_BYTES, |left| left.min(COMPARE_BYTES));
        real.resize_for_read(bytes);
        // The direct read comes first, so that this comparison does not itself refill the cache.
        direct.read_at(offset, real.as_mut_slice())?;
        cached.read_at(offset, &mut seen[..bytes])?;
        if real.as_slice() != &seen[..bytes] {
            return Ok(false);
        }
        offset += bytes as u64;
    }
    Ok(true)
}

/// An unreadable block counts as corruption of its own lineage only.
fn unreadable(lineage: Lineage, error: StoreError) -> StoreError {
    match error {
        StoreError::Disk(DiskError::Failed(why)) => {
            let what = format!("unreadable page: {why}");
            StoreError::Corrupt { lineage, what }
        }
        other => other,
    }
}

impl<D: Dir> StateView<D> {
    /// Verifies every value and page, and returns the damage by lineage. Failed reads are retried at the end.
    ///
    /// # Errors
    /// `CorruptRecord` for a record without a lineage; I/O errors, also if a block that was readable no longer is. The
    /// disk is then unavailable, perhaps temporarily, which proves nothing about its content.
    pub fn verify(&self) -> Result<BTreeMap<Lineage, String>, StoreError> {
        self.groups()?;
        let mut damaged = BTreeMap::new();
        let mut judge = |result: Result<(), StoreError>| match result {
            Ok(()) => Ok(()),
            Err(StoreError::Corrupt { lineage, what }) => {
                damaged.entry(lineage).or_insert(what);
                Ok(())
            }
            Err(other) => Err(other),
        };
        let all = (Bound::Unbounded, Bound::Unbounded);
        let layers = self.layers();
        layers.visit::<State>(&all, usize::MAX, |key, found| {
            judge(found.value(key).map(drop))?;
            Ok(true)
        })?;
        layers.visit::<Node>(&all, usize::MAX, |key, found| {
            judge(found.value(key).map(drop))?;
            Ok(true)
        })?;
        let (mut again, mut sound) = (Vec::new(), None);
        layers.visit::<Pages>(&all, usize::MAX, |key, _| {
            let (lineage, chunk_key) = split(key).ok_or_else(|| corrupt(Tag::Pages, key))?;
            match self.verify_chunk(lineage, chunk_key) {
                Err(StoreError::Disk(DiskError::Failed(_))) => {
                    self.is_in_reach(sound.as_ref())?;
                    again.push((lineage, chunk_key.to_vec()));
                }
                Ok(_) => sound = Some((lineage, chunk_key.to_vec())),
                Err(error) => judge(Err(error))?,
            }
            Ok(true)
        })?;
        for (lineage, chunk_key) in again {
            let verified = self.verify_chunk(lineage, &chunk_key).map(drop);
            if verified.is_err() {
                self.is_in_reach(sound.as_ref())?;
            }
            judge(verified.map_err(|error| unreadable(lineage, error)))?;
        }
        Ok(damaged)
    }

    /// Checks that the disk is available, by rereading a chunk that was readable.
    fn is_in_reach(&self, sound: Option<&(Lineage, Vec<u8>)>) -> Result<(), StoreError> {
        if let Some((lineage, chunk_key)) = sound {
            self.verify_chunk(*lineage, chunk_key)?;
        }
        Ok(())
    }
}
