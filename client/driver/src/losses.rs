//! Logs the client's notices about unsaved writes, and remembers which files an unmount has lost.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use polyfs_client::{LossCause, Notice};
use polyfs_net::log_event::LogEvent;
use polyfs_schema::escape::escaped;

use super::InodeCallback;
use crate::health::Reporter;

/// The log target of these messages. Each names a different file, so a rate limiter must let all of them through.
pub const LOSS_LOG_TARGET: &str = "polyfs_driver::losses";

#[derive(Default)]
pub(super) struct Losses {
    /// Prefixed to paths in the log.
    pub(super) mount_point: Mutex<Vec<u8>>,
    pub(super) on_late: Mutex<Option<InodeCallback>>,
    /// Losses of data that a program still relied on.
    pub(super) count: Mutex<u64>,
    /// `Some` once the unmount has begun.
    at_unmount: Mutex<Option<BTreeSet<Vec<u8>>>>,
    /// A program that keeps failing on one file is logged through the rate limiter.
    last: Mutex<Option<Notice>>,
}

impl Losses {
    pub(super) fn begin_unmount(&self) {
        self.at_unmount.lock().get_or_insert_default();
    }

    pub(super) fn at_unmount(&self) -> Vec<Vec<u8>> {
        self.at_unmount.lock().iter().flatten().cloned().collect()
    }

    /// Called under the client's lock, so that an unmount cannot finish before its losses are known.
    pub(super) fn record(&self, notice: &Notice, reporter: &mut Reporter) {
        let is_harmless = matches!(
            notice.loss,
            None | Some(LossCause::Deleted | LossCause::IncompleteCall)
        );
        if is_harmless {
            return;
        }
        self.add(reporter);
        if let Some(lost) = self.at_unmount.lock().as_mut() {
            lost.insert(notice.path.clone());
        }
    }

    /// Counts a loss for the metrics and the master.
    pub(super) fn add(&self, reporter: &mut Reporter) {
        *self.count.lock() += 1;
        reporter.note_loss();
    }

    pub(super) fn report(&self, notice: &Notice) {
        let path = [&self.mount_point.lock()[..], &notice.path].join(&b'/');
        let (path, ino) = (escaped(&path), notice.ino.0);
        let is_repeated = self.last.lock().replace(notice.clone()).as_ref() == Some(notice);
        match notice.loss {
            Some(cause) if is_repeated => {
                tracing::error!(name: LogEvent::WritesLost.name(), target: "polyfs_driver", %path, ino, "more writes could not be saved: {cause}");
            }
            Some(cause) => {
                tracing::error!(name: LogEvent::WritesLost.name(), target: LOSS_LOG_TARGET, %path, ino, "writes could not be saved: {cause}")
            }
            None => {
                tracing::warn!(name: LogEvent::WritesSavedLate.name(), target: LOSS_LOG_TARGET, %path, ino, "saving buffered writes late; other mounts may have read the file without them");
                let on_late = self.on_late.lock().as_ref().map(Arc::clone);
                if let Some(on_late) = on_late {
                    on_late(notice.ino);
                }
            }
        }
    }
}
