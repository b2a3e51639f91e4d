//! Whether what is stored is what was written: asked before a store is used, and in full after a failed sync (P10).
//!
//! Owns the check of the database's own checksums, which redb makes only when told to, and the reading of every value
//! and page. Changes nothing on the disk: what redb would repair it repairs in memory, and that is corruption found.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::ops::{Bound, Range};
use std::sync::Mutex;

use polyfs_schema::ids::Lineage;
use polyfs_schema::planted;
use redb::StorageBackend;

use super::block_sums::BlockSums;
use super::caught::{Held, catch};
use super::db::FILE;
use super::error::{Poison, StoreError};
use super::layers::{Node, Pages, State};
use super::record::{Tag, corrupt, split};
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
    /// Of what was read.
    sums: BlockSums,
}

struct Changed {
    len: u64,
    blocks: BTreeMap<u64, Vec<u8>>,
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
    fn len(&self) -> io::Result<u64> {
        Ok(self
            .changed
            .lock()
            .expect("nothing panics under this lock")
            .len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let changed = self.changed.lock().expect("nothing panics under this lock");
        if offset.saturating_add(out.len() as u64) > changed.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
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
        })
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut changed = self.changed.lock().expect("nothing panics under this lock");
        changed.len = len;
        changed
            .blocks
            .retain(|block, _| block * (BLOCK_BYTES as u64) < len);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut changed = self.changed.lock().expect("nothing panics under this lock");
        Self::blocks(offset, data.len(), |block, within, place| {
            let mut bytes = self.block(&changed, block)?;
            bytes[within].copy_from_slice(&data[place]);
            changed.blocks.insert(block, bytes);
            Ok(())
        })
    }
}

/// The check goes by keys, page by page: from a cold disk that took three nodes with 700 MB each 11.2 s, and 5.5 s beside this.
fn read_ahead(disk: &impl Disk, len: u64) {
    let mut piece = vec![0; COMPARE_BYTES];
    for number in 0..len / COMPARE_BYTES as u64 {
        // What can't be read the check finds, if it is in use.
        let _ = disk.read_at(number * COMPARE_BYTES as u64, &mut piece);
    }
}

/// Checks the database's own checksums, as far as there is a database: a rotten key or a lost branch would else be
/// taken for a name that does not exist. Reads all of it: about a second per GiB. Returns what it holds.
///
/// # Errors
/// `CorruptDatabase`; failures of the disk.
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
        blocks: BTreeMap::new(),
    });
    let corrupt = |what: String| StoreError::CorruptDatabase(format!("{FILE}: {what}"));
    // It gets its name when it holds its tables: redb would make an empty one of it.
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
    let mut database = Held::new(opened, &poison);
    let checked = catch(|| database.check_integrity());
    match checked {
        Ok(Ok(true)) => Ok(sums),
        Ok(Ok(false)) => Err(corrupt("checksum mismatch".into())),
        Ok(Err(error)) => Err(corrupt(error.to_string())),
        Err(what) => {
            // It is not even dropped any more.
            poison.panicked(&what);
            Err(corrupt(format!("cannot read it: {what}")))
        }
    }
}

/// Compares what the page cache says of a file with what the disk holds: after a failed sync they may differ, and then
/// nothing read through the cache is to be trusted (P10). Whole blocks only.
///
/// # Errors
/// Failures of the disk.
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
        // Past the cache first: it is not to be filled by this very reading.
        direct.read_at(offset, real.as_mut_slice())?;
        cached.read_at(offset, &mut seen[..bytes])?;
        if real.as_slice() != &seen[..bytes] {
            return Ok(false);
        }
        offset += bytes as u64;
    }
    Ok(true)
}

/// What the disk can't read is as good as damaged, and as little the others' concern.
fn unreadable(lineage: Lineage, error: StoreError) -> StoreError {
    match error {
        StoreError::Disk(DiskError::Failed(why)) if !planted!("unreadable_ends_node") => {
            let what = format!("unreadable page: {why}");
            StoreError::Corrupt { lineage, what }
        }
        other => other,
    }
}

impl<D: Dir> StateView<D> {
    /// Reads every value and every page there is. What is not as it was written, by lineage. What could not be read is
    /// read again in the end.
    ///
    /// # Errors
    /// `CorruptRecord` for what belongs to no lineage; failures of the disk, also when what could be read can't be any more:
    /// then it is out of reach, perhaps for a while, and says nothing about what it holds.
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

    /// Reads a chunk again that could be read before, if there is one.
    fn is_in_reach(&self, sound: Option<&(Lineage, Vec<u8>)>) -> Result<(), StoreError> {
        if let Some((lineage, chunk_key)) = sound {
            self.verify_chunk(*lineage, chunk_key)?;
        }
        Ok(())
    }
}
