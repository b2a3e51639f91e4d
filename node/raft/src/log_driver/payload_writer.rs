//! The task that takes staged appends through their extents into the index.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use polyfs_net::log_event::LogEvent;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_replication::detector::DiskWork;

use super::bulk::write_extents;
use super::{DISK_FULL_PAUSE, FULL_PAUSE, Inner, Pins, Staged};
use crate::health::NodeFailure;

impl<R: Runtime> Inner<R> {
    /// Writes payloads to extents, and passes their appends on once they are synced (rule 1).
    pub(super) async fn write_payloads(self: Arc<Self>) {
        loop {
            self.bulk_work.notified().await;
            loop {
                if self.stopped.load(Ordering::Acquire) {
                    return;
                }
                let staged = self.log_state.lock().take_staged();
                if staged.is_empty() {
                    break;
                }
                let bytes = staged.iter().map(Staged::payload_bytes).sum();
                let lane = Arc::clone(&self);
                let scattered_bytes_max = self.log_state.lock().scattered_bytes_max;
                let timer = self.detector.time(DiskWork::Payloads(bytes));
                let written = self.runtime.blocking(Lane::Read, move || {
                    let pins = write_extents(&lane.data, &staged, scattered_bytes_max);
                    (staged, pins)
                });
                let (staged, pins) = timer.until(written).await;
                match pins {
                    Ok(pins) => self.payloads_written(staged, pins).await,
                    Err(error) => {
                        let mut log_state = self.log_state.lock();
                        log_state.staged = staged;
                        log_state.fail(&error);
                        let why = format!("a payload could not be stored: {error}");
                        self.health.end(NodeFailure::Poisoned(why));
                        return;
                    }
                }
            }
        }
    }

    /// Passes on the appends whose payloads are stored. The others wait for disk space. That fails no replica, and a
    /// leader continues without this one if it can (P10).
    async fn payloads_written(&self, staged: VecDeque<Staged<R>>, pins: Vec<Option<Pins>>) {
        assert_eq!(
            staged.len(),
            pins.len(),
            "every staged append is stored or waits"
        );
        let (mut waiting, mut groups) = (VecDeque::new(), BTreeSet::new());
        let all_stored;
        {
            let mut log_state = self.log_state.lock();
            for (append, pins) in staged.into_iter().zip(pins) {
                match pins {
                    Some(pins) => log_state.add_ready(append, pins, self.runtime.now().mono),
                    None => waiting.push_back(append),
                }
            }
            let with_entries = waiting.iter().filter(|append| !append.entries.is_empty());
            groups.extend(with_entries.map(|append| append.group));
            log_state.payloads_wait(&groups, self.runtime.now().mono);
            // Requeued before the next await, so that barriers can be found: one may belong to the checkpoint that
            // frees space.
            all_stored = waiting.is_empty();
            waiting.append(&mut log_state.staged);
            log_state.staged = waiting;
        }
        self.enter().await;
        if all_stored {
            return;
        }
        {
            let mut log_state = self.log_state.lock();
            log_state.is_out_of_space = true;
            log_state.refuse_barriers();
        }
        tracing::warn!(name: LogEvent::DiskFull.name(), ?groups, "disk is full; writes are waiting for free space");
        self.short_of_space.notify();
        self.runtime.sleep(DISK_FULL_PAUSE).await;
    }

    /// Moves ready appends into the index, waiting until a checkpoint and its purges have freed space.
    async fn enter(&self) {
        loop {
            {
                let mut log_state = self.log_state.lock();
                let is_done = log_state.index_ready();
                // Otherwise only the queue is long, and it shrinks by itself.
                log_state.is_out_of_space = !is_done && log_state.is_full();
                log_state.review_segment_waits(self.runtime.now().mono);
                if log_state.is_out_of_space {
                    log_state.refuse_barriers();
                    self.short_of_space.notify();
                }
                // The writer also carries forward, and frees what was purged.
                self.work.notify();
                if is_done || self.stopped.load(Ordering::Acquire) {
                    return;
                }
            }
            self.runtime.sleep(FULL_PAUSE).await;
        }
    }
}
