//! An ordered map that spills to temporary files, for the tools that visit every record of a cluster.
//!
//! It is a log-structured merge tree without deletions. It writes only sequentially, and reads sequentially in key order.
#![no_std]
#![warn(missing_docs)]

extern crate alloc;

mod scratch;
mod table;

use alloc::vec::Vec;
use core::ops::Bound;

use polyfs_collections::SortedMap;
use polyfs_collections::iter::Iter;
use polyfs_schema::kv::{KvError, Pair};

pub use self::scratch::{Scratch, ScratchFile};
use self::table::{Cursor, Table, Writer};

/// This many tables of one tier are merged into one of the next.
const FAN_IN: usize = 16;
/// The memory that a buffered pair takes beyond its bytes.
const PAIR_OVERHEAD: usize = 128;

/// An ordered map of bytes in bounded memory. Every method that returns a `Result` fails if a temporary file does.
pub struct SpillMap {
    scratch: Scratch,
    buffer: SortedMap<Vec<u8>, Vec<u8>>,
    buffered_bytes: usize,
    /// Each with its tier, oldest first.
    tables: Vec<(u8, Table)>,
}

impl SpillMap {
    /// An empty map. It creates no file until its buffer is full.
    #[must_use]
    pub fn new(scratch: &Scratch) -> Self {
        Self {
            scratch: scratch.clone(),
            buffer: SortedMap::new(),
            buffered_bytes: 0,
            tables: Vec::new(),
        }
    }

    /// Adds or replaces a value.
    pub fn insert(&mut self, key: &[u8], value: &[u8]) -> Result<(), KvError> {
        self.buffer.insert(key.to_vec(), value.to_vec());
        self.buffered_bytes += key.len() + value.len() + PAIR_OVERHEAD;
        if self.buffered_bytes < self.scratch.buffer_bytes() {
            return Ok(());
        }
        let (mut first, mut tier) = (self.tables.len(), 0);
        while let Some(earlier) = first.checked_sub(FAN_IN - 1)
            && self.tables[earlier].0 == tier
        {
            (first, tier) = (earlier, tier + 1);
        }
        self.merge(first, tier)
    }

    /// Speeds up lookups, by merging all files into one. Call it after the last insertion.
    pub fn compact(&mut self) -> Result<(), KvError> {
        match self.tables.len() + usize::from(!self.buffer.is_empty()) {
            0 | 1 => Ok(()),
            _ => self.merge(0, u8::MAX),
        }
    }

    /// Replaces the buffer and the tables from `first` on with one table.
    fn merge(&mut self, first: usize, tier: u8) -> Result<(), KvError> {
        let mut writer = Writer::new(self.scratch.create()?);
        for pair in self.merged(first, &[], &[])? {
            let (key, value) = pair?;
            writer.push(key, &value)?;
        }
        let table = writer.finish()?;
        self.tables.truncate(first);
        self.tables.push((tier, table));
        (self.buffer, self.buffered_bytes) = (SortedMap::new(), 0);
        Ok(())
    }

    /// The value of a key.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        if let Some(value) = self.buffer.get(key) {
            return Ok(Some(value.clone()));
        }
        for (_, table) in self.tables.iter().rev() {
            let cursor = table.seek(key)?;
            if let Some((_, value)) = cursor.current().filter(|it| it.0 == key) {
                return Ok(Some(value.to_vec()));
            }
        }
        Ok(None)
    }

    /// Whether a key has a value.
    pub fn contains(&self, key: &[u8]) -> Result<bool, KvError> {
        Ok(self.get(key)?.is_some())
    }

    /// The pairs from a key on, in order.
    pub fn starting_at(&self, from: &[u8]) -> Result<Pairs<'_>, KvError> {
        self.merged(0, from, &[])
    }

    /// The pairs whose keys start with `prefix`, in order.
    pub fn with_prefix(&self, prefix: &[u8]) -> Result<Pairs<'_>, KvError> {
        self.merged(0, prefix, prefix)
    }

    /// The number of keys that start with `prefix`.
    pub fn count(&self, prefix: &[u8]) -> Result<u64, KvError> {
        let mut pairs = self.with_prefix(prefix)?;
        pairs.try_fold(0, |count, pair| pair.map(|_| count + 1))
    }

    fn merged(&self, first: usize, from: &[u8], prefix: &[u8]) -> Result<Pairs<'_>, KvError> {
        let bounds = (Bound::Included(from), Bound::Unbounded);
        let mut buffer = self.buffer.range::<[u8], _>(bounds);
        let tables = self.tables[first..].iter().rev();
        let cursors = tables.map(|(_, table)| table.seek(from));
        Ok(Pairs {
            buffered: buffer.next(),
            buffer,
            cursors: cursors.collect::<Result<_, _>>()?,
            prefix: prefix.to_vec(),
        })
    }
}

