//! Takes one snapshot: moves all writable mounts of a volume to the next era at one instant.
//!
//! ```text
//!  Flush ──▶ entry Begin ──▶ Hold ──▶ Resume ──▶ entry Commit
//!    ▲────────── a mount came, left or resumed early ──┘
//! ```

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::ids::SessionId;
use polyfs_schema::limits::ERA_HOLD;
use polyfs_schema::planted;
use polyfs_schema::snapshot::{
    EraNotice, NewSnapshot, SnapshotEntry, SnapshotError, SnapshotInfo, SnapshotTable, VolumeEra,
};
use polyfs_schema::time::Instant;

use super::catalog::SnapshotCatalog;

/// A snapshot fails after this long. It covers a failover, a dead mount's session and write-back over a slow link.
pub const CUT_TIMEOUT: Duration = Duration::from_secs(60);
/// Unacknowledged notices and unapplied entries are repeated after this long.
const REPEAT: Duration = Duration::from_millis(250);

/// An action for the driver of a [`Cut`]. Notices and proposals may be lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CutAction {
    /// Send a notice to a mount.
    Notify(SessionId, EraNotice),
    /// Propose an entry.
    Propose(SnapshotEntry),
    /// The result. [`SnapshotError::Unresponsive`] lacks its hosts, which are those of [`Cut::awaited`].
    Done(Result<SnapshotInfo, SnapshotError>),
}

/// Each stage but the first has the ID that the snapshot would get.
#[derive(Clone, Copy, Debug)]
enum Stage {
    Flush,
    Begin(VolumeEra),
    Hold(VolumeEra),
    Resume(VolumeEra),
    Commit(VolumeEra),
}

/// A snapshot in progress. It is not replicated, and may be dropped at any time.
#[derive(Debug)]
pub struct Cut {
    new: NewSnapshot,
    attempt: u64,
    stage: Stage,
    /// The sessions that must acknowledge. They are fixed from the hold on.
    members: BTreeSet<SessionId>,
    acked: BTreeSet<SessionId>,
    /// A mount's hold ended early.
    is_broken: bool,
    started: Instant,
    stage_started: Instant,
    send_at: Instant,
}

impl Cut {
    /// Starts a snapshot. `seed` must be random.
    #[must_use]
    pub const fn new(new: NewSnapshot, seed: u64, now: Instant) -> Self {
        Self {
            new,
            attempt: seed,
            stage: Stage::Flush,
            members: BTreeSet::new(),
            acked: BTreeSet::new(),
            is_broken: false,
            started: now,
            stage_started: now,
            send_at: now,
        }
    }

    /// Its arguments.
    #[must_use]
    pub const fn request(&self) -> &NewSnapshot {
        &self.new
    }

    /// The sessions that have not acknowledged the current notice.
    pub fn awaited(&self) -> impl Iterator<Item = SessionId> {
        self.members.difference(&self.acked).copied()
    }

    /// Takes a mount's acknowledgement. [`Self::step`] should follow.
    pub fn ack(&mut self, session: SessionId, notice: EraNotice, ok: bool) {
        if self.notice() == Some(notice) {
            self.acked.insert(session);
            self.is_broken |= !ok;
        }
    }

    /// Advances as far as possible. `writers` are the volume's sessions that may still change it, in the same state as `catalog`.
    pub fn step(
        &mut self,
        now: Instant,
        catalog: &SnapshotCatalog,
        writers: &BTreeSet<SessionId>,
    ) -> Vec<CutAction> {
        let table = catalog.table(self.new.volume);
        if let Some(result) = table.outcome(&self.new) {
            return [CutAction::Done(result)].into();
        }
        let mut actions = self.restart_if_failed(now, table, writers);
        if matches!(self.stage, Stage::Flush | Stage::Begin(_)) {
            self.members.clone_from(writers);
        }
        while let Some(next) = self.next_stage(table) {
            self.enter(now, next);
        }
        if matches!(self.stage, Stage::Flush) && now.since(self.started) >= CUT_TIMEOUT {
            actions.push(CutAction::Done(Err(
                SnapshotError::Unresponsive(Vec::new()),
            )));
        } else if now >= self.send_at {
            self.send_at = now + REPEAT;
            actions.extend(self.entry().map(CutAction::Propose));
            if let Some(notice) = self.notice() {
                actions.extend(
                    self.awaited()
                        .map(|session| CutAction::Notify(session, notice)),
                );
            }
        }
        actions
    }

