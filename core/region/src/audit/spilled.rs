//! Audits any number of records in bounded memory: it sorts them by inode, and gives each [`Auditor`] a range of inodes.
//!
//! A record's key here is its inode number and its stored key. An entry is filed under its child, and counted under its
//! directory.

use alloc::vec::Vec;

use polyfs_schema::attr::FileKind;
use polyfs_schema::codec;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::KvError;
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::ChunkName;
use polyfs_schema::stored::Stored as _;

use super::{Auditor, Finding};
use crate::entry::Entry;
use crate::inode::Inode;
use crate::spill::{Scratch, SpillMap};

/// About the most memory that an auditor needs for a record.
const RECORD_BYTES: usize = 512;
/// Stands in place of a kind in the key of a [`Tally`].
const TALLY: u8 = 0;

fn under(ino: Ino, key: &[u8]) -> Vec<u8> {
    [&ino.0.to_be_bytes()[..], key].concat()
}

fn split(key: &[u8]) -> (Ino, &[u8]) {
    let (ino, rest) = key.split_first_chunk().expect("a key starts with an inode");
    (Ino(u64::from_be_bytes(*ino)), rest)
}

/// Counts consecutive entries of one directory.
struct Tally {
    dir: Ino,
    key: Vec<u8>,
    entries: u64,
    subdirs: u32,
}

/// The result of auditing a range of inodes.
pub struct Batch {
    /// Has all records of these inodes.
    pub auditor: Auditor,
    /// The violated invariants. Only a cycle may appear twice.
    pub findings: Vec<Finding>,
    /// The listed chunks that these inodes do not claim.
    pub unclaimed: Vec<ChunkName>,
}

/// Takes all records, and then yields batches. Every method that returns a `Result` fails if a temporary file does.
pub struct SpilledAudit {
    records: SpillMap,
    tally: Option<Tally>,
    /// Has the records that belong to no inode.
    first: Auditor,
    /// The directories whose ancestors were checked.
    walked: SpillMap,
    batch_records: usize,
    /// Where the next batch starts.
    next: Option<Ino>,
}

impl SpilledAudit {
    /// Starts without records.
    #[must_use]
    pub fn new(scratch: &Scratch) -> Self {
        Self {
            records: SpillMap::new(scratch),
            tally: None,
            first: Auditor::default(),
            walked: SpillMap::new(scratch),
            batch_records: scratch.buffer_bytes() / RECORD_BYTES,
            next: Some(Ino(0)),
        }
    }

    /// Adds a metadata record.
    pub fn take(&mut self, key: &[u8], value: &[u8]) -> Result<(), KvError> {
        let Some(ino) = key::number(key, 0).map(Ino) else {
            self.first.take(key, value);
            return Ok(());
        };
        if key[0] != Kind::Entry as u8 {
            return self.records.insert(&under(ino, key), value);
        }
        let Ok(entry) = Entry::from_stored(value) else {
            self.first.take(key, value);
            return Ok(());
        };
        if self.tally.as_ref().is_some_and(|it| it.dir != ino) {
            self.store_tally()?;
        }
        let tally = self.tally.get_or_insert_with(|| Tally {
            dir: ino,
            key: [&[TALLY][..], key].concat(),
            entries: 0,
            subdirs: 0,
        });
        tally.entries += 1;
        tally.subdirs += u32::from(entry.kind == FileKind::Directory);
        let value = codec::encode(&(ino, entry.kind));
        self.records.insert(&under(entry.child, key), &value)
    }

    /// Adds a chunk that a data region holds.
    pub fn take_chunk(&mut self, chunk: &ChunkName) -> Result<(), KvError> {
        let key = key::chunk(Kind::Chunk, chunk);
        self.records.insert(&under(chunk.ino, &key), &[])
    }

    fn store_tally(&mut self) -> Result<(), KvError> {
        self.tally.take().map_or(Ok(()), |it| {
            let value = codec::encode(&(it.entries, it.subdirs));
            self.records.insert(&under(it.dir, &it.key), &value)
        })
    }

