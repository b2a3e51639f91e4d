//! No live chunk is reclaimed and every other one is; nothing lies beyond a file's end that could come back (P9).

use polyfs_collections::SortedSet;
use polyfs_region::audit::{self, Auditor, Finding};
use polyfs_region::garbage;
use polyfs_region::mem::MemKv;
use polyfs_schema::kv::KvError;
use polyfs_schema::request::Space;

use super::World;

pub(super) fn check(world: &World) -> Result<Vec<String>, KvError> {
    let meta = world.states_of(Space::Meta);
    let mut found = audit::beyond_ends(&meta, &world.states_of(Space::Data))?;
    let census = Auditor::at_rest(&meta)?;
    let stored: SortedSet<_> = world
        .regions(Space::Data)
        .flat_map(MemKv::chunk_names)
        .collect();
    let missing = census.written().filter(|chunk| !stored.contains(chunk));
    found.extend(missing.map(|chunk| Finding::ChunkMissing { chunk }.to_string()));
    let unclaimed = stored.into_iter().filter(|chunk| !census.claims(chunk));
    found.extend(unclaimed.map(|chunk| Finding::ChunkUnclaimed { chunk }.to_string()));
    for state in meta {
        let left = garbage::list(state, 1)?.into_iter();
        found.extend(left.map(|chunk| format!("garbage is not reclaimed: {chunk:?}")));
    }
    Ok(found)
}