    fn restart_if_failed(
        &mut self,
        now: Instant,
        table: &SnapshotTable,
        writers: &BTreeSet<SessionId>,
    ) -> Vec<CutAction> {
        let is_current = table.attempt == Some(self.attempt);
        let (id, has_failed) = match self.stage {
            Stage::Flush => return Vec::new(),
            Stage::Begin(id) => (id, table.era != id.era && !is_current),
            Stage::Hold(id) | Stage::Resume(id) => {
                let is_stuck = now.since(self.stage_started) >= ERA_HOLD
                    || self.awaited().any(|it| !writers.contains(&it));
                (id, !is_current || self.is_broken || is_stuck)
            }
            Stage::Commit(id) => (id, !is_current),
        };
        if !has_failed {
            return Vec::new();
        }
        // Another attempt may own this era, and only the owner may end its holds.
        let held = self
            .members
            .iter()
            .filter(|_| !matches!(self.stage, Stage::Begin(_)));
        let mut actions: Vec<_> = held
            .map(|it| CutAction::Notify(*it, EraNotice::Resume(id.next())))
            .collect();
        actions.push(CutAction::Propose(SnapshotEntry::Abort {
            volume: id.volume,
            attempt: self.attempt,
        }));
        // Writers get at least as much time as the attempt may have cost them.
        let pause = now.since(self.stage_started).min(ERA_HOLD);
        self.enter(now, Stage::Flush);
        (self.attempt, self.send_at) = (self.attempt.wrapping_add(1), now + pause);
        actions
    }

    fn next_stage(&self, table: &SnapshotTable) -> Option<Stage> {
        let all_acked = self.awaited().next().is_none();
        match self.stage {
            Stage::Flush => {
                (all_acked || planted!("snapshot_skips_flush")).then_some(Stage::Begin(VolumeEra {
                    volume: self.new.volume,
                    era: table.era,
                }))
            }
            Stage::Begin(id) => (table.attempt == Some(self.attempt) && table.era == id.era.next())
                .then_some(Stage::Hold(id)),
            Stage::Hold(id) => all_acked.then_some(Stage::Resume(id)),
            Stage::Resume(id) => all_acked.then_some(Stage::Commit(id)),
            Stage::Commit(_) => None,
        }
    }

    fn enter(&mut self, now: Instant, stage: Stage) {
        (self.stage, self.stage_started, self.send_at) = (stage, now, now);
        self.acked.clear();
        self.is_broken = false;
    }

    const fn notice(&self) -> Option<EraNotice> {
        match self.stage {
            Stage::Flush => Some(EraNotice::Flush(self.attempt)),
            Stage::Hold(id) => Some(EraNotice::Hold(id.next())),
            Stage::Resume(id) => Some(EraNotice::Resume(id.next())),
            Stage::Begin(_) | Stage::Commit(_) => None,
        }
    }

    fn entry(&self) -> Option<SnapshotEntry> {
        let attempt = self.attempt;
        match self.stage {
            Stage::Begin(id) => Some(SnapshotEntry::Begin { id, attempt }),
            Stage::Commit(_) => Some(SnapshotEntry::Commit {
                new: self.new.clone(),
                attempt,
            }),
            Stage::Flush | Stage::Hold(_) | Stage::Resume(_) => None,
        }
    }
}
