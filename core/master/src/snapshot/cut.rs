//! Takes the snapshots of a group of volumes: moves all their writable mounts to the next era at one instant.
//!
//! ```text
//!  Flush ──▶ entries Begin ──▶ HoldSlow ──▶ Hold ──▶ Resume ──▶ entry Commit
//!    ▲──────────────── a mount came, left or resumed early ──┘
//! ```

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::limits::ERA_HOLD;
use polyfs_schema::planted;
use polyfs_schema::snapshot::{
    EraNotice, GroupError, GroupResult, NewSnapshot, SnapshotEntry, SnapshotError, VolumeEra,
};
use polyfs_schema::time::Instant;

use super::catalog::SnapshotCatalog;

/// A snapshot fails after this long. It covers a failover, a dead mount's session and write-back over a slow link.
pub const CUT_TIMEOUT: Duration = Duration::from_secs(60);
/// Unacknowledged notices and unapplied entries are repeated after this long.
const REPEAT: Duration = Duration::from_millis(250);
/// A group ends a stalled hold this early, so that a slow or dying mount pauses the others for less than a second.
const GROUP_HOLD: Duration = Duration::from_millis(700);
/// A group fails after so many stalled holds, so that its other volumes can go on alone.
const GROUP_STALLS_MAX: u32 = 4;

/// The sessions that may still change a group's volumes, each with its volume.
pub type Writers = BTreeMap<SessionId, VolumeId>;

/// An action for the driver of a [`Cut`]. Notices and proposals may be lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CutAction {
    /// Send a notice to a mount.
    Notify(SessionId, EraNotice),
    /// Propose an entry.
    Propose(SnapshotEntry),
    /// The result. [`SnapshotError::Unresponsive`] lacks its hosts, which are those of [`Cut::late`].
    Done(GroupResult),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Flush,
    Begin,
    /// The mounts that have stalled a group hold first, so that the others do not pause for them again.
    HoldSlow,
    Hold,
    Resume,
    Commit,
}

/// Snapshots in progress. They are not replicated, and may be dropped at any time.
#[derive(Debug)]
pub struct Cut {
    all: Vec<NewSnapshot>,
    attempt: u64,
    stage: Stage,
    /// After the flush: the ID that each volume's snapshot would get.
    ids: SortedMap<VolumeId, VolumeEra>,
    /// The sessions that must acknowledge. They are fixed from the hold on.
    members: Writers,
    acked: BTreeSet<SessionId>,
    /// A mount's hold ended early.
    is_broken: bool,
    /// How many holds have stalled, and the mounts that stalled the last one.
    stalls: (u32, Writers),
    /// The mounts that have stalled any hold of a group.
    slow: SortedSet<SessionId>,
    started: Instant,
    stage_started: Instant,
    send_at: Instant,
}

impl Cut {
    /// Starts the snapshots of one or more volumes, in the order of their IDs. `seed` must be random.
    #[must_use]
    pub fn new(all: Vec<NewSnapshot>, seed: u64, now: Instant) -> Self {
        Self {
            all,
            attempt: seed,
            stage: Stage::Flush,
            ids: SortedMap::new(),
            members: Writers::new(),
            acked: BTreeSet::new(),
            is_broken: false,
            stalls: (0, Writers::new()),
            slow: SortedSet::new(),
            started: now,
            stage_started: now,
            send_at: now,
        }
    }

    /// Its arguments.
    #[must_use]
    pub fn request(&self) -> &[NewSnapshot] {
        &self.all
    }

    /// The sessions that have not acknowledged the current notice.
    fn awaited(&self) -> impl Iterator<Item = (SessionId, VolumeId)> {
        let members = self.members.iter().map(|(id, volume)| (*id, *volume));
        let is_due = |id: &SessionId| self.stage != Stage::HoldSlow || self.slow.contains(id);
        members.filter(move |(id, _)| is_due(id) && !self.acked.contains(id))
    }

    /// The sessions that hold it up.
    #[must_use]
    pub fn late(&self) -> Writers {
        match self.has_stalled_too_often() {
            true => self.stalls.1.clone(),
            false => self.awaited().collect(),
        }
    }

    const fn has_stalled_too_often(&self) -> bool {
        self.all.len() > 1 && self.stalls.0 >= GROUP_STALLS_MAX
    }

    /// The failure that the [late](Self::late) sessions cause.
    #[must_use]
    pub fn unresponsive(&self) -> GroupError {
        let mut failure = GroupError::of(&self.all, SnapshotError::Unresponsive(Vec::new()));
        let late = SortedSet::from_iter(self.late().into_values());
        failure
            .volumes
            .retain(|it| late.is_empty() || late.contains(it));
        failure
    }

    /// Takes a mount's acknowledgement. [`Self::step`] should follow.
    pub fn ack(&mut self, session: SessionId, notice: EraNotice, ok: bool) {
        let volume = self.members.get(&session);
        if volume.and_then(|it| self.notice(*it)) == Some(notice) {
            self.acked.insert(session);
            self.is_broken |= !ok;
        }
    }

