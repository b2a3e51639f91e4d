//! Reads that merge a batch's own rows, the pending generations and the database.
//!
//! The newest layer that has a key wins. A scan is ordered and sees one commit. A stored value is verified only when it
//! is requested, so that a corrupt value does not prevent the deletion of its key.

use std::collections::BTreeSet;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use polyfs_schema::ids::{GroupId, Lineage};
use redb::{AccessGuard, ReadableTable as _, TableDefinition};

use super::db::Inner;
use super::error::StoreError;
use super::kv::Rows;
use super::layer_stack::{Base, LayerSet, Table};
use super::pending::{Cursor, Layer, Size, Source, Tables, Value};
use super::record::{
    Bytes, GROUPS, GroupRecord, LineageRange, NODE, PAGES, STATE, Span, StoredKey, Tag, bounds,
    corrupt, join, split, unseal,
};
use crate::disk::Dir;
use crate::extents::PageMap;

/// How many rows a cursor fetches at once.
const AT_ONCE: usize = 64;

/// One of the four tables, in all of its layers.
pub(super) trait TableKind {
    /// The in-memory type of its values.
    type Value: Clone + Size;
    const TAG: Tag;
    const TABLE: TableDefinition<'static, Bytes, Bytes>;
    fn layer(tables: &Tables) -> &Layer<Self::Value>;
    fn layer_mut(tables: &mut Tables) -> &mut Layer<Self::Value>;
    fn stored(base: &Base) -> &Table;
    /// Decodes a stored value.
    fn decode(bytes: &[u8]) -> Result<Self::Value, StoreError>;
    /// Decodes a cached value, without a copy if it is plain bytes.
    fn decode_shared(bytes: Value) -> Result<Self::Value, StoreError> {
        Self::decode(&bytes)
    }
    /// Calls `take` with the bytes to be stored.
    fn encode<T>(value: &Self::Value, take: impl FnOnce(&[u8]) -> T) -> T;
}

macro_rules! plain_table {
    ($(#[$doc:meta])* $name:ident, $field:ident, $tag:ident, $table:ident) => {
        $(#[$doc])*
        pub(super) struct $name;

        impl TableKind for $name {
            type Value = Value;
            const TAG: Tag = Tag::$tag;
            const TABLE: TableDefinition<'static, Bytes, Bytes> = $table;
            fn layer(tables: &Tables) -> &Layer<Value> {
                &tables.$field
            }
            fn layer_mut(tables: &mut Tables) -> &mut Layer<Value> {
                &mut tables.$field
            }
            fn stored(base: &Base) -> &Table {
                &base.$field
            }
            fn decode(bytes: &[u8]) -> Result<Value, StoreError> {
                Ok(bytes.into())
            }
            fn decode_shared(bytes: Value) -> Result<Value, StoreError> {
                Ok(bytes)
            }
            fn encode<T>(value: &Value, take: impl FnOnce(&[u8]) -> T) -> T {
                take(value)
            }
        }
    };
}

plain_table!(
    /// Region state.
    State,
    state,
    State,
    STATE
);
plain_table!(
    /// Groups.
    Groups,
    groups,
    Group,
    GROUPS
);
plain_table!(
    /// The node's records.
    Node,
    node,
    Node,
    NODE
);

/// Page maps, decoded.
pub(super) struct Pages;

impl TableKind for Pages {
    type Value = Arc<PageMap>;
    const TAG: Tag = Tag::Pages;
    const TABLE: TableDefinition<'static, Bytes, Bytes> = PAGES;
    fn layer(tables: &Tables) -> &Layer<Self::Value> {
        &tables.pages
    }
    fn layer_mut(tables: &mut Tables) -> &mut Layer<Self::Value> {
        &mut tables.pages
    }
    fn stored(base: &Base) -> &Table {
        &base.pages
    }
    fn decode(bytes: &[u8]) -> Result<Self::Value, StoreError> {
        Ok(Arc::new(PageMap::decode(bytes)?))
    }
    fn encode<T>(value: &Self::Value, take: impl FnOnce(&[u8]) -> T) -> T {
        take(&value.encode())
    }
}

/// A row that a scan meets.
pub(super) enum Found<'t, K: TableKind> {
    Pending(K::Value),
    Stored(AccessGuard<'t, Bytes>),
}

impl<K: TableKind> Found<'_, K> {
    /// Its value, checked.
    pub(super) fn value(self, key: &[u8]) -> Result<K::Value, StoreError> {
        match self {
            Self::Pending(value) => Ok(value),
            Self::Stored(stored) => K::decode(unseal(K::TAG, key, stored.value())?),
        }
    }
}

/// A stored key and its value.
type Row<'t> = (AccessGuard<'t, Bytes>, AccessGuard<'t, Bytes>);
/// The rows that follow a row.
type Later<'t> = redb::Range<'t, Bytes, Bytes>;

/// A [`Span`], borrowed.
type Keys<'k> = (Bound<&'k [u8]>, Bound<&'k [u8]>);

fn holds(range: Keys<'_>, key: &[u8]) -> bool {
    RangeBounds::<[u8]>::contains(&range, key)
}

impl Table {
    /// The first row of a range, and what follows it up to the table's end.
    fn first(
        &self,
        range: Keys<'_>,
    ) -> Result<(Option<Row<'_>>, Option<Later<'_>>), redb::StorageError> {
        if matches!(range, (Bound::Included(from), Bound::Excluded(to)) if self.recent.is_empty(from, to))
        {
            return Ok((None, None));
        }
        let mut later = self.rows.range((range.0, Bound::Unbounded))?;
        let row = later.next().transpose()?;
        let next = row.as_ref().map(|(key, _)| key.value());
        if next.is_some_and(|next| holds(range, next)) {
            return Ok((row, Some(later)));
        }
        if let Bound::Included(from) = range.0
            && next != Some(from)
        {
            self.recent.note_gap(from, next);
        }
        Ok((None, None))
    }
}

/// Everything that a batch or view sees.
#[derive(Clone, Copy)]
pub(super) struct Layers<'a, D: Dir> {
    pub(super) inner: &'a Inner<D>,
    /// What a batch has set so far.
    pub(super) own: Option<&'a Tables>,
    pub(super) layer_set: &'a LayerSet,
}

