//! A consumer of a volume's change feed, which now and then loses a batch and resumes from its cursor.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_access::Access;
use polyfs_access::feed::{Feed, FeedError};
use polyfs_change_feed::{Cursor, Event, Rescan};
use polyfs_net::Runtime as _;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::volume::VolumeError;

use crate::cluster::POLL_INTERVAL;

/// One in this many batches with events is lost.
const RESTART_ODDS: u64 = 6;
/// The time that acting on a batch takes.
const PAUSE: Duration = Duration::from_millis(500);

/// The consumer stops when this is dropped.
pub(super) struct Watcher(Arc<Mutex<Vec<Event>>>);

impl Watcher {
    /// Returns once all regions log the volume's changes.
    pub(super) async fn start(access: Access<SimRuntime>, volume: String) -> Self {
        let mut feed = open(&access, &volume, None)
            .await
            .expect("the volume exists");
        let first = feed.next().await.expect("the volume exists");
        assert_eq!(first.rescan, Some(Rescan::NoCursor));
        let events = Arc::default();
        let (runtime, sink) = (access.runtime().clone(), Arc::downgrade(&events));
        runtime.spawn(async move {
            let result = follow(&access, &volume, first.cursor, &sink).await;
            assert_eq!(
                sink.strong_count(),
                0,
                "the feed of {volume} ended: {result:?}"
            );
        });
        Self(events)
    }

    /// The events since the last call.
    pub(super) fn take(&self) -> Vec<Event> {
        std::mem::take(&mut self.0.lock())
    }
}

async fn open(
    access: &Access<SimRuntime>,
    volume: &str,
    cursor: Option<Cursor>,
) -> Result<Feed<SimRuntime>, FeedError> {
    loop {
        match Feed::open(access.clone(), volume, cursor.clone()).await {
            Err(FeedError::Volume(VolumeError::Unavailable)) => {
                access.runtime().sleep(POLL_INTERVAL).await
            }
            result => return result,
        }
    }
}

async fn follow(
    access: &Access<SimRuntime>,
    volume: &str,
    mut cursor: Cursor,
    sink: &Weak<Mutex<Vec<Event>>>,
) -> Result<(), FeedError> {
    loop {
        let mut feed = open(access, volume, Some(cursor.clone())).await?;
        loop {
            access.runtime().sleep(PAUSE).await;
            let batch = feed.next().await?;
            let Some(events) = sink.upgrade() else {
                return Ok(());
            };
            assert_eq!(
                batch.rescan, None,
                "a gap was reported although nothing expired"
            );
            if !batch.events.is_empty() && access.runtime().random().is_multiple_of(RESTART_ODDS) {
                break;
            }
            events.lock().extend(batch.events);
            cursor = batch.cursor;
        }
    }
}
