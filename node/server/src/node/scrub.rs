//! The scrub: everything that this node's replicas hold is read, and held against its checksums.
//!
//! Owns when that is done, how fast, and what follows: a damaged replica becomes suspect, so that it is replaced from its peers
//! as soon as they can do without it (P10). It is not retired: nobody has asked for the damaged bytes, and its vote may be
//! needed. Deliberately compares no replica with another.

use std::time::Duration;

use openraft_rt::AsyncRuntime as _;
use parking_lot::Mutex;
use polyfs_net::notify::Bell;
use polyfs_net::runtime::Runtime;
use polyfs_raft::replica::Replica;
use polyfs_raft::state::Checked;
use polyfs_schema::ids::GroupId;
use polyfs_schema::scrub::Bookmark;
pub use polyfs_schema::scrub::ScrubStatus;
use polyfs_schema::stored::Stored;
use polyfs_store::state::StoreError;

use super::{Node, NodeError};

/// From the end of one pass to the beginning of the next.
const EVERY: Duration = Duration::from_secs(7 * 24 * 3600);
/// Whether one is due is looked at this often.
const LOOK: Duration = Duration::from_secs(60);
/// What a pass reads that nobody waits for: 2.7 TB a day.
const BYTES_PER_SECOND: u64 = 32_000_000;
/// The name of the record that keeps [`Bookmark`].
const NOTE: &str = "scrub";

/// A node's scrub.
#[derive(Debug, Default)]
pub(super) struct Scrub {
    status: Mutex<ScrubStatus>,
    /// Somebody wants a whole pass from now on, and at full speed.
    is_wanted: Mutex<bool>,
    bell: Bell,
}

impl<R: Runtime> Node<R> {
    /// How far the scrub is; if `begin`, a pass over everything begins now, as fast as the disk reads.
    #[must_use]
    pub fn scrub(&self, begin: bool) -> ScrubStatus {
        let scrub = &self.inner.scrub;
        let mut is_wanted = scrub.is_wanted.lock();
        if begin {
            *is_wanted = true;
            self.seal_exchange().request_scrub();
            scrub.bell.ring();
        }
        match *is_wanted {
            true => ScrubStatus {
                is_running: true,
                ..ScrubStatus::default()
            },
            false => scrub.status.lock().clone(),
        }
    }

    /// Scrubs when it is due or wanted, for as long as the node runs.
    pub(super) async fn scrub_often(self) {
        while !self.is_stopped() {
            let _ = R::Async::timeout(LOOK, self.inner.scrub.bell.rung()).await;
            if let Err(error) = self.scrub_if_due().await {
                tracing::warn!(%error, "scrub aborted");
            }
            self.inner.scrub.status.lock().is_running = false;
        }
    }

    async fn scrub_if_due(&self) -> Result<(), NodeError> {
        let (scrub, now) = (&self.inner.scrub, self.runtime().now().wall);
        let is_wanted = std::mem::take(&mut *scrub.is_wanted.lock());
        let fresh = |ended| Bookmark {
            ended,
            next: GroupId::MASTER,
        };
        let mut mark = match self.note(NOTE)?.filter(|_| !is_wanted) {
            Some(bytes) => Stored::from_stored(&bytes).map_err(StoreError::from)?,
            None => fresh(now),
        };
        if !is_wanted && now < mark.ended + EVERY {
            return match mark.ended == now {
                true => self.bookmark(mark).await,
                false => Ok(()),
            };
        }
        let groups: Vec<GroupId> = self.inner.groups.lock().keys().copied().collect();
        *scrub.status.lock() = ScrubStatus {
            is_running: true,
            replicas: groups.iter().filter(|id| **id >= mark.next).count() as u64,
            ..ScrubStatus::default()
        };
        // Ids rise: what a split cuts off meanwhile is still to come.
        while let Some(replica) = self.first_replica_from(mark.next) {
            if !self.scrub_replica(&replica, is_wanted).await? {
                return Ok(());
            }
            mark.next = GroupId(replica.group().0 + 1);
            if !is_wanted {
                self.bookmark(mark).await?;
            }
            scrub.status.lock().replicas_done += 1;
        }
        if !self.scrub_shards(is_wanted).await? {
            return Ok(());
        }
        scrub.status.lock().is_complete = true;
        self.bookmark(fresh(self.runtime().now().wall)).await
    }

    fn first_replica_from(&self, first: GroupId) -> Option<Replica<R>> {
        let groups = self.inner.groups.lock();
        let (_, group) = groups.range(first..).next()?;
        Some(group.replica().clone())
    }

    async fn bookmark(&self, mark: Bookmark) -> Result<(), NodeError> {
        self.set_note(NOTE, &mark.to_stored()).await
    }

    /// False when the pass is to end here.
    async fn scrub_replica(&self, replica: &Replica<R>, hurries: bool) -> Result<bool, NodeError> {
        let (scrub, mut next) = (&self.inner.scrub, Some(Checked::default()));
        while let Some(so_far) = next {
            if self.is_stopped() || *scrub.is_wanted.lock() {
                return Ok(false);
            }
            let bytes;
            (next, bytes) = match replica.state().check_more(so_far).await {
                Ok(step) => step,
                Err(error) => return self.found_damaged(replica, &error).await.map(|()| true),
            };
            self.pace_scrub(bytes, hurries).await;
        }
        Ok(true)
    }

    /// Verifies all shards. Returns false if the pass was interrupted.
    async fn scrub_shards(&self, hurries: bool) -> Result<bool, NodeError> {
        let mut from = Vec::new();
        loop {
            let Some((next, bytes)) = self.shards().scrub_step(&from).await? else {
                return Ok(true);
            };
            if self.is_stopped() || *self.inner.scrub.is_wanted.lock() {
                return Ok(false);
            }
            self.pace_scrub(bytes, hurries).await;
            from = next;
        }
    }

    async fn pace_scrub(&self, bytes: u64, hurries: bool) {
        self.inner.scrub.status.lock().bytes += bytes;
        if !hurries {
            let pause = Duration::from_micros(bytes * 1_000_000 / BYTES_PER_SECOND);
            self.runtime().sleep(pause).await;
        }
    }

    async fn found_damaged(&self, it: &Replica<R>, error: &StoreError) -> Result<(), NodeError> {
        let (group, replica, what) = (it.group(), it.id(), error.to_string());
        tracing::warn!(%group, %replica, what, "scrub found a damaged replica; it will be replaced from its peers");
        let why = format!("the scrub found: {what}");
        self.inner.scrub.status.lock().damaged.insert(group, what);
        self.suspect((group, replica), why).await
    }
}
