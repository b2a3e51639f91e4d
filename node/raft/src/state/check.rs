//! Reading all that a replica holds, a little at a time, for the checksums' sake.
//!
//! Owns the walk. Each step has a view of its own: one that is held for long keeps space from being used again.

use polyfs_net::runtime::{Lane, Runtime};
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_store::disk::Dir;
use polyfs_store::state::{StateView, StoreError};

use super::GroupState;
use crate::holding::Holding;

/// Of one step.
const RECORDS: usize = 1024;
const CHUNKS: usize = 8;

/// How far a replica has been read: all records, then all chunks.
#[derive(Clone, Debug, Default)]
pub struct Checked {
    in_chunks: bool,
    from: Vec<u8>,
}

/// How far it is after a step, unless that was the last, and how many bytes that has read.
type Step = (Option<Checked>, u64);

impl<R: Runtime> GroupState<R> {
    /// One step.
    pub async fn check_more(&self, so_far: Checked) -> Result<Step, StoreError> {
        let (view, holding) = (self.shared.db().view()?, self.holding());
        let step = move || step(&view, holding, &so_far);
        self.log.runtime().blocking(Lane::Read, step).await
    }
}

fn step<D: Dir>(view: &StateView<D>, holding: Holding, at: &Checked) -> Result<Step, StoreError> {
    let (mut last, mut bytes) = (None, 0);
    if at.in_chunks {
        for key in holding.chunk_keys(view, &at.from, CHUNKS)? {
            view.verify_chunk(holding.lineage, &key)?;
            let map = view.chunk_map(holding.lineage, &key)?;
            let pieces = map.iter().flat_map(|map| map.pieces());
            bytes += pieces.map(|piece| piece.pages().len()).sum::<usize>() * PAGE_BYTES;
            last = Some(key);
        }
    } else {
        for (key, value) in holding.scan(view, (&at.from, None), RECORDS)? {
            bytes += key.len() + value.len();
            last = Some(key);
        }
    }
    let next = match last {
        Some(key) => Some((at.in_chunks, [&key[..], &[0]].concat())),
        None => (!at.in_chunks).then(|| (true, Vec::new())),
    };
    let next = next.map(|(in_chunks, from)| Checked { in_chunks, from });
    Ok((next, bytes as u64))
}
