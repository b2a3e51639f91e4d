//! Returns space that the data files have had free for a while to the filesystem (P10).
//!
//! Space that was free throughout a window is not being recycled. Some is kept for the next burst, since writing into a
//! hole is slow.

use std::time::Duration;

use polyfs_net::runtime::{Lane, Runtime};
use polyfs_schema::time::Instant;
use polyfs_store::disk::DiskError;
use polyfs_store::state::StoreError;

use super::SharedState;

/// Space that is unused for this long is spare.
const WINDOW: Duration = Duration::from_secs(15);
/// This much stays allocated, or this fraction of the used space if that is more.
const KEPT_BYTES: u64 = 32 << 20;
const KEPT_PART: u64 = 32;
/// A node whose data has not changed in size for this long is idle, and keeps only [`IDLE_KEPT_BYTES`].
const IDLE_AFTER: Duration = Duration::from_secs(30);
const IDLE_KEPT_BYTES: u64 = 2 << 20;
/// The most bytes punched at a time. Checkpoints wait meanwhile, about 60 ms.
const STEP_BYTES: u64 = 128 << 20;
/// The node record that marks the data files as possibly having holes.
const PUNCHED: &str = "punched";

/// The free space observed in the current window.
#[derive(Debug, Default)]
pub struct Spare {
    since: Instant,
    least: u64,
    /// The bytes that remain to be punched.
    due: u64,
    used_bytes: u64,
    /// When `used_bytes` last changed.
    changed: Instant,
}

impl Spare {
    /// How many free bytes stay allocated for later writes.
    fn kept_bytes(&mut self, now: Instant, used_bytes: u64) -> u64 {
        if std::mem::replace(&mut self.used_bytes, used_bytes) != used_bytes {
            self.changed = now;
        }
        match now.since(self.changed) >= IDLE_AFTER {
            true => IDLE_KEPT_BYTES,
            false => KEPT_BYTES.max(used_bytes / KEPT_PART),
        }
    }

    /// Records the current spare bytes, and returns how many to punch.
    fn look(&mut self, now: Instant, spare: u64) -> u64 {
        (self.least, self.due) = (self.least.min(spare), self.due.min(spare));
        if now.since(self.since) >= WINDOW {
            (self.since, self.due, self.least) = (now, self.least, spare);
        }
        let step = self.due.min(STEP_BYTES);
        self.due -= step;
        step
    }
}

impl<R: Runtime> SharedState<R> {
    /// To be called every second, between checkpoints.
    pub async fn give_back_spare(&self, spare: &mut Spare) -> Result<(), StoreError> {
        let usage = self.inner.db.data().usage();
        let now = self.inner.runtime.now().mono;
        let kept = spare.kept_bytes(now, usage.used);
        let free = (usage.free - usage.holes).saturating_sub(kept);
        match spare.look(now, free) {
            0 => Ok(()),
            // The next checkpoint comes before the next call.
            _ if self.get_node(PUNCHED)?.is_none() => self.set_node(PUNCHED, &[1]).await,
            bytes => self.punch(bytes).await,
        }
    }

    /// At startup the holes are unknown, and the node would count on space that the disk may no longer have. So all
    /// free space is punched.
    pub async fn recall_holes(&self) -> Result<(), StoreError> {
        match self.get_node(PUNCHED)? {
            Some(_) => self.punch(self.inner.db.data().usage().free).await,
            None => Ok(()),
        }
    }

    async fn punch(&self, bytes: u64) -> Result<(), StoreError> {
        let db = self.inner.db.clone();
        let punch = move || db.data().punch_free(bytes).map(drop);
        match self.inner.runtime.blocking(Lane::Checkpoint, punch).await {
            // The filesystem cannot punch holes, now or ever. The space stays allocated.
            Err(StoreError::Disk(DiskError::Full)) => Ok(()),
            punched => punched,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_node_keeps_less_until_its_next_write() {
        let mut spare = Spare::default();
        let at = |periods: u32| Instant(0) + IDLE_AFTER * periods;
        assert_eq!(spare.kept_bytes(at(1), 4096), KEPT_BYTES);
        assert_eq!(spare.kept_bytes(at(2), 4096), IDLE_KEPT_BYTES);
        assert_eq!(spare.kept_bytes(at(3), 8192), KEPT_BYTES);
    }

    #[test]
    fn only_space_that_stayed_free_for_a_whole_window_is_punched() {
        let given = |spare_at: &dyn Fn(u32, u64) -> u64| {
            let (mut spare, mut given) = (Spare::default(), 0);
            for second in 100..200 {
                let now = Instant(0) + Duration::from_secs(second.into());
                let step = spare.look(now, spare_at(second, given));
                assert!(step <= STEP_BYTES);
                given += step;
            }
            given
        };
        assert_eq!(given(&|_, given| (1 << 30) - given), 1 << 30);
        assert_eq!(given(&|second, _| u64::from(second % 10) << 30), 0);
    }
}
