//! File content as blocks that identify their write, and the reading of whole volumes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use anyhow::{Context as _, Result};
use nix::libc::{EIO, O_DIRECT};

use crate::client::Cache;

/// One page, so that no write of a block is divided.
pub(crate) const BLOCK_BYTES: usize = 4096;
/// The blocks of one chunk, which are read together.
const CHUNK_BLOCKS: usize = 256;

/// Unique in a run, across volumes. It is never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WriteId(pub(crate) u64);

/// What a read of one block returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Block {
    /// A hole, or a block beyond the end of the file.
    Zeros,
    Written(WriteId),
    /// Bytes that no write put at this offset.
    Corrupt,
    /// EIO.
    Unreadable,
}

/// What a read of one file returned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Content {
    pub(crate) blocks: Vec<Block>,
    /// The bytes after the last whole block.
    pub(crate) tail_bytes: usize,
    /// Opening the file failed with EIO, so its size is unknown.
    pub(crate) is_inaccessible: bool,
}

impl Content {
    pub(crate) fn block(&self, index: usize) -> Block {
        match self.blocks.get(index) {
            Some(block) => *block,
            None if self.is_inaccessible => Block::Unreadable,
            None => Block::Zeros,
        }
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.is_inaccessible || self.blocks.contains(&Block::Unreadable)
    }
}

/// The files of a volume, by their paths.
pub(crate) type Image = BTreeMap<String, Content>;

/// How files are read.
#[derive(Clone, Copy)]
pub(crate) struct Reading {
    pub(crate) cache: Cache,
    /// EIO is recorded in the content, instead of ending the read.
    pub(crate) expects_damage: bool,
}

/// The directory that one mount writes, in every volume.
pub(crate) fn directory_of(mount: usize) -> String {
    format!("w{mount}")
}

/// The bytes that a write puts in these blocks.
pub(crate) fn encode(id: WriteId, blocks: Range<usize>) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(blocks.len() * BLOCK_BYTES);
    for index in blocks {
        let mut word = id.0;
        for _ in 0..BLOCK_BYTES / 8 {
            bytes.extend_from_slice(&word.to_le_bytes());
            word = word
                .wrapping_mul(0x9E37_79B9_7F4A_7C15)
                .wrapping_add(index as u64 + 1);
        }
    }
    bytes
}

fn decode(bytes: &[u8], index: usize) -> Block {
    let first = bytes.first_chunk().expect("a block is longer than its ID");
    match WriteId(u64::from_le_bytes(*first)) {
        WriteId(0) if bytes == [0; BLOCK_BYTES] => Block::Zeros,
        id if bytes == encode(id, index..index + 1) => Block::Written(id),
        _ => Block::Corrupt,
    }
}

fn read_blocks(file: &File, blocks: Range<usize>) -> io::Result<Vec<Block>> {
    let mut bytes = vec![0; blocks.len() * BLOCK_BYTES];
    file.read_exact_at(&mut bytes, (blocks.start * BLOCK_BYTES) as u64)?;
    let read = bytes.chunks(BLOCK_BYTES).zip(blocks);
    Ok(read.map(|(bytes, index)| decode(bytes, index)).collect())
}

/// Reads blocks one by one, since a single one can survive between two that are lost.
fn read_damaged(file: &File, blocks: Range<usize>) -> io::Result<Vec<Block>> {
    let read = |index: usize| match read_blocks(file, index..index + 1) {
        Err(error) if error.raw_os_error() == Some(EIO) => Ok(Block::Unreadable),
        read => read.map(|blocks| blocks[0]),
    };
    blocks.map(read).collect()
}

pub(crate) fn read_file(path: &Path, reading: Reading) -> io::Result<Content> {
    let is_damage = |error: &io::Error| reading.expects_damage && error.raw_os_error() == Some(EIO);
    let flags = match reading.cache {
        Cache::Bypassed => O_DIRECT,
        Cache::Used => 0,
    };
    let file = match File::options().read(true).custom_flags(flags).open(path) {
        Err(error) if is_damage(&error) => {
            return Ok(Content {
                is_inaccessible: true,
                ..Content::default()
            });
        }
        opened => opened?,
    };
    let size = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
    let (count, mut blocks) = (size / BLOCK_BYTES, Vec::new());
    for start in (0..count).step_by(CHUNK_BLOCKS) {
        let chunk = start..count.min(start + CHUNK_BLOCKS);
        match read_blocks(&file, chunk.clone()) {
            Err(error) if is_damage(&error) => blocks.extend(read_damaged(&file, chunk)?),
            read => blocks.extend(read?),
        }
    }
    Ok(Content {
        blocks,
        tail_bytes: size % BLOCK_BYTES,
        is_inaccessible: false,
    })
}

/// Reads the writers' directories below `root`. A missing directory counts as empty.
pub(crate) fn read_image(root: &Path, writers: usize, reading: Reading) -> Result<Image> {
    let mut image = Image::new();
    for directory in (0..writers).map(directory_of) {
        let listing = || format!("cannot list {directory}");
        let entries = match std::fs::read_dir(root.join(&directory)) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            entries => entries.with_context(listing)?,
        };
        for entry in entries {
            let name = entry.with_context(listing)?.file_name();
            let path = format!("{directory}/{}", name.display());
            match read_file(&root.join(&path), reading) {
                // The checker decides whether it may be missing.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                read => {
                    let content = read.with_context(|| format!("cannot read {path}"))?;
                    image.insert(path, content);
                }
            }
        }
    }
    Ok(image)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_identifies_its_write_only_when_it_is_whole_and_in_place() {
        let mut bytes = encode(WriteId(5), 3..4);
        assert_eq!(decode(&bytes, 3), Block::Written(WriteId(5)));
        assert_eq!(decode(&bytes, 4), Block::Corrupt);
        bytes[BLOCK_BYTES - 1] ^= 1;
        assert_eq!(decode(&bytes, 3), Block::Corrupt);
        bytes[..8].fill(0);
        assert_eq!(decode(&bytes, 3), Block::Corrupt);
        assert_eq!(decode(&[0; BLOCK_BYTES], 3), Block::Zeros);
    }
}
