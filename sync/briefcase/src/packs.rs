//! Content-addressed chunks, stored once each in immutable, encrypted packs.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::sync::Arc;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_mirror::planted;

use crate::keys::{Keys, Plaintext};
use crate::medium::{Area, Medium};
use crate::record::{Digest, Pack, Record};

const AREA: Area = Area::Packs;
/// Such a name takes three of a FAT directory's 65,536 entries.
const NAME_DIGITS: usize = 26;
/// The number of open packs, and of decrypted chunks, to keep.
const CACHE_ENTRIES: usize = 8;
const FILE_BYTES_MAX: u64 = 64 << 20;

pub(crate) type Chunk = Arc<[u8]>;

fn name(pack: &Pack) -> String {
    blake3::Hash::from(pack.tag.0).to_hex()[..NAME_DIGITS].to_owned()
}

#[derive(Clone, Copy)]
struct Location {
    pack: u32,
    offset: u64,
    length: u32,
}

/// How much of a pack is still needed.
pub(crate) struct Usage {
    pub(crate) pack: u32,
    pub(crate) live_bytes: u64,
    pub(crate) total_bytes: u64,
}

pub(crate) struct Packs {
    medium: Arc<dyn Medium>,
    keys: Arc<Keys>,
    table: SortedMap<u32, Pack>,
    index: SortedMap<Digest, Location>,
    /// The next pack. It keeps the order of arrival, so files are read sequentially.
    staged: SortedMap<Digest, Chunk>,
    staged_order: Vec<(Digest, u32)>,
    staged_bytes: u64,
    /// Changes to the table that no manifest has yet.
    changes: Vec<Record>,
    /// The packs dropped since the last manifest, and by it. The last two states still need them.
    retired: [Vec<String>; 2],
    readers: VecDeque<(u32, Plaintext)>,
    recent: VecDeque<(Digest, Chunk)>,
}

impl Packs {
    pub(crate) fn new(medium: Arc<dyn Medium>, keys: Arc<Keys>) -> Self {
        Self {
            medium,
            keys,
            table: SortedMap::new(),
            index: SortedMap::new(),
            staged: SortedMap::new(),
            staged_order: Vec::new(),
            staged_bytes: 0,
            changes: Vec::new(),
            retired: Default::default(),
            readers: VecDeque::new(),
            recent: VecDeque::new(),
        }
    }

    /// Adds a pack to the table, or drops it.
    pub(crate) fn set(&mut self, number: u32, pack: Option<Pack>) {
        self.changes.push(Record::Pack(number, pack.clone()));
        if let Some(old) = self.table.remove(&number) {
            for (digest, _) in &old.chunks {
                self.index.remove(digest);
            }
            self.retired[0].push(name(&old));
            self.readers.clear();
        }
        let Some(pack) = pack else { return };
        let mut offset = 0;
        for &(digest, length) in &pack.chunks {
            self.index.insert(
                digest,
                Location {
                    pack: number,
                    offset,
                    length,
                },
            );
            offset += u64::from(length);
        }
        self.table.insert(number, pack);
    }

    pub(crate) fn contains(&self, digest: &Digest) -> bool {
        self.index.contains_key(digest) || self.staged.contains_key(digest)
    }

    pub(crate) fn chunk_count(&self) -> u64 {
        (self.index.len() + self.staged.len()) as u64
    }

    pub(crate) fn staged_bytes(&self) -> u64 {
        self.staged_bytes
    }

    /// Adds a chunk to the next pack, unless it is already stored.
    pub(crate) fn stage(&mut self, digest: Digest, bytes: &[u8]) {
        if !self.contains(&digest) {
            let length = u32::try_from(bytes.len()).expect("a chunk has at most 1 MiB");
            self.staged.insert(digest, bytes.into());
            self.staged_order.push((digest, length));
            self.staged_bytes += u64::from(length);
        }
    }

    /// Makes the staged chunks durable, and returns the records that the next manifest needs.
    pub(crate) fn seal(&mut self) -> io::Result<Vec<Record>> {
        if !self.staged.is_empty() {
            let parts: Vec<&[u8]> = self
                .staged_order
                .iter()
                .map(|(digest, _)| &*self.staged[digest])
                .collect();
            let file = self.keys.encrypt(&parts.concat())?;
            let pack = Pack {
                tag: self.tag(&file),
                chunks: self.staged_order.clone(),
            };
            let number = self
                .table
                .keys()
                .next_back()
                .map_or(Some(0), |last| last.checked_add(1));
            let number = number.ok_or(ErrorKind::StorageFull)?;
            if let Err(error) = self.medium.create(AREA, &name(&pack), &file) {
                // If this fails too, the next sweep removes the file.
                let _ = self.medium.remove(AREA, &name(&pack));
                return Err(error);
            }
            if !planted!("briefcase_pack_not_synced") {
                self.medium.sync(AREA)?;
            }
            self.set(number, Some(pack));
            (self.staged, self.staged_order, self.staged_bytes) = Default::default();
        }
        Ok(self.changes.clone())
    }