    /// Audits the next range of inodes; `None` after the last.
    pub fn next_batch(&mut self) -> Result<Option<Batch>, KvError> {
        let Some(from) = self.next.take() else {
            return Ok(None);
        };
        self.store_tally()?;
        self.records.compact()?;
        let (mut auditor, mut unclaimed) = (core::mem::take(&mut self.first), Vec::new());
        let mut last = from;
        for (count, pair) in self.records.starting_at(&under(from, &[]))?.enumerate() {
            let (key, value) = pair?;
            let (ino, key) = split(&key);
            if ino != last && count >= self.batch_records {
                self.next = Some(ino);
                break;
            }
            last = ino;
            if key[0] == TALLY {
                let (entries, subdirs): (u64, u32) = codec::decode("tally", &value)?;
                *auditor.entries.entry(ino).or_default() += entries;
                *auditor.subdirs.entry(ino).or_default() += subdirs;
            } else if key[0] == Kind::Entry as u8 {
                let (dir, kind): (Ino, FileKind) = codec::decode("entry", &value)?;
                auditor.named.entry(ino).or_default().push((dir, kind));
                if auditor.volume_of(dir).is_none() {
                    let volume = self.inode(dir)?.map(|it| (dir, it.volume));
                    auditor.other_volumes.extend(volume);
                }
            } else if key[0] == Kind::Chunk as u8 {
                // Chunks sort after all metadata of their file.
                unclaimed.extend(key::chunk_name(key).filter(|it| !auditor.claims(it)));
            } else {
                auditor.take(key, &value);
            }
        }
        let mut findings = auditor.check();
        for (dir, _) in Vec::from_iter(live_directories(&auditor)) {
            findings.extend(self.cycle_above(dir, &mut auditor)?);
        }
        Ok(Some(Batch {
            auditor,
            findings,
            unclaimed,
        }))
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>, KvError> {
        let key = under(ino, &key::of_inode(Kind::Inode, ino));
        let stored = self.records.get(&key)?;
        Ok(stored.and_then(|it| Inode::from_stored(&it).ok()))
    }

    /// Also gives `auditor` the volumes of the ancestors, which a finding may name.
    fn cycle_above(
        &mut self,
        mut at: Ino,
        auditor: &mut Auditor,
    ) -> Result<Option<Finding>, KvError> {
        let mut path = Vec::new();
        while !self.walked.contains(&at.0.to_be_bytes())?
            && let Some(dir) = self.inode(at)?
            && (dir.kind == FileKind::Directory && dir.nlink > 0 && dir.parent != at)
        {
            self.walked.insert(&at.0.to_be_bytes(), &[])?;
            auditor.other_volumes.insert(at, dir.volume);
            path.push(at);
            at = dir.parent;
        }
        Ok(super::cycle_in(path, at))
    }

    /// The directories of a volume in this batch that lack their fragment in one of `regions`.
    pub fn incomplete_directories(
        &self,
        batch: &Batch,
        volume: VolumeId,
        regions: &[Places],
    ) -> Result<Vec<Ino>, KvError> {
        let mut found = Vec::new();
        for (dir, _) in live_directories(&batch.auditor).filter(|it| it.1 == volume) {
            for places in regions {
                if places.overlap(dir.bucket().places()).is_some()
                    && !self
                        .records
                        .contains(&under(dir, &key::fragment(dir, *places)))?
                {
                    found.push(dir);
                    break;
                }
            }
        }
        Ok(found)
    }
}

fn live_directories(auditor: &Auditor) -> impl Iterator<Item = (Ino, VolumeId)> {
    let all = auditor.inodes.iter();
    all.filter(|(_, it)| it.kind == FileKind::Directory && it.nlink > 0)
        .map(|(ino, it)| (*ino, it.volume))
}