    /// Advances as far as possible. `writers` are of the same state as `catalog`.
    pub fn step(
        &mut self,
        now: Instant,
        catalog: &SnapshotCatalog,
        writers: &Writers,
    ) -> Vec<CutAction> {
        if let Some(result) = catalog.outcome(&self.all) {
            return [CutAction::Done(result)].into();
        }
        let mut actions = self.restart_if_failed(now, catalog, writers);
        if matches!(self.stage, Stage::Flush | Stage::Begin) {
            self.members.clone_from(writers);
        }
        while let Some(next) = self.next_stage(catalog) {
            if next == Stage::Begin {
                let id = |volume| VolumeEra {
                    volume,
                    era: catalog.table(volume).era,
                };
                self.ids = self
                    .all
                    .iter()
                    .map(|it| (it.volume, id(it.volume)))
                    .collect();
            }
            self.enter(now, next);
        }
        let is_over = now.since(self.started) >= CUT_TIMEOUT || self.has_stalled_too_often();
        if self.stage == Stage::Flush && is_over {
            actions.push(CutAction::Done(Err(self.unresponsive())));
        } else if now >= self.send_at {
            self.send_at = now + REPEAT;
            actions.extend(self.entries().into_iter().map(CutAction::Propose));
            let notify = |(session, volume)| Some(CutAction::Notify(session, self.notice(volume)?));
            actions.extend(self.awaited().filter_map(notify));
        }
        actions
    }

    fn restart_if_failed(
        &mut self,
        now: Instant,
        catalog: &SnapshotCatalog,
        writers: &Writers,
    ) -> Vec<CutAction> {
        let is_lost = |id: &VolumeEra| catalog.table(id.volume).attempt != Some(self.attempt);
        let is_holding = matches!(self.stage, Stage::HoldSlow | Stage::Hold | Stage::Resume);
        // In the other stages, no mount pauses for a late one, unless it is slow itself.
        let patience = match self.all.len() > 1 && self.stage == Stage::Hold {
            true => GROUP_HOLD,
            false => ERA_HOLD,
        };
        let has_stalled = is_holding && now.since(self.stage_started) >= patience;
        let has_failed = match self.stage {
            Stage::Flush => false,
            Stage::Begin => {
                (self.ids.values()).any(|id| catalog.table(id.volume).era != id.era && is_lost(id))
            }
            Stage::HoldSlow | Stage::Hold | Stage::Resume => {
                has_stalled
                    || self.is_broken
                    || self.ids.values().any(is_lost)
                    || self.awaited().any(|(id, _)| !writers.contains_key(&id))
            }
            Stage::Commit => self.ids.values().any(is_lost),
        };
        if !has_failed {
            return Vec::new();
        }
        if has_stalled {
            self.stalls = (self.stalls.0 + 1, self.awaited().collect());
            if self.all.len() > 1 {
                self.slow.extend(self.stalls.1.keys().copied());
            }
        }
        // Another attempt may own this era, and only the owner may end its holds.
        let held = self.members.iter().filter(|_| self.stage != Stage::Begin);
        let resume = |(session, volume): (&SessionId, &VolumeId)| {
            CutAction::Notify(*session, EraNotice::Resume(self.ids[volume].next()))
        };
        let mut actions = Vec::from_iter(held.map(resume));
        actions.extend(self.all.iter().map(|it| {
            CutAction::Propose(SnapshotEntry::Abort {
                volume: it.volume,
                attempt: self.attempt,
            })
        }));
        // Writers get at least as much time as the attempt may have cost them.
        let pause = now.since(self.stage_started).min(ERA_HOLD);
        self.enter(now, Stage::Flush);
        (self.attempt, self.send_at) = (self.attempt.wrapping_add(1), now + pause);
        actions
    }

    fn next_stage(&self, catalog: &SnapshotCatalog) -> Option<Stage> {
        let all_acked = self.awaited().next().is_none();
        let has_begun = |id: &VolumeEra| {
            let table = catalog.table(id.volume);
            table.attempt == Some(self.attempt) && table.era == id.era.next()
        };
        match self.stage {
            Stage::Flush => (all_acked || planted!("snapshot_skips_flush")).then_some(Stage::Begin),
            Stage::Begin => self.ids.values().all(has_begun).then_some(Stage::HoldSlow),
            Stage::HoldSlow => all_acked.then_some(Stage::Hold),
            Stage::Hold => all_acked.then_some(Stage::Resume),
            Stage::Resume => all_acked.then_some(Stage::Commit),
            Stage::Commit => None,
        }
    }

    fn enter(&mut self, now: Instant, stage: Stage) {
        // The slow mounts go on holding. Their responses to `Resume` show whether they held until the others did.
        if stage != Stage::Hold {
            self.acked.clear();
        }
        (self.stage, self.stage_started, self.send_at) = (stage, now, now);
        self.is_broken = false;
    }

    fn notice(&self, volume: VolumeId) -> Option<EraNotice> {
        match self.stage {
            Stage::Flush => Some(EraNotice::Flush(self.attempt)),
            Stage::HoldSlow | Stage::Hold => Some(EraNotice::Hold(self.ids[&volume].next())),
            Stage::Resume => Some(EraNotice::Resume(self.ids[&volume].next())),
            Stage::Begin | Stage::Commit => None,
        }
    }

    fn entries(&self) -> Vec<SnapshotEntry> {
        let attempt = self.attempt;
        match (self.stage, &self.all[..]) {
            (Stage::Begin, _) => {
                let begin = |id: &VolumeEra| SnapshotEntry::Begin { id: *id, attempt };
                self.ids.values().map(begin).collect()
            }
            (Stage::Commit, [new]) => {
                let new = new.clone();
                [SnapshotEntry::Commit { new, attempt }].into()
            }
            (Stage::Commit, all) => {
                let all = all.to_vec();
                [SnapshotEntry::CommitGroup { all, attempt }].into()
            }
            (Stage::Flush | Stage::HoldSlow | Stage::Hold | Stage::Resume, _) => Vec::new(),
        }
    }
}
