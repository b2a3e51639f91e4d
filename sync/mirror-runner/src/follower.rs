//! Moves a volume's change feed into the backlog.

use std::time::Duration;

use anyhow::ensure;
use polyfs_access::feed::Feed;
use polyfs_change_feed::{Cursor, EventKind, Rescan};
use polyfs_mirror::TreePath;
use polyfs_runtime_tokio::TokioRuntime;
use polyfs_schema::time::Instant;

use crate::backlog::{Backlog, Change};
use crate::connection::Connection;

/// Bounds the events, and so the memory, of one round.
const EVENTS_MAX: usize = 50_000;
/// How often a waiting poll checks whether it should end.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct Follower<'c> {
    connection: &'c Connection,
    feed: Feed<TokioRuntime>,
    /// The position after the changes that were delivered.
    pub(crate) cursor: Option<Cursor>,
    /// All changes from before this time were delivered.
    pub(crate) current_at: Option<Instant>,
}

impl<'c> Follower<'c> {
    pub(crate) fn open(
        connection: &'c Connection,
        volume: &str,
        cursor: Option<Cursor>,
    ) -> anyhow::Result<Self> {
        let feed = connection.block_on(Feed::open(
            connection.access().clone(),
            volume,
            cursor.clone(),
        ))?;
        Ok(Self {
            connection,
            feed,
            cursor,
            current_at: None,
        })
    }

    /// Delivers the logged changes, or returns early once `gives_up` holds. The feed paces its polls.
    pub(crate) fn poll(
        &mut self,
        backlog: &mut Backlog,
        gives_up: impl Fn() -> bool,
    ) -> anyhow::Result<()> {
        let (started, mut events) = (self.connection.now(), 0);
        while events < EVENTS_MAX {
            let given_up = async {
                while !gives_up() {
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
            };
            let next = self.connection.block_on(async {
                tokio::select! {
                    batch = self.feed.next() => Some(batch),
                    () = given_up => None,
                }
            });
            let Some(batch) = next.transpose()? else {
                break;
            };
            ensure!(
                !matches!(batch.rescan, Some(Rescan::Replaced)),
                "the volume was replaced by another of the same name; start the mirror again"
            );
            // The scan that follows finds all changes up to now.
            let is_current = batch.is_current || batch.rescan.is_some();
            if batch.rescan.is_some() {
                backlog.rescan();
            }
            let (now, count) = (self.connection.now(), batch.events.len());
            for event in batch.events {
                let change = Change {
                    recursive: !matches!(event.kind, EventKind::Attributes),
                    rewritten: matches!(event.kind, EventKind::Modified),
                };
                match TreePath::new(&event.path) {
                    Ok(path) => backlog.add(now, path, change),
                    Err(_) => backlog.rescan(),
                }
            }
            (self.cursor, events) = (Some(batch.cursor), events + count);
            if is_current {
                self.current_at = Some(started);
            }
            if is_current || count == 0 {
                break;
            }
        }
        Ok(())
    }
}
