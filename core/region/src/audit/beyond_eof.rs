//! Checks for uncommitted data beyond the ends of files (P9).
//!
//! A file that grows over a gap must read as zeros there, even if a client wrote to the gap and never committed. Such data
//! is truncated first only if the state records it, because a leader's memory is lost at a failover. The check compares
//! chunk maps with data, so it needs an idle cluster.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use polyfs_schema::attr::FileKind;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::place::Ino;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::ChunkName;
use polyfs_schema::stored::Stored;

use crate::fences;
use crate::inode::Inode;
use crate::{open_tail, runs};

/// Describes each file whose next growth would expose uncommitted bytes.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn beyond_ends(meta: &[&dyn KvRead], data: &[&dyn KvRead]) -> Result<Vec<String>, KvError> {
    let mut found = Vec::new();
    for state in meta {
        let trusted_from = fences::trusted_from(*state)?;
        let (from, to) = key::all_of(Kind::Inode);
        for (key, value) in state.scan(&from, &to, usize::MAX)? {
            let inode = Inode::from_stored(&value)?;
            let Some(ino) = key::number(&key, 0).map(Ino) else {
                continue;
            };
            if inode.kind != FileKind::Regular || inode.fence < trusted_from {
                continue;
            }
            // The end of such a file is in its last chunk.
            if open_tail::get(*state, ino)?.is_some() {
                continue;
            }
            if let Some(chunk) = beyond_end(*state, data, ino, &inode)? {
                found.push(format!(
                    "{chunk:?} has bytes beyond the end at {}, which nobody will cut",
                    inode.size
                ));
            }
        }
    }
    Ok(found)
}

fn beyond_end(
    state: &dyn KvRead,
    data: &[&dyn KvRead],
    ino: Ino,
    inode: &Inode,
) -> Result<Option<ChunkName>, KvError> {
    let last = inode.size / CHUNK_BYTES;
    for run in runs::list(state, ino, last, u64::MAX, usize::MAX)? {
        for number in run.first.max(last)..run.first + run.count {
            // A pending truncation is executed before the file grows.
            if number == last && inode.cut.is_some() {
                continue;
            }
            let chunk = ChunkName {
                ino,
                version: run.version,
                number,
            };
            let inside = if number == last {
                inode.size % CHUNK_BYTES
            } else {
                0
            };
            let offset = u32::try_from(inside).expect("a chunk is small");
            let len = u32::try_from(CHUNK_BYTES - inside).expect("a chunk is small");
            for region in data {
                let bytes = region.read_chunk(&chunk, offset, len)?;
                if bytes.is_some_and(|bytes| bytes.iter().any(|byte| *byte != 0)) {
                    return Ok(Some(chunk));
                }
            }
        }
    }
    Ok(None)
}
