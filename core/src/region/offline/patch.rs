//! Region state in memory: an extract of a replica's records, and edits on top of read-only state.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use bytes::Bytes;

use crate::region::key::{self, Kind};
use crate::region::kv::{Kv, KvError, KvRead, Pair};
use crate::region::old::is_old_of;
use crate::request::ChunkName;
pub use crate::schema::recovery::{Edits, Extract};

impl Extract {
    /// Reads the extract of a region.
    ///
    /// # Errors
    /// As [`KvError`].
    pub fn of(state: &dyn KvRead) -> Result<Self, KvError> {
        let saved = saved_by_repair(state)?;
        let (mut from, mut pairs) = (key::descriptor(), Vec::new());
        loop {
            let page = state.scan(&from, &[u8::MAX], super::PAGE)?;
            let Some((last, _)) = page.last() else {
                return Ok(Self(pairs));
            };
            from = [&last[..], &[0]].concat();
            for (key, value) in page {
                let is = |kind: Kind| key.first() == Some(&(kind as u8));
                let is_content = is(Kind::Xattr) || is(Kind::Inline);
                if is_content && key::number(&key, 0).is_some_and(|ino| saved.contains(&ino)) {
                    pairs.push((key, value));
                } else if is(Kind::Xattr)
                    || is_old_of(&key, Kind::Xattr)
                    || is_old_of(&key, Kind::Inline)
                {
                    pairs.push((key, Vec::new()));
                } else if !is(Kind::Inline) && !is(Kind::Slot) && !is(Kind::Change) {
                    pairs.push((key, value));
                }
            }
        }
    }

    fn starting_at(&self, from: &[u8]) -> &[Pair] {
        &self.0[self.0.partition_point(|(key, _)| &key[..] < from)..]
    }
}

/// The inodes that a repair may free, and whose content it must then save for snapshots.
fn saved_by_repair(state: &dyn KvRead) -> Result<BTreeSet<u64>, KvError> {
    let mut inos = BTreeSet::new();
    if !crate::region::era::list(state, 1)?.is_empty() {
        for (from, to) in [Kind::Orphan, Kind::Intent].map(key::all_of) {
            inos.extend(
                state
                    .scan(&from, &to, usize::MAX)?
                    .iter()
                    .filter_map(|(key, _)| key::number(key, 0)),
            );
        }
    }
    Ok(inos)
}

fn no_content<T>() -> Result<T, KvError> {
    Err(KvError::Failed(
        "chunk content is not available during a repair".into(),
    ))
}

impl KvRead for Extract {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        let found = self.starting_at(key).first().filter(|pair| pair.0 == key);
        Ok(found.map(|(_, value)| value.clone()))
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, KvError> {
        let rest = self.starting_at(from).iter().take(limit);
        Ok(rest.take_while(|(key, _)| &key[..] < to).cloned().collect())
    }

    fn read_chunk(&self, _: &ChunkName, _: u32, _: u32) -> Result<Option<Bytes>, KvError> {
        no_content()
    }
}

/// Writable records over read-only state.
pub struct Patch<'a> {
    pub(super) base: &'a dyn KvRead,
    pub(super) edits: Edits,
}

impl<'a> Patch<'a> {
    /// Starts without edits.
    #[must_use]
    pub fn new(base: &'a dyn KvRead) -> Self {
        let edits = Edits::new();
        Self { base, edits }
    }

    pub(crate) fn into_edits(self) -> Edits {
        self.edits
    }
}

impl KvRead for Patch<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        let edited = self.edits.get(key).cloned();
        edited.map_or_else(|| self.base.get(key), Ok)
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, KvError> {
        if from >= to {
            return Ok(Vec::new());
        }
        let edits = self.edits.range(from.to_vec()..to.to_vec());
        // Each edit hides at most one record of the base.
        let mut pairs = self
            .base
            .scan(from, to, limit.saturating_add(edits.clone().count()))?;
        pairs.retain(|(key, _)| !self.edits.contains_key(key));
        pairs.extend(edits.filter_map(|(key, value)| Some((key.clone(), value.clone()?))));
        pairs.sort();
        pairs.truncate(limit);
        Ok(pairs)
    }

    fn read_chunk(
        &self,
        chunk: &ChunkName,
        offset: u32,
        len: u32,
    ) -> Result<Option<Bytes>, KvError> {
        self.base.read_chunk(chunk, offset, len)
    }
}

impl Kv for Patch<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), KvError> {
        self.edits.insert(key.to_vec(), Some(value.to_vec()));
        Ok(())
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), KvError> {
        self.edits.insert(key.to_vec(), None);
        Ok(())
    }

    fn write_chunk(&mut self, _: &ChunkName, _: u32, _: &Bytes) -> Result<(), KvError> {
        no_content()
    }

    fn zero_chunk(&mut self, _: &ChunkName, _: u32, _: u32) -> Result<(), KvError> {
        no_content()
    }

    fn delete_chunk(&mut self, _: &ChunkName) -> Result<(), KvError> {
        no_content()
    }
}