    /// Notes that a manifest has all changes.
    pub(crate) fn committed(&mut self) {
        self.changes.clear();
        self.retired = [Vec::new(), std::mem::take(&mut self.retired[0])];
    }

    pub(crate) fn has_retired(&self) -> bool {
        self.retired.iter().any(|names| !names.is_empty())
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = Record> {
        self.table
            .iter()
            .map(|(&number, pack)| Record::Pack(number, Some(pack.clone())))
    }

    fn tag(&self, file: &[u8]) -> Digest {
        Digest(blake3::keyed_hash(&self.keys.pack_mac, file).into())
    }

    /// Reads and verifies a chunk.
    pub(crate) fn get(&mut self, digest: Digest) -> io::Result<Chunk> {
        let cached = self
            .recent
            .iter()
            .find(|entry| entry.0 == digest)
            .map(|entry| &entry.1);
        if let Some(chunk) = cached.or(self.staged.get(&digest)) {
            return Ok(Arc::clone(chunk));
        }
        let location = *self.index.get(&digest).ok_or_else(|| AREA.damaged(""))?;
        let chunk: Chunk = match self.read(location) {
            Ok(bytes) if Digest::of(&bytes) == digest => bytes.into(),
            Err(error)
                if !matches!(
                    error.kind(),
                    ErrorKind::InvalidData | ErrorKind::UnexpectedEof | ErrorKind::NotFound
                ) =>
            {
                return Err(error);
            }
            _ => return Err(AREA.damaged(&name(&self.table[&location.pack]))),
        };
        self.recent.push_front((digest, Arc::clone(&chunk)));
        self.recent.truncate(CACHE_ENTRIES);
        Ok(chunk)
    }

    fn read(&mut self, location: Location) -> io::Result<Vec<u8>> {
        let position = self
            .readers
            .iter()
            .position(|entry| entry.0 == location.pack);
        let mut reader = match position.and_then(|position| self.readers.remove(position)) {
            Some((_, reader)) => reader,
            None => self
                .keys
                .reader(self.medium.open(AREA, &name(&self.table[&location.pack]))?)?,
        };
        let mut bytes = vec![0; location.length as usize];
        reader.seek(SeekFrom::Start(location.offset))?;
        reader.read_exact(&mut bytes)?;
        self.readers.push_front((location.pack, reader));
        self.readers.truncate(CACHE_ENTRIES);
        Ok(bytes)
    }

    /// Checks every byte of a pack.
    pub(crate) fn verify(&self, number: u32) -> io::Result<()> {
        let pack = &self.table[&number];
        match self.tag(&self.medium.read(AREA, &name(pack), FILE_BYTES_MAX)?) == pack.tag {
            true => Ok(()),
            false => Err(AREA.damaged(&name(pack))),
        }
    }

    pub(crate) fn usage(&self, live: &SortedSet<Digest>) -> Vec<Usage> {
        let length = |chunk: &(Digest, u32)| u64::from(chunk.1);
        let usage = self.table.iter().map(|(&number, pack)| Usage {
            pack: number,
            live_bytes: pack
                .chunks
                .iter()
                .filter(|chunk| live.contains(&chunk.0))
                .map(length)
                .sum(),
            total_bytes: pack.chunks.iter().map(length).sum(),
        });
        usage.collect()
    }

    /// Stages a pack's live chunks again and drops it. With `salvage`, damaged chunks are lost instead of an error.
    pub(crate) fn dissolve(
        &mut self,
        number: u32,
        live: &SortedSet<Digest>,
        salvage: bool,
    ) -> io::Result<()> {
        let mut kept = Vec::new();
        for (digest, _) in self.table[&number].chunks.clone() {
            match live.contains(&digest).then(|| self.get(digest)) {
                None => {}
                Some(Err(error)) if salvage && error.kind() == ErrorKind::InvalidData => {}
                Some(chunk) => kept.push((digest, chunk?)),
            }
        }
        self.set(number, None);
        for (digest, chunk) in kept {
            self.stage(digest, &chunk);
        }
        Ok(())
    }

    /// Removes the pack files that neither the last nor the previous state needs.
    pub(crate) fn sweep(&self) -> io::Result<()> {
        let needed: SortedSet<String> = self
            .table
            .values()
            .map(name)
            .chain(self.retired.concat())
            .collect();
        let mut files = self.medium.list(AREA)?;
        files.retain(|file| {
            file.len() == NAME_DIGITS
                && file.bytes().all(|b| b.is_ascii_hexdigit())
                && !needed.contains(file)
        });
        for file in &files {
            self.medium.remove(AREA, file)?;
        }
        self.medium.sync(AREA)
    }
}
