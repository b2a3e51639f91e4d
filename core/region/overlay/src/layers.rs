//! The applied state as it will be after some uncommitted entries (P24).

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cell::Cell;
use core::ops::Bound;

use bytes::Bytes;
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::{Kv as _, KvError, KvRead, Pair};
use polyfs_schema::records::key::Kind;
use polyfs_schema::recovery::Edits;
use polyfs_schema::request::{ChunkName, SlotUse};
use polyfs_schema::time::Instant;

use crate::Patch;

/// The predicted effect of an entry that all voters have, and that is not applied yet.
#[derive(Debug)]
pub struct Layer {
    /// The entry's index.
    pub index: u64,
    /// What it changes.
    pub edits: Edits,
    /// The request that got an early reply for it.
    pub answered: Option<(SessionId, SlotUse)>,
    /// When the voters had it.
    pub since: Instant,
}

impl Layer {
    /// Whether this session has had an early reply for it.
    #[must_use]
    pub fn is_answered_to(&self, session: SessionId) -> bool {
        self.answered.is_some_and(|(to, _)| to == session)
    }
}

/// Layers over the applied state. It notices when a read concerns one of the watched layers.
pub struct Overlay<'a> {
    base: &'a dyn KvRead,
    shown: Vec<Arc<Layer>>,
    watched: Vec<Arc<Layer>>,
    has_met_watched: Cell<bool>,
}

impl<'a> Overlay<'a> {
    /// The `shown` layers are in log order.
    #[must_use]
    pub const fn new(
        base: &'a dyn KvRead,
        shown: Vec<Arc<Layer>>,
        watched: Vec<Arc<Layer>>,
    ) -> Self {
        Self {
            base,
            shown,
            watched,
            has_met_watched: Cell::new(false),
        }
    }

    /// Whether any read so far depends on a watched layer.
    pub const fn has_met_watched(&self) -> bool {
        self.has_met_watched.get()
    }

    fn watch(&self, keys: (Bound<&[u8]>, Bound<&[u8]>)) {
        // Every entry changes these, and no result shows more of them than a time.
        let is_visible = |key: &[u8]| {
            let unseen = [Kind::Clock, Kind::LogHead, Kind::Change];
            unseen
                .iter()
                .all(|kind| key.first() != Some(&(*kind as u8)))
        };
        let layers = self.watched.iter();
        let mut edits = layers.flat_map(|layer| layer.edits.range::<[u8], _>(keys));
        if edits.any(|(key, _)| is_visible(key)) {
            self.has_met_watched.set(true);
        }
    }
}

impl KvRead for Overlay<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        self.watch((Bound::Included(key), Bound::Included(key)));
        let edited = self.shown.iter().rev().find_map(|it| it.edits.get(key));
        edited.cloned().map_or_else(|| self.base.get(key), Ok)
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, KvError> {
        if from >= to {
            return Ok(Vec::new());
        }
        let keys = (Bound::Included(from), Bound::Excluded(to));
        self.watch(keys);
        let mut patch = Patch::new(self.base);
        for layer in &self.shown {
            for (key, value) in layer.edits.range::<[u8], _>(keys) {
                match value {
                    Some(value) => patch.put(key, value)?,
                    None => patch.delete(key)?,
                }
            }
        }
        patch.scan(from, to, limit)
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
