//! The state of the deferred layer, and the conditions under which it may answer calls.

use core::time::Duration;

use polyfs_collections::SortedSet;
use polyfs_schema::attr::Attr;
use polyfs_schema::error::FsError;
use polyfs_schema::limits::SESSION_TERM;
use polyfs_schema::place::Ino;
use polyfs_schema::queue_log::QueueSender;
use polyfs_schema::time::{Instant, Timestamp};
use polyfs_schema::vfs::Call;
use polyfs_schema::volume::Setting;

use super::calls::Calls;
use super::inodes::Inodes;
use super::lease_credits::LeaseCredits;
use super::leases::Leases;
use super::queue::Queue;
use super::turns::Turns;
use crate::content::state::context::ContentContext;
use crate::env::Env;
use crate::port::CallId;

/// The most uncommitted bytes. A slow link lowers the limit.
const BYTES_MAX: usize = 16 << 20;
/// The most uncommitted changes.
const CHANGES_MAX: u64 = 1024;
/// New changes wait while an uncommitted one is this old.
const LAG_MAX: Duration = Duration::from_secs(1);

/// Counters of a mount's deferred metadata.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeferredStats {
    /// The changes that are acknowledged but not yet committed.
    pub queued: u64,
    /// All changes that were acknowledged before their commit.
    pub answered: u64,
    /// How often the queue was discarded.
    pub losses: u64,
    /// The directory leases that were granted ahead of a walk.
    pub leases_ahead: u64,
}

/// Why a call has no successful local answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Miss {
    /// It takes the ordinary path.
    Ordinary,
    /// It waits for a lease, a lookup or space in the queue.
    Retry,
    /// It fails.
    Error(FsError),
}

/// The deferred layer. It stays empty on a volume with durable metadata.
#[derive(Debug, Default)]
pub(crate) struct Deferral {
    pub(super) queue: Queue,
    pub(super) turns: Turns,
    pub(super) leases: Leases,
    pub(super) credits: LeaseCredits,
    pub(super) inodes: Inodes,
    pub(super) calls: Calls,
    /// The volume has had deferred metadata during this mount.
    pub(super) is_active: bool,
    /// A change was rejected. The queue is discarded once nothing is in flight.
    pub(super) failure: Option<FsError>,
    /// Inodes whose creation was discarded.
    pub(super) lost: SortedSet<Ino>,
    pub(super) losses: u64,
    pub(super) leases_ahead: u64,
    pub(super) next_sweep: Instant,
    /// The sender in the last record for the keeper.
    pub(super) logged_sender: Option<QueueSender>,
    is_draining: bool,
    paused_until: Instant,
    last_time: Timestamp,
}

pub(super) fn is_configured(env: &Env) -> bool {
    env.forces_deferral || env.volume_settings.has(Setting::DeferredMetadata)
}

impl Deferral {
    /// Whether leases may be used and acquired.
    pub(super) fn is_enabled(&self, cx: &ContentContext<'_>) -> bool {
        let now = cx.env.now.mono;
        is_configured(cx.env)
            && cx.session.is_valid(now)
            && !cx.session.is_low_on_space()
            && !self.is_draining
            && self.failure.is_none()
            && now >= self.paused_until
    }

    /// Backpressure.
    pub(super) fn check_space(&mut self, cx: &ContentContext<'_>) -> Result<(), Miss> {
        let bytes = self.queue.bytes() + self.inodes.buffered_bytes();
        let is_full = bytes >= BYTES_MAX.min(cx.requests.buffer_limit());
        let Some(since) = self.queue.oldest() else {
            return if is_full { Err(Miss::Ordinary) } else { Ok(()) };
        };
        if is_full || self.queue.backlog() >= CHANGES_MAX || cx.env.now.mono >= since + LAG_MAX {
            self.queue.hurry(self.queue.last());
            return Err(Miss::Retry);
        }
        Ok(())
    }

    /// The time of a new change, later than any that a program here has seen.
    pub(super) fn stamp(&mut self, cx: &mut ContentContext<'_>) -> Timestamp {
        let wall = cx.env.now.wall;
        let seen = wall.or_seen(cx.metadata.hints.latest_time());
        self.last_time = seen.max(self.last_time.capped_at(wall)).next();
        cx.metadata.hints.observe_time(self.last_time);
        self.last_time
    }

    /// During an unmount or a handover, the queue is committed and all leases are returned.
    pub(crate) const fn set_draining(&mut self, is_draining: bool) {
        self.is_draining = is_draining;
    }

    /// Stops deferring for as long as a mutation that timed out may still apply.
    pub(crate) fn pause(&mut self, now: Instant) {
        self.paused_until = now + SESSION_TERM;
    }

    /// Whether any acknowledged change is uncommitted.
    pub(crate) fn has_backlog(&self) -> bool {
        self.queue.backlog() > 0
    }

    /// Starts to copy the queue, which must be empty, to the keeper.
    pub(crate) fn start_log(&mut self) {
        self.queue.start_log();
    }

    /// Whether a file has writes that have yet to enter the queue.
    pub(crate) fn has_buffer(&self, ino: Ino) -> bool {
        self.inodes.has_buffer(ino)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.queue.backlog() == 0 && self.leases.is_idle() && !self.calls.has_waiting()
    }

    /// When the queue last advanced, unless it is empty.
    pub(crate) fn owed_progress(&self) -> Option<Instant> {
        self.queue.oldest().map(|_| self.queue.progress)
    }

    /// The attributes of an inode that this layer owns.
    pub(crate) fn attr(&self, ino: Ino) -> Option<&Attr> {
        self.inodes.get(ino).map(|inode| &inode.attr)
    }

    /// The same, or those of an open file that has yet to pass to the content cache.
    pub(crate) fn uncommitted_attr(&self, ino: Ino) -> Option<&Attr> {
        let leaving = || self.inodes.leaving.get(&ino).map(|(_, inode)| &inode.attr);
        self.attr(ino).or_else(leaving)
    }

    /// The next held call that may now take the ordinary path.
    pub(crate) fn next_ready(&mut self) -> Option<(CallId, Call)> {
        self.calls.ready.pop_front()
    }

    pub(crate) fn is_holding(&self, id: CallId) -> bool {
        self.calls.held.iter().any(|held| held.id == id)
    }

    /// Removes a call that has not started. Returns whether it was held here.
    pub(crate) fn withdraw(&mut self, id: CallId) -> bool {
        self.calls.withdraw(id)
    }

    pub(crate) fn stats(&self) -> DeferredStats {
        DeferredStats {
            queued: self.queue.backlog(),
            answered: self.queue.last(),
            losses: self.losses,
            leases_ahead: self.leases_ahead,
        }
    }
}