/// Pairs of a [`SpillMap`], in order.
pub struct Pairs<'a> {
    /// The pair before those in `buffer`.
    buffered: Option<(&'a Vec<u8>, &'a Vec<u8>)>,
    buffer: Iter<'a, Vec<u8>, Vec<u8>>,
    /// Newest first.
    cursors: Vec<Cursor<'a>>,
    prefix: Vec<u8>,
}

impl Iterator for Pairs<'_> {
    type Item = Result<Pair, KvError>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut least = self.buffered.map(|(key, value)| (&key[..], &value[..]));
        for pair in self.cursors.iter().filter_map(Cursor::current) {
            if least.is_none_or(|newer| pair.0 < newer.0) {
                least = Some(pair);
            }
        }
        let (key, value) = least.filter(|it| it.0.starts_with(&self.prefix))?;
        let (key, value) = (key.to_vec(), value.to_vec());
        if self.buffered.is_some_and(|it| *it.0 == key) {
            self.buffered = self.buffer.next();
        }
        for cursor in &mut self.cursors {
            if cursor.current().is_some_and(|it| it.0 == key)
                && let Err(error) = cursor.advance()
            {
                return Some(Err(error));
            }
        }
        Some(Ok((key, value)))
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeMap;
    use alloc::{format, vec};

    use super::*;

    #[test]
    fn a_file_that_returns_other_bytes_is_an_error() {
        let shifted = Scratch::new(64 << 10, || Ok(alloc::boxed::Box::new(vec![0_u8])));
        let mut map = SpillMap::new(&shifted);
        for key in 0..100_u8 {
            map.insert(&[key], &[key; 1000]).unwrap();
        }
        assert!(map.get(&[0]).is_err());
    }

    #[test]
    fn it_behaves_like_a_map_in_memory() {
        // Long keys make the index deep.
        let key = |number: usize| format!("{number:04}{:200}", "").into_bytes();
        let (mut map, mut model) = (SpillMap::new(&Scratch::in_memory()), BTreeMap::new());
        for step in 0..5000_usize {
            let value = match step % 500 {
                0 => vec![7; 10_000],
                _ => step.to_be_bytes().to_vec(),
            };
            map.insert(&key(step * 7919 % 3001 * 2), &value).unwrap();
            model.insert(key(step * 7919 % 3001 * 2), value);
        }
        assert!(map.tables[0].0 >= 2 && map.tables.len() < 3 * FAN_IN);
        for _ in 0..2 {
            let all = map.starting_at(&[]).unwrap().map(Result::unwrap);
            assert!(all.eq(model.clone()));
            for key in (0..6100).step_by(7).map(key) {
                assert_eq!(map.get(&key).unwrap().as_ref(), model.get(&key));
                let next = map.starting_at(&key).unwrap().next();
                let expected = model.range(key..).next().map(|it| it.0.clone());
                assert_eq!(next.map(|it| it.unwrap().0), expected);
            }
            assert_eq!(map.count(b"12"), Ok(50));
            map.compact().unwrap();
        }
        assert_eq!((map.tables.len(), map.buffer.len()), (1, 0));
    }
}
