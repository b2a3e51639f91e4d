//! Reads the records of a replica that a repair needs.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use bytes::Bytes;

use super::Extract;
use crate::data::ChunkName;
use crate::kv::{KvError, KvRead, Pair};
use crate::records::key::{self, Kind, is_old_of};

/// Records per scan.
const PAGE: usize = 256;

/// Receives keys and their values.
pub type RecordSink<'a> = dyn FnMut(Vec<u8>, Vec<u8>) -> Result<(), KvError> + 'a;

impl Extract {
    /// Reads the extract of a region.
    ///
    /// # Errors
    /// As [`KvError`].
    pub fn of(state: &dyn KvRead) -> Result<Self, KvError> {
        let mut pairs = Vec::new();
        Self::visit(state, &mut |key, value| {
            pairs.push((key, value));
            Ok(())
        })?;
        Ok(Self(pairs))
    }

    /// Passes the records of a region's extract to `sink`, in order.
    ///
    /// # Errors
    /// As [`KvError`].
    pub fn visit(state: &dyn KvRead, sink: &mut RecordSink<'_>) -> Result<(), KvError> {
        let saved = saved_by_repair(state)?;
        let mut from = key::descriptor();
        loop {
            let page = state.scan(&from, &[u8::MAX], PAGE)?;
            let Some((last, _)) = page.last() else {
                return Ok(());
            };
            from = [&last[..], &[0]].concat();
            for (key, value) in page {
                let is = |kind: Kind| key.first() == Some(&(kind as u8));
                let is_content = is(Kind::Xattr) || is(Kind::Inline);
                if is_content && key::number(&key, 0).is_some_and(|ino| saved.contains(&ino)) {
                    sink(key, value)?;
                } else if is(Kind::Xattr)
                    || key::is_later_inline(&key)
                    || is_old_of(&key, Kind::Xattr)
                    || is_old_of(&key, Kind::Inline)
                {
                    sink(key, Vec::new())?;
                } else if !is(Kind::Inline) && !is(Kind::Slot) && !is(Kind::Change) {
                    sink(key, value)?;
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
    let (from, to) = key::all_of(Kind::Era);
    if !state.scan(&from, &to, 1)?.is_empty() {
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
        Err(KvError::Failed(
            "chunk content is not available during a repair".into(),
        ))
    }
}
