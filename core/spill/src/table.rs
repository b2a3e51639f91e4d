//! An immutable B-tree in a temporary file. Only its root is in memory.
//!
//! A block is a sequence of keys and values, each after its length. An index block maps the last key of each child to that
//! child's offset, length and checksum.

use alloc::borrow::Cow;
use alloc::boxed::Box;
use alloc::vec;
use alloc::vec::Vec;

use polyfs_schema::kv::KvError;

use super::scratch::ScratchFile;

const BLOCK_BYTES: usize = 4096;
const LENGTH_BYTES: usize = size_of::<u32>();

fn length(bytes: &[u8]) -> [u8; LENGTH_BYTES] {
    let length = u32::try_from(bytes.len()).expect("records are bounded");
    length.to_le_bytes()
}

/// A recovery would take a record that it cannot find for lost. Every lookup hashes its blocks, so SipHash is too slow.
fn checksum(block: &[u8]) -> u64 {
    let mix = |sum: u64, word: u64| {
        (sum ^ word)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .rotate_left(29)
    };
    let (words, rest) = block.as_chunks::<8>();
    let sum = words
        .iter()
        .fold(1, |sum, word| mix(sum, u64::from_le_bytes(*word)));
    rest.iter()
        .fold(sum, |sum, byte| mix(sum, u64::from(*byte)))
}

/// The first field, and the rest.
fn field(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

pub(super) struct Writer {
    file: Box<dyn ScratchFile>,
    written: u64,
    /// The unfinished block of each level, from the leaves up.
    levels: Vec<Vec<u8>>,
    last_key: Vec<u8>,
}

impl Writer {
    pub(super) fn new(file: Box<dyn ScratchFile>) -> Self {
        Self {
            file,
            written: 0,
            levels: Vec::new(),
            last_key: Vec::new(),
        }
    }

    /// Keys must rise.
    pub(super) fn push(&mut self, key: Vec<u8>, value: &[u8]) -> Result<(), KvError> {
        self.last_key = key;
        self.add(0, value)
    }

    fn add(&mut self, level: usize, value: &[u8]) -> Result<(), KvError> {
        if level == self.levels.len() {
            self.levels.push(Vec::new());
        }
        let block = &mut self.levels[level];
        // With one long key in each block, the tree would grow for ever.
        let is_first = block.is_empty();
        for bytes in [&self.last_key[..], value] {
            block.extend_from_slice(&length(bytes));
            block.extend_from_slice(bytes);
        }
        match is_first || block.len() < BLOCK_BYTES {
            true => Ok(()),
            false => self.flush(level),
        }
    }

    fn flush(&mut self, level: usize) -> Result<(), KvError> {
        let block = &mut self.levels[level];
        let pointer = [self.written, block.len() as u64, checksum(block)].map(u64::to_le_bytes);
        self.file.append(block)?;
        self.written += block.len() as u64;
        block.clear();
        self.add(level + 1, pointer.as_flattened())
    }

    pub(super) fn finish(mut self) -> Result<Table, KvError> {
        let mut height = 1;
        while height < self.levels.len() {
            if !self.levels[height - 1].is_empty() {
                self.flush(height - 1)?;
            }
            height += 1;
        }
        Ok(Table {
            root: self.levels.pop().unwrap_or_default(),
            file: self.file,
            height,
        })
    }
}

pub(super) struct Table {
    file: Box<dyn ScratchFile>,
    root: Vec<u8>,
    height: usize,
}

impl Table {
    /// A cursor at the first key that is not below `from`.
    pub(super) fn seek(&self, from: &[u8]) -> Result<Cursor<'_>, KvError> {
        let mut cursor = Cursor {
            table: self,
            path: vec![(Cow::Borrowed(&self.root[..]), 0)],
        };
        cursor.descend(from)?;
        Ok(cursor)
    }

    fn block(&self, pointer: &[u8]) -> Result<Vec<u8>, KvError> {
        let (words, _) = pointer.as_chunks::<8>();
        let [offset, length, sum] = [words[0], words[1], words[2]].map(u64::from_le_bytes);
        let mut block = vec![0; usize::try_from(length).expect("a block was in memory")];
        self.file.read(offset, &mut block)?;
        match checksum(&block) == sum {
            true => Ok(block),
            false => Err(KvError::Failed(
                "a temporary file is damaged; set TMPDIR to another disk".into(),
            )),
        }
    }
}

pub(super) struct Cursor<'a> {
    table: &'a Table,
    /// The blocks from the root down, each with the offset of its current pair. Empty at the end.
    path: Vec<(Cow<'a, [u8]>, usize)>,
}

impl Cursor<'_> {
    pub(super) fn current(&self) -> Option<(&[u8], &[u8])> {
        let (block, offset) = self.path.last()?;
        let (key, rest) = field(&block[*offset..])?;
        Some((key, field(rest)?.0))
    }

    pub(super) fn advance(&mut self) -> Result<(), KvError> {
        self.step();
        self.descend(&[])
    }

    /// Moves within the lowest block.
    fn step(&mut self) {
        let size = self
            .current()
            .map_or(0, |(key, value)| 2 * LENGTH_BYTES + key.len() + value.len());
        if let Some((_, offset)) = self.path.last_mut() {
            *offset += size;
        }
    }

    /// Moves on until it is in a leaf, at a key that is not below `from`.
    fn descend(&mut self, from: &[u8]) -> Result<(), KvError> {
        while !self.path.is_empty() {
            match self.current() {
                None => {
                    self.path.pop();
                    self.step();
                }
                Some((key, _)) if key < from => self.step(),
                Some(_) if self.path.len() == self.table.height => break,
                Some((_, pointer)) => {
                    let child = self.table.block(pointer)?;
                    self.path.push((Cow::Owned(child), 0));
                }
            }
        }
        Ok(())
    }
}
