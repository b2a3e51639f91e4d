//! The era that a mount stamps on its changes, or the snapshot that it reads (P13).

use alloc::string::String;
use core::time::Duration;

use polyfs_schema::handover::EraRecord;
use polyfs_schema::limits::ERA_HOLD;
use polyfs_schema::planted;
use polyfs_schema::request::RequestBody;
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::time::Instant;

use super::port::CallId;

/// The sync that precedes a snapshot. Its reply does not reach the driver.
pub(super) const FLUSH_CALL: CallId = CallId(u64::MAX);

/// The master gives up on a snapshot after this long, without a notice.
const FLUSH_TO_HOLD_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Hold {
    /// There was none, or it ended without the master.
    #[default]
    Broken,
    Until(Instant),
    Resumed,
}

/// The progress of the write-back for one attempt at a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flush {
    Running(u64),
    Done(u64),
}

#[derive(Debug, Default)]
pub(super) struct MountEra {
    /// `None` in the first era, and until a snapshot's name is resolved.
    current: Option<VolumeEra>,
    /// The name of the mounted snapshot.
    snapshot: Option<String>,
    /// The hold at the start of the current era.
    hold: Hold,
    pub(super) flush: Option<Flush>,
    /// A snapshot has asked for a flush, and its hold may follow until then.
    hold_expected_until: Instant,
}

impl MountEra {
    pub(super) fn import((current, snapshot): EraRecord) -> Self {
        Self {
            current,
            snapshot,
            ..Self::default()
        }
    }

    pub(super) fn export(&self) -> EraRecord {
        (self.current, self.snapshot.clone())
    }

    pub(super) const fn current(&self) -> Option<VolumeEra> {
        self.current
    }

    pub(super) fn snapshot(&self) -> Option<&str> {
        self.snapshot.as_deref()
    }

    /// The era of the mounted snapshot.
    pub(super) fn snapshot_era(&self) -> Option<polyfs_schema::snapshot::Era> {
        self.snapshot.as_ref().and(self.current).map(|id| id.era)
    }

    /// Takes the ID for the snapshot's name. Returns false if the name now belongs to another snapshot.
    pub(super) fn resolve(&mut self, id: VolumeEra) -> bool {
        *self.current.get_or_insert(id) == id
    }

    /// Whether it mounts a snapshot whose ID is still unknown.
    pub(super) const fn is_unresolved(&self) -> bool {
        self.snapshot.is_some() && self.current.is_none()
    }

    /// Takes the era of a new session.
    pub(super) fn enter(&mut self, era: VolumeEra) {
        if self.snapshot.is_none() {
            (self.current, self.hold) = (self.current.max(Some(era)), Hold::Broken);
        }
    }

    pub(super) fn expect_hold(&mut self, now: Instant) {
        self.hold_expected_until = now + FLUSH_TO_HOLD_MAX;
    }

    /// Whether a snapshot is in progress, during which no tail stays open (P17).
    pub(super) fn expects_hold(&self, now: Instant) -> bool {
        now < self.hold_expected_until
    }

    /// Enters a later era without a hold, so that the master starts its attempt again.
    pub(super) fn skip_hold(&mut self, era: VolumeEra) {
        if self.current < Some(era) {
            self.enter(era);
        }
    }

    /// Enters an era and holds back changes. Returns whether it has sent none in that era without the master's consent.
    pub(super) fn hold(&mut self, now: Instant, era: VolumeEra) -> bool {
        if self.current < Some(era) {
            (self.current, self.hold) = (Some(era), Hold::Until(now + ERA_HOLD));
        }
        self.current == Some(era) && self.hold != Hold::Broken
    }

    /// Ends the hold. Returns whether it lasted until now.
    pub(super) fn resume(&mut self, era: VolumeEra) -> bool {
        // If an aborted attempt's notice overtook its hold, that must not start now.
        self.skip_hold(era);
        self.hold_expected_until = Instant::default();
        let is_intact = self.current == Some(era) && self.hold != Hold::Broken;
        if is_intact {
            self.hold = Hold::Resumed;
        }
        is_intact
    }

    /// Ends an overdue hold, so that writers never depend on the master. Returns whether it did.
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        let is_overdue = matches!(self.hold, Hold::Until(end) if end <= now);
        if is_overdue {
            self.hold = Hold::Broken;
        }
        is_overdue
    }

    /// Whether a request must not be sent yet.
    pub(super) fn withholds(&self, body: &RequestBody) -> bool {
        self.is_unresolved()
            || (matches!(self.hold, Hold::Until(_))
                && is_change(body)
                && !planted!("era_hold_ignored"))
    }

    /// The body to send. A retry may carry a later era than its original; the slot lets only one take effect.
    pub(super) fn wrap(&self, body: RequestBody) -> RequestBody {
        let is_query = matches!(body, RequestBody::MetaQuery(_) | RequestBody::DataQuery(_));
        match (self.current, &self.snapshot) {
            (Some(era), None) if is_change(&body) && !planted!("change_without_era") => {
                RequestBody::InEra(era, body.into())
            }
            (Some(id), Some(_)) if is_query && body.snapshot().is_none() => {
                RequestBody::AtSnapshot(id, body.into())
            }
            _ => body,
        }
    }
}

const fn is_change(body: &RequestBody) -> bool {
    matches!(body, RequestBody::MetaOp(_) | RequestBody::DataOp(_))
}