impl<D: Dir> Layers<'_, D> {
    /// The value of a stored key.
    pub(super) fn get<K: TableKind>(&self, key: &[u8]) -> Result<Option<K::Value>, StoreError> {
        if let Some(found) = self.pending::<K, _>(key, Option::clone) {
            return Ok(found);
        }
        self.get_stored::<K>(key)
    }

    /// The value of a key in the last checkpoint.
    fn get_stored<K: TableKind>(&self, key: &[u8]) -> Result<Option<K::Value>, StoreError> {
        let Table { rows, recent, .. } = K::stored(&self.layer_set.base);
        if let Some(value) = recent.value(key) {
            return K::decode_shared(value).map(Some);
        }
        if recent.is_empty(key, key) {
            return Ok(None);
        }
        let failed = |error| self.inner.failed(error);
        self.inner.guarded_calls(|| {
            let Some(stored) = rows.get(key).map_err(failed)? else {
                // What is asked for next is often a neighbour: the next new inode.
                let mut later = rows.range(key..).map_err(failed)?;
                let next = later.next().transpose().map_err(failed)?;
                recent.note_gap(key, next.as_ref().map(|(next, _)| next.value()));
                return Ok(None);
            };
            let value = unseal(K::TAG, key, stored.value())?;
            recent.note_value(key, value);
            K::decode(value).map(Some)
        })
    }

    /// Whether a key exists. Its value is not verified.
    pub(super) fn has<K: TableKind>(&self, key: &[u8]) -> Result<bool, StoreError> {
        if let Some(found) = self.pending::<K, _>(key, Option::is_some) {
            return Ok(found);
        }
        let stored = &K::stored(&self.layer_set.base).rows;
        self.inner
            .guarded(|| Ok::<_, redb::StorageError>(stored.get(key)?.is_some()))
    }

    /// Looks a key up in the in-memory layers, newest first; `None` if none has it.
    fn pending<K: TableKind, T>(
        &self,
        key: &[u8],
        look: impl Fn(&Option<K::Value>) -> T,
    ) -> Option<T> {
        let own = self.own.and_then(|own| K::layer(own).get(key, u64::MAX));
        if let Some(found) = own {
            return Some(look(found));
        }
        self.layer_set.generations().find_map(|generation| {
            let tables = generation.read();
            K::layer(&tables).get(key, self.layer_set.at).map(&look)
        })
    }

    /// Calls `each` for every key of a span, in order, until it returns false.
    pub(super) fn visit<K: TableKind>(
        &self,
        span: &Span,
        at_once: usize,
        mut each: impl FnMut(&[u8], Found<'_, K>) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        let at_once = at_once.min(AT_ONCE);
        let shared = self.layer_set.generations();
        let sources = self.own.map(Source::Own).into_iter();
        let sources = sources.chain(shared.map(|one| Source::Shared(one, self.layer_set.at)));
        let mut cursors: Vec<Cursor<'_, K::Value>> = sources
            .map(|source| Cursor::new(source, K::layer, span.clone(), at_once))
            .collect();
        let range = (
            span.0.as_ref().map(Vec::as_slice),
            span.1.as_ref().map(Vec::as_slice),
        );
        let failed = |error| self.inner.failed(error);
        self.inner.guarded_calls(|| {
            let (mut row, mut stored) = K::stored(&self.layer_set.base)
                .first(range)
                .map_err(failed)?;
            loop {
                let pending = cursors.iter_mut().filter_map(Cursor::key);
                let behind = row.as_ref().map(|(key, _)| key.value());
                let Some(key) = pending.chain(behind).min().map(<[u8]>::to_vec) else {
                    return Ok(());
                };
                // The newest layer that has the key wins, and the others skip it.
                let mut newest: Option<Option<Found<'_, K>>> = None;
                for cursor in &mut cursors {
                    if cursor.key() == Some(&key[..]) {
                        let value = cursor.step();
                        newest.get_or_insert_with(|| value.map(Found::Pending));
                    }
                }
                if let Some((_, value)) = row.take_if(|(stored, _)| stored.value() == key) {
                    newest.get_or_insert(Some(Found::Stored(value)));
                    row = stored
                        .as_mut()
                        .and_then(Iterator::next)
                        .transpose()
                        .map_err(failed)?;
                    row = row.filter(|(key, _)| holds(range, key.value()));
                }
                if let Some(Some(found)) = newest
                    && !each(&key, found)?
                {
                    return Ok(());
                }
            }
        })
    }

    /// Up to `limit` keys, without their lineage, and values.
    pub(super) fn scan(&self, range: LineageRange<'_>, limit: usize) -> Result<Rows, StoreError> {
        let mut rows = Vec::new();
        let Some(span) = bounds(range).filter(|_| limit > 0) else {
            return Ok(rows);
        };
        self.visit::<State>(&span, limit, |stored, found| {
            let (_, key) = split(stored).ok_or_else(|| corrupt(Tag::State, stored))?;
            rows.push((key.to_vec(), found.value(stored)?.to_vec()));
            Ok(rows.len() < limit)
        })?;
        Ok(rows)
    }

    /// Up to `limit` keys, without their lineage; values are not looked at.
    pub(super) fn keys<K: TableKind>(
        &self,
        range: LineageRange<'_>,
        limit: usize,
    ) -> Result<Vec<Vec<u8>>, StoreError> {
        let mut keys = Vec::new();
        let Some(span) = bounds(range).filter(|_| limit > 0) else {
            return Ok(keys);
        };
        self.visit::<K>(&span, limit, |stored, _| {
            keys.extend(split(stored).map(|(_, key)| key.to_vec()));
            Ok(keys.len() < limit)
        })?;
        Ok(keys)
    }

    /// The page map of a chunk.
    pub(super) fn load_map(
        &self,
        lineage: Lineage,
        key: &[u8],
    ) -> Result<Option<Arc<PageMap>>, StoreError> {
        let (key, recent) = (
            StoredKey::new(lineage, key),
            &self.layer_set.base.pages.recent,
        );
        if let Some(found) = self.pending::<Pages, _>(&key, Option::clone) {
            return Ok(found);
        }
        if let Some(map) = recent.map(&key) {
            return Ok(Some(map));
        }
        let stored = self.get_stored::<Pages>(&key)?;
        Ok(stored.inspect(|map| recent.note_map(key.to_vec(), Arc::clone(map))))
    }

    /// A group's record.
    pub(super) fn group(&self, group: GroupId) -> Result<Option<GroupRecord>, StoreError> {
        let key = GroupRecord::key(group);
        let found = self.get::<Groups>(&key)?;
        found
            .map(|bytes| GroupRecord::decode(&key, &bytes))
            .transpose()
    }

    /// All groups, in order.
    pub(super) fn groups(&self) -> Result<Vec<(GroupId, GroupRecord)>, StoreError> {
        let mut groups = Vec::new();
        let all = (Bound::Unbounded, Bound::Unbounded);
        self.visit::<Groups>(&all, AT_ONCE, |key, found| {
            let record = GroupRecord::decode(key, &found.value(key)?)?;
            groups.push((GroupRecord::group(key)?, record));
            Ok(true)
        })?;
        Ok(groups)
    }

    /// A record of the node itself.
    pub(super) fn node(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        let found = self.get::<Node>(name.as_bytes())?;
        Ok(found.map(|value| value.to_vec()))
    }

    /// The lineages that have keys or chunks.
    pub(super) fn lineages(&self) -> Result<BTreeSet<Lineage>, StoreError> {
        let mut all = BTreeSet::new();
        self.lineages_of::<State>(&mut all)?;
        self.lineages_of::<Pages>(&mut all)?;
        Ok(all)
    }

    pub(super) fn lineages_of<K: TableKind>(
        &self,
        all: &mut BTreeSet<Lineage>,
    ) -> Result<(), StoreError> {
        let mut next = Some(0);
        while let Some(from) = next {
            let start = Bound::Included(join(Lineage(from), &[]));
            let mut found = None;
            self.visit::<K>(&(start, Bound::Unbounded), 8, |key, _| {
                found = split(key).map(|(lineage, _)| lineage);
                Ok(false)
            })?;
            all.extend(found);
            next = found.and_then(|lineage| lineage.0.checked_add(1));
        }
        Ok(())
    }
}
