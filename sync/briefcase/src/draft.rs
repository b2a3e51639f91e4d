//! A file that a mount is changing. The tree keeps the old version meanwhile, so a commit never holds half a save.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;

use crate::content;
use crate::packs::Packs;
use crate::record::{CHUNK_BYTES, Node, now_ns};
use crate::store::Briefcase;

pub(crate) struct Draft {
    pub(crate) node: Node,
    /// Chunks that supersede those of `node`.
    buffers: BTreeMap<u64, Vec<u8>>,
}

impl Draft {
    pub(crate) fn new(node: Node) -> Self {
        Self {
            node,
            buffers: BTreeMap::new(),
        }
    }

    pub(crate) fn buffer(&self, index: u64) -> Option<&[u8]> {
        self.buffers.get(&index).map(Vec::as_slice)
    }

    pub(crate) fn buffered_bytes(&self) -> u64 {
        self.buffers
            .values()
            .map(|buffer| buffer.len() as u64)
            .sum()
    }

    /// An upper bound on what a write adds to [`Self::buffered_bytes`].
    pub(crate) fn growth(&self, offset: u64, end: u64) -> u64 {
        let size = self.node.size.max(end);
        let growth = |index: u64| {
            let buffered = self.buffer(index).map_or(0, <[u8]>::len);
            (size - index * CHUNK_BYTES).min(CHUNK_BYTES) - buffered as u64
        };
        (offset / CHUNK_BYTES..end.div_ceil(CHUNK_BYTES))
            .map(growth)
            .sum()
    }

    fn edit(&mut self, packs: &mut Packs, index: u64) -> io::Result<&mut Vec<u8>> {
        Ok(match self.buffers.entry(index) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(content::load(packs, &self.node, index)?.to_vec()),
        })
    }

    fn modified(&mut self, size: u64) {
        (self.node.size, self.node.hash, self.node.mtime_ns) = (size, None, now_ns());
    }

    pub(crate) fn write(
        &mut self,
        packs: &mut Packs,
        mut offset: u64,
        mut data: &[u8],
    ) -> io::Result<()> {
        while !data.is_empty() {
            let (index, range) = content::locate(offset, data.len() as u64);
            let (part, rest) = data.split_at(range.len());
            let buffer = self.edit(packs, index)?;
            buffer.resize(buffer.len().max(range.end), 0);
            buffer[range].copy_from_slice(part);
            (offset, data) = (offset + part.len() as u64, rest);
            self.modified(self.node.size.max(offset));
        }
        Ok(())
    }

    pub(crate) fn truncate(&mut self, packs: &mut Packs, size: u64) -> io::Result<()> {
        let (index, range) = content::locate(size, 0);
        if size < self.node.size && range.start > 0 {
            self.edit(packs, index)?.truncate(range.start);
        }
        let count = size.div_ceil(CHUNK_BYTES);
        self.buffers.split_off(&count);
        self.node.chunks.split_off(&count);
        self.modified(size);
        Ok(())
    }

    /// Moves the buffers into packs, except the one of index `keep`.
    pub(crate) fn flush(&mut self, store: &mut Briefcase, keep: Option<u64>) -> io::Result<()> {
        while let Some((&index, buffer)) = self.buffers.iter().find(|entry| Some(*entry.0) != keep)
        {
            match content::address(buffer) {
                Some((digest, stored)) => {
                    store.put_chunk(digest, stored)?;
                    self.node.chunks.insert(index, digest)
                }
                None => self.node.chunks.remove(&index),
            };
            self.buffers.remove(&index);
        }
        Ok(())
    }
}
