//! The latest troubles that mounts have reported to one master. Mounts repeat them, so they are not replicated.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::mount_health::{
    FIRST_REPORT_WITHIN, HealthReport, MountName, REPORT_LIFE, Trouble,
};
use polyfs_schema::security::PublicKey;
use polyfs_schema::time::Instant;

use crate::sessions::Sessions;
use crate::state::{MasterState, tokens};

/// A token can fill only its own volume's share of the table.
pub(crate) const MOUNTS_PER_VOLUME_MAX: usize = 32;
const MOUNTS_MAX: usize = 4096;
/// The losses of a volume cause at most one log entry in this time.
const LOSS_INTERVAL: Duration = Duration::from_secs(1);

/// A mount's latest report.
#[derive(Clone)]
pub(crate) struct Received {
    at: Instant,
    sequence: u64,
    pub(crate) is_from_token: bool,
    pub(crate) mount: MountName,
    pub(crate) troubles: Vec<Trouble>,
}

/// The reports at one master.
#[derive(Clone, Default)]
pub struct MountReports {
    reports: SortedMap<(VolumeId, u64), Received>,
    /// When the last entry for each volume's losses was proposed.
    losses: SortedMap<VolumeId, Instant>,
    swept: Instant,
    /// Until then, the lack of a report says nothing about a mount.
    pub(crate) complete_at: Instant,
    /// The sessions of the mounts that may be unable to report.
    pub(crate) silent: SortedSet<SessionId>,
}

impl MountReports {
    /// The empty table of a master that starts now. The mounts in `state` may have reported to an earlier one.
    #[must_use]
    pub fn new(now: Instant, state: &MasterState) -> Self {
        let has_mounts = state.sessions.values().any(|it| !it.ended);
        Self {
            complete_at: now + FIRST_REPORT_WITHIN * u32::from(has_mounts),
            ..Self::default()
        }
    }

    /// Stores a report if there is room, and returns its volume. `None` if the report is invalid, or `token` is not a
    /// valid one for that volume and report.
    pub fn record(
        &mut self,
        now: Instant,
        state: &MasterState,
        token: Option<PublicKey>,
        report: HealthReport,
    ) -> Option<VolumeId> {
        let volume = state.volumes.get(&report.mount.volume)?.id;
        let is_allowed = |token| {
            tokens::rights(state, token, None)
                .is_some_and(|it| it.volume == volume && !(it.read_only && report.has_lost_writes))
        };
        if !report.is_within_limits() || !token.is_none_or(is_allowed) {
            return None;
        }
        self.sweep(now);
        let key = (volume, report.id);
        let is_wanted = match self.reports.get(&key) {
            Some(earlier) => earlier.sequence < report.sequence,
            None => {
                let own = self.reports.range((volume, 0)..=(volume, u64::MAX));
                own.count() < MOUNTS_PER_VOLUME_MAX && self.reports.len() < MOUNTS_MAX
            }
        };
        if is_wanted {
            // An empty report is kept too, so that a delayed one cannot follow it.
            let received = Received {
                at: now,
                sequence: report.sequence,
                is_from_token: token.is_some(),
                mount: report.mount,
                troubles: report.troubles,
            };
            self.reports.insert(key, received);
        }
        Some(volume)
    }

    /// Records which mounts do not reach this master. Call it before the reports are judged.
    pub fn note_sessions(&mut self, now: Instant, sessions: &Sessions) {
        self.silent = SortedSet::from_iter(sessions.silent(now));
    }

    /// Whether an entry for a loss on this volume may be proposed now.
    pub fn admit_loss(&mut self, now: Instant, volume: VolumeId) -> bool {
        let last = self.losses.get(&volume);
        let is_due = last.is_none_or(|at| now.since(*at) >= LOSS_INTERVAL);
        if is_due {
            self.losses.insert(volume, now);
        }
        is_due
    }

    /// The reports that have troubles and have not expired.
    pub(crate) fn current(&self, now: Instant) -> impl Iterator<Item = (VolumeId, &Received)> {
        let all = self.reports.iter().map(|(key, it)| (key.0, it));
        all.filter(move |(_, it)| now.since(it.at) < REPORT_LIFE && !it.troubles.is_empty())
    }

    fn sweep(&mut self, now: Instant) {
        if now.since(self.swept) >= LOSS_INTERVAL {
            self.swept = now;
            self.reports.retain(|_, it| now.since(it.at) < REPORT_LIFE);
            self.losses.retain(|_, at| now.since(*at) < LOSS_INTERVAL);
        }
    }
}
