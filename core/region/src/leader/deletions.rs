//! Chooses the garbage chunks to delete next, so that an unavailable data region or pool does not hold up the others (P9).

use alloc::vec;
use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::request::ChunkName;

use crate::garbage;

const CHUNKS_PER_STEP: usize = 256;
/// The records that a step examines while it skips those of failing pools.
const RECORDS_PER_STEP: usize = 4096;

/// A volume's pool, or `None` for the shared regions.
type Pool = Option<VolumeId>;

/// One leader's progress through its garbage list.
#[derive(Debug, Default)]
pub(super) struct Deletions {
    /// The next step begins after this chunk.
    cursor: Option<ChunkName>,
    /// The last chunk of the latest step, if that was full.
    full_at: Option<ChunkName>,
    /// The batches of that step that are in flight.
    awaited: SortedSet<Pool>,
    /// The pools whose last batch failed, and whether a probe is in flight: a single chunk, for which no step waits.
    failing: SortedMap<Pool, bool>,
}

impl Deletions {
    /// The batches of the next step, one for each pool. There are none until the previous step has ended.
    pub(super) fn step(&mut self, state: &dyn KvRead) -> Result<Vec<Vec<ChunkName>>, KvError> {
        if !self.awaited.is_empty() {
            return Ok(Vec::new());
        }
        let limit = match self.failing.is_empty() {
            true => CHUNKS_PER_STEP,
            false => RECORDS_PER_STEP,
        };
        let mut runs = garbage::runs_after(state, self.cursor, limit)?;
        if runs.is_empty() && self.cursor.take().is_some() {
            runs = garbage::runs_after(state, None, limit)?;
        }
        let mut batches: SortedMap<Pool, Vec<ChunkName>> = SortedMap::new();
        let mut chunks = Vec::new();
        for &run in &runs {
            let (pool, left) = (run.0.place().pool(), CHUNKS_PER_STEP - chunks.len());
            match self.failing.get_mut(&pool) {
                None => chunks.extend(garbage::names(run).take(left)),
                Some(true) => {}
                Some(is_probed) => {
                    *is_probed = true;
                    batches.insert(pool, vec![run.0]);
                }
            }
        }
        self.full_at = chunks.get(CHUNKS_PER_STEP - 1).copied();
        if self.full_at.is_none() {
            // At the end of the list it starts again, so skipped chunks are retried however much new garbage arrives.
            self.cursor = runs.last().filter(|_| runs.len() >= limit).map(|it| it.1);
        }
        for chunk in chunks {
            let pool = chunk.place().pool();
            self.awaited.insert(pool);
            batches.entry(pool).or_default().push(chunk);
        }
        Ok(batches.into_values().collect())
    }

    /// Takes the result of a batch. Returns whether the next step is due at once, because a full one has ended.
    pub(super) fn finish(&mut self, batch: &[ChunkName], has_succeeded: bool) -> bool {
        let pool = batch.first().and_then(|it| it.place().pool());
        if has_succeeded {
            self.failing.remove(&pool);
        } else if pool.is_some() {
            self.failing.insert(pool, false);
        }
        // Deleted chunks stay listed until their report is applied, which the next step does not wait for.
        if has_succeeded || pool.is_none() {
            self.cursor = self.full_at.or(self.cursor);
        }
        let was_last = self.awaited.remove(&pool) && self.awaited.is_empty();
        was_last && has_succeeded && self.full_at.is_some()
    }
}

#[cfg(test)]
mod tests {
    use polyfs_schema::place::Ino;
    use polyfs_schema::request::Run;
    use polyfs_schema::volume::chunk_version;

    use super::*;
    use crate::mem::MemKv;

    #[test]
    fn the_garbage_of_a_lost_pool_delays_no_other() {
        let lost = VolumeId::DEFAULT.next(true).unwrap();
        let others = [VolumeId(2), lost.next(true).unwrap()];
        let (mut state, mut deletions) = (MemKv::default(), Deletions::default());
        let owners = core::iter::repeat_n(lost, RECORDS_PER_STEP + 1).chain(others);
        for (ino, volume) in (1..).zip(owners) {
            let run = Run {
                first: 0,
                count: 10,
                version: chunk_version(volume, 1),
                written: true,
            };
            garbage::add(&mut state, Ino(ino), &[run]).unwrap();
        }
        let failed = deletions.step(&state).unwrap().remove(0);
        deletions.finish(&failed, false);
        let probe = deletions.step(&state).unwrap().remove(0);
        let batches = deletions.step(&state).unwrap();
        let sizes = Vec::from_iter(batches.iter().map(|it| (it[0].volume(), it.len())));
        assert_eq!(sizes, others.map(|it| (it, 10)), "other garbage waits");

        for batch in batches.iter().chain([&probe]) {
            deletions.finish(batch, true);
        }
        assert_eq!(deletions.step(&state).unwrap(), [failed]);
    }
}
