//! Verifies the checksums of all that a replica holds, in small steps.
//!
//! Each step takes its own view, because a long-lived one keeps space from being reused.

use polyfs_net::runtime::{Lane, Runtime};
use polyfs_schema::ids::GroupId;
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::scrub::ScrubPosition;
use polyfs_store::disk::Dir;
use polyfs_store::state::{StateView, StoreError};

use super::GroupState;
use crate::holding::Holding;

/// The most records and chunks in one step.
const RECORDS: usize = 1024;
const CHUNKS: usize = 8;

/// How far a replica has been read: all records, then all chunks.
#[derive(Clone, Debug, Default)]
pub struct Checked {
    in_chunks: bool,
    from: Vec<u8>,
}

impl Checked {
    /// Where a scrub continues in this group: at its start, unless `position` is in it.
    #[must_use]
    pub fn at(position: &ScrubPosition, group: GroupId) -> Self {
        let (in_chunks, from) = match position {
            ScrubPosition::Records(id, from) if *id == group => (false, from.clone()),
            ScrubPosition::Chunks(id, from) if *id == group => (true, from.clone()),
            _ => return Self::default(),
        };
        Self { in_chunks, from }
    }

    /// The inverse of [`Self::at`].
    #[must_use]
    pub fn position(self, group: GroupId) -> ScrubPosition {
        match self.in_chunks {
            true => ScrubPosition::Chunks(group, self.from),
            false => ScrubPosition::Records(group, self.from),
        }
    }

    /// The chunks of the step that begins here.
    pub(crate) fn chunks<D: Dir>(
        &self,
        view: &StateView<D>,
        holding: Holding,
    ) -> Result<Vec<Vec<u8>>, StoreError> {
        match self.in_chunks {
            true => holding.chunk_keys(view, &self.from, CHUNKS),
            false => Ok(Vec::new()),
        }
    }
}

/// The position after a step, unless it was the last, and the bytes that it read.
type Step = (Option<Checked>, u64);

impl<R: Runtime> GroupState<R> {
    /// Verifies the next records or chunks.
    pub async fn check_more(&self, so_far: Checked) -> Result<Step, StoreError> {
        let (view, holding) = (self.shared.db().view()?, self.holding());
        let step = move || step(&view, holding, &so_far);
        self.log.runtime().blocking(Lane::Read, step).await
    }
}

fn step<D: Dir>(view: &StateView<D>, holding: Holding, at: &Checked) -> Result<Step, StoreError> {
    let (mut last, mut bytes) = (None, 0);
    if at.in_chunks {
        for key in at.chunks(view, holding)? {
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
