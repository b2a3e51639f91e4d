//! Gives the rewriting of fragmented chunks a share of the disk's time (docs/design/storage.md).

use std::time::Duration;

use polyfs_net::runtime::{Lane, Runtime};
use polyfs_schema::time::Instant;
use polyfs_store::state::StoreError;

use super::SharedState;

/// A chunk has settled after one to two of these without a write.
const PERIOD: Duration = Duration::from_secs(15);
/// A chunk is rewritten once in this time, unless it is read sequentially.
const BACKOFF: Duration = Duration::from_secs(30 * 60);
/// A round with at most this many commits and reads is idle.
const TRICKLE: u64 = 4;
/// Limits of the work in one round.
const ROUND_CHUNKS: u32 = 16;
const ROUND_TIME: Duration = Duration::from_millis(200);
/// A disk that takes this long for each piece has to seek.
const SEEK_TIME: Duration = Duration::from_millis(3);
/// A chunk is stored twice until the next checkpoint. This much must be free, and a tenth of the capacity.
const FREE_BYTES_MIN: u64 = 32 << 20;

/// The schedule of a node's defragmentation.
#[derive(Debug, Default)]
pub struct DefragPacer {
    /// When the current period and backoff end.
    ends: Option<[Instant; 2]>,
    activity: u64,
    /// The work so far has used up the share until then.
    paid_at: Instant,
    /// Until when the disk counts as one that seeks.
    seeks_until: Instant,
}

impl DefragPacer {
    /// The work takes one part in this many of the time. An SSD gains little from it, and wears.
    fn parts(&self, now: Instant, is_idle: bool) -> u32 {
        match (now < self.seeks_until, is_idle) {
            (true, true) => 2,
            (true, false) | (false, true) => 10,
            (false, false) => 20,
        }
    }

    /// The avoidable pieces that a chunk may keep unless it is read sequentially.
    fn extra_pieces_max(&self, now: Instant) -> usize {
        if now < self.seeks_until { 32 } else { 48 }
    }

    /// Whether the share of the coming second has any time left.
    fn has_time(&self, now: Instant) -> bool {
        self.paid_at < now + Duration::from_secs(1)
    }

    /// Records work that began at `began` and has just ended.
    fn charge(&mut self, began: Instant, now: Instant, pieces: Option<usize>, is_idle: bool) {
        let (took, pieces) = (now.since(began), pieces.and_then(|it| it.try_into().ok()));
        if pieces.is_some_and(|pieces: u32| took >= SEEK_TIME * pieces) {
            self.seeks_until = now + BACKOFF;
        }
        self.paid_at = self.paid_at.max(began) + took * self.parts(now, is_idle);
    }

    /// Rewrites a few chunks. Call it every second, between checkpoints.
    pub async fn run<R: Runtime>(&mut self, state: &SharedState<R>) -> Result<(), StoreError> {
        let (runtime, db) = (&state.inner.runtime, state.db());
        let (round, defragmenter) = (runtime.now().mono, db.defragmenter());
        let [period, backoff] = self.ends.get_or_insert([round + PERIOD, round + BACKOFF]);
        if round >= *period {
            *period = round + PERIOD;
            defragmenter.end_period();
        }
        if round >= *backoff {
            *backoff = round + BACKOFF;
            defragmenter.end_backoff();
        }
        let before = std::mem::replace(&mut self.activity, defragmenter.activity());
        let is_idle = self.activity - before <= TRICKLE;
        if !defragmenter.has_due_work() {
            return Ok(());
        }
        let room = state.room();
        if room.free.min(state.reserve().free_beyond()?) < FREE_BYTES_MIN.max(room.total / 10) {
            return Ok(());
        }
        for _ in 0..ROUND_CHUNKS {
            let began = runtime.now().mono;
            if !defragmenter.has_due_work()
                || !self.has_time(began)
                || began.since(round) >= ROUND_TIME
            {
                break;
            }
            let (copier, limit) = (db.defragmenter(), self.extra_pieces_max(began));
            let copy = move || copier.prepare_due(limit);
            let copied = runtime.blocking(Lane::Read, copy).await;
            let pieces = copied
                .as_ref()
                .ok()
                .and_then(|it| Some(it.as_ref()?.pieces()));
            self.charge(began, runtime.now().mono, pieces, is_idle);
            if let Some(chunk) = copied? {
                let _turn = state.inner.turn.lock().await;
                if defragmenter.rewrite(&chunk)? {
                    state.mark_changed();
                    polyfs_log::debug!("rewrote a fragmented chunk");
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The percentage of 1,000 seconds that endless work takes, if each chunk of 64 pieces takes `millis`.
    fn percent(millis: u64, is_idle: bool) -> u64 {
        let (mut pacer, mut chunks) = (DefragPacer::default(), 0);
        for second in 0..1000 {
            let mut now = Instant(0) + Duration::from_secs(second);
            let round = now;
            while pacer.has_time(now) && now.since(round) < ROUND_TIME {
                let began = now;
                now = now + Duration::from_millis(millis);
                pacer.charge(began, now, Some(64), is_idle);
                chunks += 1;
            }
        }
        chunks * millis / 10_000
    }

    #[test]
    fn a_busy_disk_gives_a_share_of_its_time_and_an_ssd_less() {
        assert_eq!([percent(500, false), percent(500, true)], [10, 50]);
        assert_eq!([percent(10, false), percent(10, true)], [5, 10]);
    }
}
