//! Reads what the regions have committed.

use bytes::Bytes;
use polyfs_schema::kv::KvRead as _;
use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::place::Ino;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::records::{Inode, LockRecord};
use polyfs_schema::request::{ChunkName, Space};
use polyfs_schema::stored::Stored as _;

use super::Cluster;

impl Cluster {
    fn record(&self, kind: Kind, ino: Ino) -> Option<Vec<u8>> {
        let state = &self.regions[&self.group_at(Space::Meta, ino.place())].state;
        state.get(&key::of_inode(kind, ino)).unwrap()
    }

    pub(crate) fn inode(&self, ino: Ino) -> Inode {
        Inode::from_stored(&self.record(Kind::Inode, ino).unwrap()).unwrap()
    }

    pub(crate) fn inline(&self, ino: Ino) -> Option<Bytes> {
        let state = &self.regions[&self.group_at(Space::Meta, ino.place())].state;
        let record = polyfs_region::offline::inode(state, ino).unwrap()?;
        self.record(Kind::Inline, ino).map(|_| record.inline.into())
    }

    pub(crate) fn locks(&self, ino: Ino) -> LockRecord {
        let stored = self.record(Kind::Locks, ino);
        stored.map_or_else(LockRecord::default, |it| {
            LockRecord::from_stored(&it).unwrap()
        })
    }

    /// The number of records of a kind in all regions.
    pub(crate) fn count(&self, kind: Kind) -> usize {
        let keys = self.regions.values().flat_map(|it| it.state.pairs().keys());
        keys.filter(|key| key[0] == kind as u8).count()
    }

    pub(crate) fn chunks(&self) -> impl Iterator<Item = (ChunkName, Bytes)> {
        self.regions.values().flat_map(|region| {
            region.state.chunk_names().map(|name| {
                let bytes = region.state.read_chunk(&name, 0, CHUNK_BYTES as u32);
                (name, bytes.unwrap().unwrap())
            })
        })
    }

    /// The content of the first chunk.
    pub(crate) fn chunk(&self) -> Bytes {
        self.chunks().next().expect("a chunk exists").1
    }
}
